"""Where a job would continue if it failed now, and what the status, the verdict and the next command make of that."""

import json

import pytest
from tests.decisions.playbook import (
    After,
    Playbook,
    asks,
    committed,
    fails,
    heard,
    killed,
    raised,
    running,
    spec_of,
    started,
    submitted,
    verified,
)

from zrun.cli.output.resume_notice import describe_losses
from zrun.cli.output.verdict import format_verdict
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.resume_advice import spell_out
from zrun.core.resume_point import SavedWork
from zrun.core.run_dir import RunFolder
from zrun.decisions.events import AttemptStarted, ProtectionReported, RiskReported, ScriptSaved
from zrun.decisions.views.decoding import decode_status
from zrun.decisions.views.nodes import LiveNode
from zrun.decisions.views.resuming import resume_point_view
from zrun.decisions.views.status import job_view, verdict_view
from zrun.launch.repeats.saved_work import find_saved_work
from zrun.spec.job import Checkpoint, Restart, Torchrun
from zrun.wire.report import Protection, ScriptSave
from zrun.wire.risks import ResumeRisk


def protected(saver="", loop="plain", attempt=1, has_loaded=False):
    return ProtectionReported(attempt, Protection(saver, loop, has_loaded))


def saved(step, attempt=1, **terms):
    return ScriptSaved(attempt, ScriptSave(step, f"/out/{step}.pt", **terms))


def risk(code, attempt=1):
    return RiskReported(attempt, ResumeRisk(code, "why"))


ZRUN = protected("zrun", "framework")
REFUSED = risk("loop-not-captured")


@pytest.mark.parametrize(
    ("events", "snapshot", "expected"),
    [
        ([ZRUN], 12, ("zrun", 12, None)),
        ([ZRUN, committed(1, 20)], 12, ("zrun", 20, None)),
        ([ZRUN, committed(1, 10)], None, ("zrun", 10, None)),
        ([ZRUN, committed(1, 0)], 0, ("start", 0, "not-saved-yet")),
        ([ZRUN, saved(20)], 20, ("zrun", 20, None)),
        ([ZRUN, saved(21)], 20, ("script", 21, None)),
        ([ZRUN, saved(40, lead=20)], 20, ("zrun", 20, None)),
        ([ZRUN, saved(41, lead=20)], 20, ("script", 41, None)),
        ([ZRUN, saved(900, lead=None)], 20, ("zrun", 20, None)),
        ([ZRUN, saved(900, lead=None)], None, ("script", 900, None)),
        ([ZRUN, saved(900, resumable=False)], 20, ("zrun", 20, None)),
        ([protected()], 0, ("start", 0, "no-checkpoint")),
        ([protected(loop="no-optimizer")], 0, ("start", 0, "no-optimizer")),
        ([protected(), saved(20, resumable=False)], 0, ("start", 0, "no-known-way")),
        ([protected(), saved(20, resumable=False, is_export=True, lacks="momentum")], 0, ("start", 0, "export")),
        ([protected(), saved(20, resumable=False, is_export=True)], 0, ("start", 0, "no-known-way")),
        ([protected("zrun"), committed(1, 10), REFUSED], 12, ("start", 0, "no-checkpoint")),
        ([protected("zrun"), saved(5, lead=None), REFUSED], 12, ("script", 5, None)),
        ([REFUSED, protected("zrun")], 12, ("zrun", 12, None)),
    ],
)
def test_the_answer_counts_only_on_what_was_seen(events, snapshot, expected):
    point = resume_point_view(running().given(*events).job, snapshot)
    assert (point["source"], point["step"], point["obstacle"]) == expected


def test_with_resume_never_a_sessions_snapshot_counts_only_after_its_first_checkpoint():
    play = running(spec_of(checkpoint=Checkpoint(resume="never"))).given(protected("zrun", "session"))
    assert resume_point_view(play.job, 12)["obstacle"] == "not-saved-yet"
    assert resume_point_view(play.given(committed(1, 10)).job, 12)["step"] == 12


def test_with_resume_never_the_script_may_still_resume():
    play = running(spec_of(checkpoint=Checkpoint(resume="never"))).given(protected(loop="framework"))
    assert resume_point_view(play.job, 0)["text"].startswith("start over from step 1, unless the script resumes")


