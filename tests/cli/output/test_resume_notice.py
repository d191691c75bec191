"""The console says once where the job would resume, and again only if the kind of the answer changes."""

from zrun.cli.output.resume_notice import ResumeNotice
from zrun.decisions.views.decoding import decode_status


def status(step, source, obstacle=None, *, zrun_saves=False, first_step=1, advice=None):
    point = {"source": source, "obstacle": obstacle, "zrun_saves": zrun_saves, "advice": advice, "text": source}
    return decode_status(
        {"state": "RUNNING", "step": step, "attempts": [{"first_step": first_step}], "resume_point": point}
    )


def lines(*statuses):
    """One status for each second."""
    notice = ResumeNotice()
    said = (notice.update(one, float(second)) for second, one in enumerate(statuses))
    return [line.removeprefix("a fault now would make the job ") for line in said if line]


def test_a_protected_job_gets_one_line():
    waiting = status(5, "start", "not-saved-yet", zrun_saves=True)
    later = [status(step, source, zrun_saves=True) for step, source in ((9, "zrun"), (50, "script"), (60, "zrun"))]
    assert lines(waiting, *later) == ["zrun"]


def test_nothing_is_said_during_the_first_steps():
    assert lines(*[status(102, "start", "no-checkpoint", first_step=101)] * 5) == []


def test_each_change_of_kind_is_said():
    unprotected = [status(9, "start", "no-checkpoint", advice="Try this.")] * 4
    saved = [status(20, "script"), status(40, "script")]
    ignored = [status(50, "start", "ignored")] * 4
    assert lines(*unprotected, *saved, *ignored) == ["start. Try this.", "script", "start"]


def test_a_training_without_counted_steps_gets_its_line():
    assert lines(*[status(0, "start", "no-optimizer", first_step=0)] * 3) == ["start"]


def test_an_observed_job_is_not_told_what_it_has_asked_for():
    assert lines(*[status(9, "start", "observed")] * 5) == []


def test_the_cost_of_a_reread_is_said_whenever_it_has_grown_tenfold():
    statuses = []
    for seconds in (0, 5, 40, 0, 60, 300):
        statuses.append(status(9, "zrun", zrun_saves=True))
        statuses[-1]["resume_point"] |= {"reread_s": seconds, "text": str(seconds)}
    assert lines(*statuses) == ["0", "5", "60"]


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
    later = [with_fallbacks(mirror, start), with_fallbacks(mirror | {"step": 7}, start), with_fallbacks(mirror, disk)]

    said = lines(*[unmirrored] * 5, *later)
    assert said == [
        "zrun; the loss of a node may make the job start over",
        "zrun; the loss of one node would cost no more; the loss of all nodes would make it start over",
        "zrun; the loss of one node would cost no more; the loss of all nodes would make it use the disk",
    ]
    assert lines(unmirrored, *later) == said[1:]
