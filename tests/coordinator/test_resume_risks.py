"""Resume risks from a rank's note to the status object, and `checkpoint.strict`."""

import pytest
from tests.decisions.playbook import After, asks, ended, fails, goes_on, heard, killed, running, spec_of
from tests.support.coordinator.world import world  # noqa: F401 - a fixture

from zrun.agent.decisions.attempt.rank_events import apply_rank_event
from zrun.agent.decisions.attempt.record import AttemptRecord
from zrun.cli.output.attempt_text import format_origin
from zrun.decisions.events import AttemptStarted, RiskReported
from zrun.decisions.views.status import verdict_view
from zrun.spec.job import Checkpoint
from zrun.wire.risks import MAX_PER_CODE, MAX_RISKS, MAX_TEXT_LENGTH, ResumeRisk

RISK = ResumeRisk("unsaved-attribute", "model.scale is not saved", "register a buffer")
STRICT = spec_of(checkpoint=Checkpoint(strict=True))


def test_the_agent_bounds_the_number_and_length_of_risks():
    record = AttemptRecord()
    for code in ["frequent"] * 100 + [f"rare-{n}" for n in range(100)]:
        apply_rank_event(
            record, 0, {"kind": "resume-risk", "code": code, "what": f"{len(record.resume_risks)} " * 5000}, 0.0
        )
    assert len(record.resume_risks) == MAX_RISKS
    assert sum(risk.code == "frequent" for risk in record.resume_risks) == MAX_PER_CODE
    assert {len(risk.what) for risk in record.resume_risks} == {MAX_TEXT_LENGTH}


def test_a_risk_is_journaled_once_redacted_and_survives_a_restart(world):  # noqa: F811
    cluster = world()
    cluster.job.take_secrets({"KEY": "model.scale"})
    cluster.say()
    events = cluster.say(resume_risks=[RISK, RISK]) + cluster.say(resume_risks=[RISK], warnings=["new"])
    (event,) = [event for event in events if isinstance(event, RiskReported)]
    assert "model.scale" not in event.risk.what
    restarted = cluster.fresh()
    for entry in cluster.journal.entries:
        restarted.replay(entry)
    expected = [{"code": RISK.code, "what": event.risk.what, "hint": RISK.hint}]
    assert restarted.status("toy-0001")["resume_risks"] == expected


def test_a_risk_of_several_attempts_is_listed_once_and_ends_nothing():
    play = fails(running().given(RiskReported(1, RISK)), 1, killed(1)).given(After(5))
    job = goes_on(play, 2).given(RiskReported(2, RISK)).done()
    assert (job.state, job.resume_risks) == ("RUNNING", [RISK])


@pytest.mark.parametrize("end", ["idle", "finished"])
@pytest.mark.parametrize("before", [After(1), asks("preempt"), asks("restart"), ended("a", 1, killed(1))])
def test_strict_fails_the_job_whatever_else_is_happening(before, end):
    verdict = verdict_view(running(STRICT).given(before, RiskReported(1, RISK), heard("a", end, 1)).done())
    assert (verdict["state"], verdict["attempt"], verdict["quarantined"]) == ("FAILED", 1, [])
    assert (verdict["incident"], verdict["hint"]) == (None, RISK.hint)


def test_weights_that_zrun_did_not_restore_fail_the_job_without_strict():
    lost = ResumeRisk("weights-not-restored", "2 of 14 tensors differ")
    job = running().given(RiskReported(1, lost), ended("a", 1, killed(1)), heard("a", "idle", 1)).done()
    assert (job.state, job.attempt) == ("FAILED", 1)
    assert "2 of 14 tensors differ; not retried" in job.reason


def test_another_training_is_killed_before_its_first_step_and_leaves_no_risk_to_a_requested_resume():
    play = running().given(asks("preempt"), heard("a", "idle", 1), asks("resume"), heard("a", "running", 2))
    play.given(RiskReported(2, ResumeRisk("another-training", "lr was 1, not 2")))
    assert play.job.pending_stop.how == "kill"
    play.given(heard("a", "idle", 2))
    assert (play.job.state, play.job.incidents, "lr was 1, not 2" in play.job.reason) == ("FAILED", [], True)
    job = goes_on(play.given(asks("resume")), 3).done()
    assert (job.state, job.resume_risks) == ("RUNNING", [])


@pytest.mark.parametrize(
    ("weights", "parts", "codes", "words"),
    [
        ([], "", [], ""),
        ([True, True], "optimizer data optimizer", [], ", verified"),
        ([True], "", [], ", weights verified; optimizer and data not checked"),
        ([True], "data optimizer", ["learning-rate-differs"], ", weights and data verified; optimizer not as before"),
        ([True], "data optimizer", ["inexact-resume"], ", not exact"),
        ([True], "optimizer", ["state-not-saved"], ", not exact (weights and optimizer verified; data not checked)"),
        ([], "", ["state-not-saved"], ", not exact"),
        ([False, True], "data", [], ", with different weights"),
    ],
)
def test_a_resume_is_verified_if_all_was_compared_and_no_rank_found_a_difference(weights, parts, codes, words):
    record = AttemptRecord()
    for rank, equal in enumerate(weights):
        apply_rank_event(record, rank, {"kind": "weights-checked", "equal": equal}, 0.0)
    for part in parts.split():
        apply_rank_event(record, 0, {"kind": "state-checked", "part": part}, 0.0)
    play = fails(running(), 1, killed(1)).given(After(5), heard("a", "running", 2))
    play.given(*(RiskReported(2, ResumeRisk(code, "it differs")) for code in codes))
    play.given(AttemptStarted(2, 21, 20, verified=record.resume_verified, agreed=sorted(record.resume_agreed)))
    assert play.done().reason == f"attempt 2 resumed at step 20{words}"


def test_a_resume_after_a_preemption_says_why_the_data_is_not_checked():
    play = running().given(asks("preempt"), heard("a", "idle", 1, stopped_at=61), asks("resume"))
    play.given(heard("a", "running", 2), AttemptStarted(2, 62, 61, "checkpoint", verified=True, agreed=["optimizer"]))
    words = "weights and optimizer verified; data not checked, as no step is repeated"
    assert play.done().reason.endswith(words)
    before, attempt = verdict_view(play.job)["attempts"]
    assert format_origin(attempt, before).endswith(words)


def test_a_later_difference_takes_the_word_back():
    play = fails(running(), 1, killed(1)).given(After(5), heard("a", "running", 2))
    play.given(AttemptStarted(2, 21, 20, "checkpoint", verified=True, agreed=["data", "optimizer"]))
    play.given(RiskReported(2, ResumeRisk("batch-differs", "in step 23")), heard("a", "finished", 2))
    attempt = verdict_view(play.done())["attempts"][1]
    assert attempt["resume_verified"] is True
    assert format_origin(attempt).endswith("weights and optimizer verified; data not as before")


@pytest.mark.parametrize(("again", "state"), [([RiskReported(2, RISK)], "FAILED"), ([], "SUCCEEDED")])
def test_a_resumed_strict_job_fails_only_if_the_risk_recurs(again, state):
    play = running(STRICT).given(RiskReported(1, RISK), heard("a", "idle", 1), asks("resume"))
    assert goes_on(play, 2).given(*again, heard("a", "finished", 2)).done().state == state