def test_the_answer_names_what_is_missing_and_how_the_script_resumes():
    play = running().given(ZRUN, risk("state-not-saved"), saved(90, how="which Lightning loads", lacks="the position"))
    assert resume_point_view(play.job, 95)["text"] == "resume from zrun's snapshot of step 95, without some attributes"
    assert resume_point_view(play.job, 5)["text"] == (
        "resume from the script's checkpoint of step 90, which Lightning loads, without the position"
    )


@pytest.mark.parametrize(
    ("events", "option"),
    [
        ([protected()], "a Session or a save adapter"),
        ([protected(), saved(20, resumable=False, is_export=True, lacks="momentum")], "a Session or a save adapter"),
        ([protected(), saved(20, resumable=False, arguments="--go {checkpoint}")], "restart.args: '--go {checkpoint}'"),
        ([protected(), saved(20, resumable=False, setting="go")], "its setting `go`. If so, put what you would type"),
        ([ZRUN], "zrun save"),
    ],
)
def test_step_one_comes_with_the_option_that_helps(events, option):
    assert option in resume_point_view(running().given(*events).job, 0)["advice"]


def test_the_status_that_outlives_the_coordinator_does_not_suggest_a_save():
    point = verdict_view(running().given(ZRUN).job)["resume_point"]
    assert (point["obstacle"], point["advice"]) == ("not-saved-yet", None)


def test_an_option_that_cannot_act_on_the_job_is_not_suggested():
    assert resume_point_view(running().given(protected(loop="framework")).job, 0)["advice"] is None
    assert resume_point_view(running().given(protected(loop="generator")).job, 0)["advice"] is None
    told = spec_of(restart=Restart(args=["--resume"]))
    assert resume_point_view(running(told).given(protected()).job, 0)["advice"] is None


def restart(*events, resumed=None, **origin):
    play = fails(running().given(After(100), *events, verified(1, 27)), 1, killed(1, step=28), step=27)
    play.given(After(5), heard("a", "running", 2))
    assert resume_point_view(play.job, 0) is None, "nobody reports the snapshots during a recovery"
    return play.given(AttemptStarted(2, (resumed or 0) + 1, resumed, **origin))


def test_the_snapshot_that_was_restored_counts_while_the_job_lives():
    job = restart(ZRUN, resumed=25, resumed_tier="memory").given(protected("zrun", attempt=2)).job
    assert (resume_point_view(job, 0)["step"], verdict_view(job)["resume_point"]["step"]) == (25, 0)


def test_the_cost_of_a_reread_and_a_datasets_attributes_are_named_in_advance():
    facts = Protection("zrun", "framework", reread_s=200, missing=("Planned.cursor",))
    point = resume_point_view(running().given(ProtectionReported(1, facts)).job, 95)
    assert (point["reread_s"], point["missing"]) == (200, ["Planned.cursor"])
    assert point["text"] == (
        "resume from zrun's snapshot of step 95, without Planned.cursor, and read its data again for about 3m 20s"
    )


def test_a_missing_mirror_says_what_the_loss_of_a_node_would_cost():
    job = running(spec_of(nodes=2), "ab").given(ZRUN, committed(1, 40)).job
    assert resume_point_view(job, 95, ["", ""])["missing_mirror"] is None
    assert describe_losses(resume_point_view(job, 95, ["", "a has no mirror"])) == [
        "a has no mirror, so losing a node may make the job resume from zrun's checkpoint of step 40"
    ]


@pytest.mark.parametrize(
    ("mirrored", "after_node"),
    [((95, 95), "cost no more"), ((95, 80), "make it resume from zrun's snapshot of step 80")],
)
def test_the_loss_of_one_node_leads_to_the_step_that_all_have_mirrored(mirrored, after_node):
    play = running(spec_of(nodes=2), "ab").given(ZRUN, committed(1, 40))
    nodes = {
        name: LiveNode(newest_snapshot=(95, 1), mirrored_step=step) for name, step in zip("ab", mirrored, strict=True)
    }
    assert describe_losses(job_view(play.job, play.now, nodes)["resume_point"]) == [
        f"losing one node would {after_node}",
        "losing all nodes would make it resume from zrun's checkpoint of step 40",
    ]


def test_a_single_node_falls_back_to_the_disk_if_that_is_older():
    play = running().given(ZRUN)
    assert describe_losses(resume_point_view(play.job, 95)) == [
        "losing its node would make it start over from step 1, because there is no checkpoint yet"
    ]
    assert describe_losses(resume_point_view(play.given(committed(1, 95)).job, 95)) == []


def test_a_resume_from_zruns_state_does_not_show_that_the_script_can_resume():
    job = restart(protected("zrun"), saved(20, resumable=False), resumed=25, resumed_tier="memory").job
    assert verdict_view(job)["resume_point"]["source"] == "start"


