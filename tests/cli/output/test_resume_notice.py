"""The console says once where the job would resume, and again only if the kind of the answer changes."""

from zrun.cli.output.resume_notice import ResumeNotice
from zrun.core.resume_advice import NO_RESUME_OPTION
from zrun.decisions.views.decoding import decode_status


def status(step, source, obstacle=None, *, zrun_saves=False, first_step=1, advice=None):
    point = {"source": source, "obstacle": obstacle, "zrun_saves": zrun_saves, "advice": advice, "text": source}
    return decode_status(
        {"state": "RUNNING", "step": step, "attempts": [{"first_step": first_step}], "resume_point": point}
    )


NO_SAVE = "a fault now would probably make the job start over: zrun has seen no save yet"


def lines(*statuses, steps_per_second=1):
    """One status for each second. The job goes on from the step of the first."""
    notice = ResumeNotice()
    said = []
    for second, one in enumerate(statuses):
        step = statuses[0]["step"] + second * steps_per_second
        said.append(notice.update(one | {"step": step}, float(second)))
    return [line.removeprefix("a fault now would make the job ") for line in said if line]


def test_a_protected_job_gets_one_line():
    waiting = status(5, "start", "not-saved-yet", zrun_saves=True)
    later = [status(9, source, zrun_saves=True) for source in ("zrun", "zrun", "script", "script", "zrun", "zrun")]
    assert lines(*[waiting] * 5, *later) == ["zrun"]


def test_nothing_is_said_during_the_first_steps():
    assert lines(*[status(101, "zrun", first_step=101)] * 3) == []
    assert lines(*[status(101, "zrun", first_step=101)] * 4) == ["zrun"]


def test_each_change_of_kind_is_said():
    unprotected = [status(9, "start", "no-checkpoint", advice="Try this.")] * 11
    ignored = [status(50, "start", "ignored")] * 4
    assert lines(*unprotected, *[status(20, "script")] * 3, *ignored) == [
        f"{NO_SAVE}\n  hint: Try this.",
        "script",
        "start",
    ]


def test_a_job_that_saves_within_seconds_is_not_told_that_it_has_no_save():
    assert lines(*[status(9, "start", "no-checkpoint")] * 10, *[status(20, "script")] * 2) == ["script"]


def test_no_start_over_is_predicted_after_a_resume_that_zrun_could_not_follow():
    resumed = status(9, "start", "no-checkpoint")
    resumed["attempts"][0]["resumed_at_unknown_step"] = True
    assert lines(*[resumed] * 30) == []


def test_a_short_script_that_lingers_after_its_last_step_gets_no_line():
    notice = ResumeNotice()
    steps = [9, 20, *[30] * 30]
    assert not any(notice.update(status(step, "start", "no-checkpoint"), second) for second, step in enumerate(steps))


def test_the_save_with_which_a_script_ends_gets_no_line():
    assert lines(*[status(60, "start", "export")] * 30, steps_per_second=0) == []


def test_a_restart_that_ignores_a_doubtful_save_is_no_change_of_kind():
    assert lines(*[status(9, "start", "no-known-way")] * 4, *[status(9, "start", "ignored")] * 4) == ["start"]


def test_a_loop_that_may_find_its_own_checkpoint_gets_a_line_only_once_a_restart_has_not():
    saved = [status(9, "start", "no-known-way", advice=NO_RESUME_OPTION)] * 30
    assert lines(*saved) == []
    assert len(lines(*saved, *[status(9, "start", "ignored", advice=NO_RESUME_OPTION)] * 4)) == 1


def test_advice_is_given_once():
    unsaved = [status(9, "start", "no-checkpoint", advice="Try this.")] * 11
    exported = [status(9, "start", "export", advice="Try this.")] * 4
    assert lines(*unsaved, *exported) == [f"{NO_SAVE}\n  hint: Try this.", "start"]


def test_a_training_without_counted_steps_gets_its_line():
    assert lines(*[status(0, "start", "no-optimizer", first_step=0)] * 3, steps_per_second=0) == [
        "a fault now would probably make the job start over: zrun sees no torch optimizer, and saves nothing"
    ]


def test_an_observed_job_is_not_told_what_it_has_asked_for():
    assert lines(*[status(9, "start", "observed")] * 5) == []


def test_the_cost_of_a_reread_is_said_whenever_it_has_grown_tenfold():
    statuses = []
    for seconds in (0, 0, 5, 40, 0, 60, 300):
        statuses.append(status(9, "zrun", zrun_saves=True))
        statuses[-1]["resume_point"] |= {"reread_s": seconds}
    reread = "a resume would now read the data again for about"
    assert lines(*statuses) == ["zrun", f"{reread} 5.0s", f"{reread} 1m 00s"]


def test_a_late_first_mirror_and_the_first_checkpoint_are_said():
    def with_fallbacks(node, allocation):
        snapshot = status(12, "zrun", zrun_saves=True)
        snapshot["resume_point"] |= {"step": 9, "tier": "memory"}
        snapshot["resume_point"] |= {"after_node_loss": node, "after_allocation_loss": allocation}
        return snapshot

    start = {"source": "start", "step": 0, "tier": None, "text": "start over"}
    mirror = {"source": "zrun", "step": 9, "tier": "memory", "text": "use the mirror"}
    disk = {"source": "zrun", "step": 5, "tier": "disk", "text": "use the disk"}
    unmirrored = with_fallbacks(start, start)
    later = [
        *[with_fallbacks(mirror, start)] * 2,
        with_fallbacks(mirror | {"step": 7}, start),
        *[with_fallbacks(mirror, disk)] * 2,
    ]

    said = lines(*[unmirrored] * 5, *later)
    assert said == [
        "zrun\n  losing a node may make the job start over",
        "zrun\n  losing one node would cost no more\n  losing all nodes would make it start over",
        "zrun\n  losing one node would cost no more\n  losing all nodes would make it use the disk",
    ]
    assert lines(unmirrored, *later) == said[1:]
