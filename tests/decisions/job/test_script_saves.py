"""The script's own saves: a preemption may wait for the next one, and the verdict and the status name the last."""

import pytest
from tests.decisions.playbook import (
    After,
    Playbook,
    asks,
    committed,
    fails,
    goes_on,
    heard,
    killed,
    raised,
    running,
    spec_of,
    started,
    submitted,
    verified,
)
from tests.support.decisions.hardware import XID, with_spares

from zrun.cli.output.attempt_text import format_attempt
from zrun.cli.output.verdict import format_verdict
from zrun.decisions.events import AttemptStarted, RiskReported, ScriptSaved
from zrun.decisions.job.recovery.script_saves import script_checkpoint
from zrun.decisions.views.decoding import decode_status
from zrun.decisions.views.goodput import time_by_cause
from zrun.decisions.views.status import verdict_view
from zrun.wire.report import ScriptSave
from zrun.wire.risks import ResumeRisk


def saved(step, next_s=0.0, *, obeys=False):
    return ScriptSaved(1, ScriptSave(step, f"/out/step-{step}", obeys, next_s))


def holds(play):
    return [node.order.ending.hold_s for node in play.job.nodes.values()]


def test_a_preemption_waits_on_all_nodes_until_the_next_save():
    play = running(spec_of(nodes=2), "ab").given(saved(20, 40.0), After(10), asks("preempt"))
    assert holds(play) == [pytest.approx(42.0, abs=0.1)] * 2
    assert "SIGTERM waits up to 42 s for the script's next save" in play.job.reason
    assert holds(play.given(asks("preempt", 500.0))) == [pytest.approx(42.0, abs=0.1)] * 2
    assert holds(play.given(saved(40, 40.0))) == [0, 0]
    play.done()


@pytest.mark.parametrize(
    "events",
    [
        [asks("preempt")],
        [saved(20), asks("preempt")],
        [saved(20, 400.0), asks("preempt")],
        [saved(20, 40.0), asks("preempt", 60.0)],
        [saved(20, 40.0), After(60), asks("preempt")],
        [saved(20, 40.0), asks("preempt", signal="USR1")],
        [saved(20, 40.0), asks("stop")],
        [saved(20, 40.0), asks("preempt"), asks("stop")],
    ],
    ids=["no-save", "handler", "far", "short-grace", "overdue", "other-signal", "stop", "then-stop"],
)
def test_otherwise_the_signal_comes_at_once(events):
    assert holds(running().given(*events)) == [0]


@pytest.mark.parametrize("obeys", [True, False])
def test_only_a_script_that_saves_on_request_is_moved_off_an_unhealthy_node(obeys):
    play = with_spares().given(saved(20, obeys=obeys), heard("b", "running", 1, hardware_problem=XID))
    assert (play.job.pending_stop is not None) == obeys


def test_the_status_names_the_newest_save_until_a_rollback():
    play = running().given(saved(10), saved(20))
    assert script_checkpoint(play.job) == {"step": 20, "tier": "script", "path": "/out/step-20"}
    assert script_checkpoint(play.given(asks("resume", step=5)).job) is None


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ([saved(20), verified(1, 27)], "last save that zrun saw finish is of step 20; steps lost since then: 7"),
        ([saved(20), committed(1, 25)], "no final checkpoint was saved, the newest checkpoint is step 25"),
        ([], "zrun saved no checkpoint of its own"),
    ],
)
def test_the_verdict_says_what_was_saved_last(events, expected):
    job = running().given(*events, asks("preempt"), heard("a", "finished", 1)).done()
    assert (job.state, job.reason.endswith(expected)) == ("PREEMPTED", True), job.reason


def test_lost_steps_are_not_understated_if_zrun_cannot_make_the_script_resume():
    save = ScriptSaved(1, ScriptSave(20, "/out/last.pt", resumable=False))
    job = running().given(save, verified(1, 27), asks("preempt"), heard("a", "finished", 1)).done()
    assert job.reason.endswith("steps lost since then: 7 if the script loads it, and otherwise all 27")
    assert verdict_view(job)["saved"]["use"] == "unknown"


def restarted():
    play = fails(running().given(After(100), saved(20), verified(1, 27)), 1, killed(1, step=28), step=27)
    return play.given(After(5), heard("a", "running", 2), started(2, None))


def test_a_job_that_started_over_says_so_and_counts_on_no_save():
    play = restarted().given(RiskReported(2, ResumeRisk("checkpoint-not-resumed", "without reading last.pt")))
    play.given(After(10), ScriptSaved(2, ScriptSave(20, "/out/last.pt")), verified(2, 21))
    job = play.given(asks("preempt"), heard("a", "finished", 2)).done()
    assert job.reason.endswith("the next one would repeat all 21 steps")
    verdict = verdict_view(job)
    assert (verdict["saved"], verdict["script_checkpoint"]["use"]) == (None, "ignored")
    assert verdict["goodput"] < 0.1
    text = "\n".join(format_verdict(decode_status(verdict), "/run"))
    assert "attempt 2 started over from step 1" in text
    assert "the script would start over. zrun has found no resume option" in text
    assert "\n  risks " not in text


def test_a_job_that_went_back_behind_its_newest_save_is_promised_no_step():
    risk = RiskReported(2, ResumeRisk("checkpoint-not-newest", "a restart loaded /out/step-10"))
    play = restarted().given(risk, started(2, 10))
    assert play.job.reason == "attempt 2 resumed at step 10, not from its newest save"
    play.given(After(10), ScriptSaved(2, ScriptSave(20, "/out/step-20")), verified(2, 21))
    point = verdict_view(play.given(asks("preempt"), heard("a", "finished", 2)).done())["resume_point"]
    assert (point["step"], point["obstacle"]) == (0, "older")
    assert point["text"].startswith("go back to an older checkpoint")


def test_a_resume_after_a_warm_up_corrects_the_attempt():
    job = restarted().given(started(2, 20)).done()
    assert job.reason == "attempt 2 resumed at step 20"
    assert (job.latest_attempt.first_step, job.incidents[0].steps_lost) == (21, 7)


@pytest.mark.parametrize(("unwatched", "steps"), [(True, "steps not watched"), (False, "no step")])
def test_an_attempt_without_a_step_is_not_productive(unwatched, steps):
    play = Playbook()
    play.given(submitted(play.spec), heard("a"), heard("a", "running", 1, unwatched=unwatched))
    job = play.given(AttemptStarted(1, 0, None), After(100), heard("a", "finished", 1)).done()
    verdict = verdict_view(job)
    assert verdict["goodput"] is None
    spent = time_by_cause(job, play.now)
    assert (round(spent["unseen"]), spent.get("train", 0), spent.get("again", 0)) == (100, 0, 0)
    assert format_attempt(verdict["attempts"][0]).startswith(f"attempt 1: finished, {steps}")


@pytest.mark.parametrize(("saved_step", "is_over"), [(50, False), (40, True)])
def test_a_newer_checkpoint_is_progress_even_without_a_new_step(saved_step, is_over):
    play = fails(running().given(saved(40), verified(1, 57)), 1, raised(1, step=58), step=57)
    goes_on(play.given(After(5)), 2, resumed=30).given(ScriptSaved(2, ScriptSave(saved_step, "/out/newest")))
    assert fails(play.given(verified(2, 57)), 2, raised(1, step=58), step=57).job.has_ended == is_over