def test_an_export_counts_once_the_script_has_resumed_from_it():
    export = saved(20, resumable=False, is_export=True, lacks="the optimizer's state")
    point = resume_point_view(restart(protected(), export, resumed=20).job, 0)
    assert (point["source"], point["step"], point["missing"]) == ("script", 20, ["the optimizer's state"])


def test_a_way_to_resume_is_not_called_untried_once_it_has_worked():
    save = saved(20, how="by setting its --resume (untried)")
    assert resume_point_view(restart(protected(), save, resumed=20).job, 0)["how"] == "as the last restart did"


def test_a_checkpoint_that_the_script_does_not_accept_is_named_but_not_promised(tmp_path):
    play = fails(running().given(After(100), protected(), saved(20), verified(1, 27)), 1, killed(1, step=28), step=27)
    play.given(After(5), heard("a", "running", 2))
    verdict = verdict_view(fails(play, 2, raised(0, step=None, code=ErrorCode.OPTION_EXHAUSTED)).done())
    assert (verdict["state"], verdict["saved"]["step"]) == ("FAILED", 20)
    assert verdict["resume_point"]["text"].startswith("fail again")
    folder = RunFolder(tmp_path)
    folder.verdict_file.write_text(json.dumps(verdict))
    assert find_saved_work(folder) is SavedWork.IF_LOADED


@pytest.mark.parametrize("what", ["stop", "preempt"])
@pytest.mark.parametrize("saves", [[], [saved(20)]])
def test_the_advice_to_resume_comes_with_a_warning_if_nothing_was_saved(what, saves):
    play = running().given(protected(), *saves, verified(1, 27), asks(what))
    play.given(heard("a", "idle", 1, step=27))
    text = "\n".join(format_verdict(decode_status(verdict_view(play.done())), "/runs/one"))
    assert ("the job would start over from step 1, unless the script loads an older checkpoint" in text) is not bool(
        saves
    )


def test_a_refusal_voids_the_checkpoints_of_earlier_attempts():
    play = restart(protected("zrun"), committed(1, 20), resumed=20).given(risk("loop-not-captured", 2))
    assert (verdict_view(play.job)["saved"], resume_point_view(play.job, 0)["source"]) == (None, "start")


def test_a_job_that_began_from_a_checkpoint_would_begin_there_again():
    play = Playbook()
    play.given(submitted(play.spec), heard("a"), heard("a", "running", 1), AttemptStarted(1, 501, 500), ZRUN)
    assert (resume_point_view(play.job, 0)["source"], resume_point_view(play.job, 0)["step"]) == ("script", 500)


@pytest.mark.parametrize(
    ("resumed", "has_loaded", "is_lost"),
    [
        (None, False, True),
        (None, None, False),
        (None, True, False),
        (0, None, True),
        (0, True, False),
        (20, True, False),
    ],
)
def test_a_restart_at_step_one_is_lost_work_whatever_was_saved(resumed, has_loaded, is_lost):
    play = restart(protected(), resumed=resumed).given(protected(attempt=2, has_loaded=has_loaded))
    verdict = verdict_view(play.given(heard("a", "finished", 2)).done())
    assert [one["lost_work"] for one in verdict["attempts"]] == [False, is_lost]
    text = "\n".join(format_verdict(decode_status(verdict), "/run"))
    assert ("attempt 2 started over from step 1" in text, "had reached step 27" in text) == (is_lost, is_lost)
    assert verdict["resume_point"] is None


@pytest.mark.parametrize(
    ("resumed", "has_loaded", "is_unknown"), [(None, True, True), (None, False, False), (20, True, False)]
)
def test_a_resume_at_an_unknown_step_is_called_so(resumed, has_loaded, is_unknown):
    play = restart(protected(), resumed=resumed).given(protected(attempt=2, has_loaded=has_loaded))
    assert ("may do so again" in str(resume_point_view(play.job))) == is_unknown
    verdict = verdict_view(play.given(heard("a", "finished", 2)).done())
    assert ("a resume at an unknown step" in "\n".join(format_verdict(decode_status(verdict), "/run"))) == is_unknown


def test_a_late_report_of_a_load_corrects_the_reason_whatever_its_wording():
    play = restart(protected())
    assert play.job.reason == "attempt 2 began at step 1"
    play.job.reason = "in other words"
    job = play.given(protected(attempt=2, has_loaded=True)).job
    assert job.reason == "attempt 2 resumed at an unknown step; its steps are counted from 1"


def test_a_restart_before_any_training_has_lost_nothing():
    play = Playbook()
    play = fails(
        play.given(submitted(play.spec), heard("a"), heard("a", "running", 1)), 1, killed(1, step=None), step=0
    )
    play.given(After(5), heard("a", "running", 2), started(2, 0), protected(attempt=2))
    assert not verdict_view(play.job)["attempts"][1]["lost_work"]


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ([], "run the same command; the job will start over from step 1, unless the script loads an older checkpoint"),
        ([saved(20, resumable=False)], "That would start over from step 1, unless the script loads /out/20.pt"),
        ([saved(20)], "run the same command to resume"),
    ],
)
def test_the_next_command_promises_a_resume_only_if_there_is_one(events, expected):
    job = (
        running(spec_of(torchrun=Torchrun()))
        .given(protected(), *events, asks("preempt"), heard("a", "finished", 1))
        .done()
    )
    assert expected in verdict_view(job)["hint"]


def test_a_job_that_began_with_an_older_checkpoint_is_not_said_to_start_over():
    first_save = saved(66, resumable=False, origin="/out/24.pt")
    point = resume_point_view(running().given(protected(), first_save).job, 0)
    assert point["text"] == "rely on the script, which read /out/24.pt at its start, to load its newest save"

    job = restart(protected(), first_save, resumed=66).given(saved(70, attempt=2)).job
    assert resume_point_view(job, 0)["text"].endswith("checkpoint of step 70 (counted from this job's start)")


def test_a_destroyed_checkpoint_is_not_promised_and_the_verdict_says_what_happened():
    play = fails(running().given(protected(), saved(20)), 1, killed(0))
    failure = raised(0, "EOFError", step=None, phase="setup")
    for attempt in (2, 3):
        fails(
            play.given(After(2), heard("a", "running", attempt), risk("checkpoint-destroyed", attempt)),
            attempt,
            failure,
        )
    verdict = verdict_view(play.job)
    assert verdict["resume_point"]["obstacle"] == "destroyed"
    assert verdict["saved"] is None
    text = " ".join(" ".join(format_verdict(decode_status(verdict), "/run")).split())
    assert "lost the saved progress is lost: why" in text
    assert "next a fault has destroyed the script's only checkpoint" in text


@pytest.mark.parametrize(
    ("is_command", "arguments", "advice"),
    [
        (
            True,
            "-t= -r {checkpoint}",
            "`zrun --resume={job} --restart-args='-t= -r {{checkpoint}}' train.py -t base.pt`",
        ),
        (True, "", "leave it out, and add --resume={job} after `zrun`"),
        (False, "-t= -r", "set `restart.args: '-t= -r'` in the job file, and run `zrun launch --resume={job} FILE`"),
    ],
)
def test_a_refused_fine_tuning_gets_the_command_that_goes_on(is_command, arguments, advice):
    torchrun = Torchrun() if is_command else None
    failure = raised(0, code=ErrorCode.OPTION_EXHAUSTED, conflict={"option": "-t", "restart_args": arguments})
    play = fails(running(spec_of(torchrun=torchrun)).given(protected(), saved(20)), 1, failure)
    text = " ".join(" ".join(format_verdict(decode_status(verdict_view(play.job)), "/run")).split())
    assert advice.format(job=play.job.job) in spell_out(text, "zrun train.py -t base.pt")
    assert "to continue after that" not in text


@pytest.mark.parametrize("has_trained", [False, True])
def test_a_restart_that_fails_before_its_first_step_predicts_no_start_over(has_trained):
    play = running().given(After(100), protected(), saved(20, resumable=False), verified(1, 27))
    fails(play, 1, killed(1, step=28), step=27)
    while not play.job.has_ended:
        attempt = play.given(After(100)).job.attempt
        play.given(heard("a", "running", attempt))
        if has_trained:
            play.given(started(attempt, None), protected(attempt=attempt), verified(attempt, 5))
        fails(play, attempt, raised(0, step=6 if has_trained else None, phase="step" if has_trained else "setup"))
    verdict = verdict_view(play.done())
    text = " ".join(" ".join(format_verdict(decode_status(verdict), "/runs/one")).split())
    assert verdict["resume_point"]["obstacle"] == "no-known-way"
    assert ("would start over" in text, "no resume option" in text) == (has_trained, has_trained)
    assert ("rely on the script to load /out/20.pt" in text) is not has_trained
