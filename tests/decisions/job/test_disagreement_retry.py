"""Ranks that provably disagree are restarted only if that may resume the training, or the user has asked for it."""

import pytest
from msgspec.structs import replace
from tests.decisions.playbook import After, committed, heard, running, spec_of, suspects, verified

from zrun.decisions.events import ProtectionReported, ScriptSaved
from zrun.spec.job import Restart
from zrun.wire.report import Protection, ScriptSave

MISMATCH = replace(suspects(1, provable=True), kind="mismatched")


def job_after(*events, restart=None):
    play = running(spec_of(restart=restart or Restart()))
    play.given(ProtectionReported(1, Protection("", "plain")), verified(1, 30), *events)
    return play.given(After(10.0), heard("a", "idle", 1, step=30), After(1.0)).job


@pytest.mark.parametrize("kind", ["mismatched", "deadlock", "early-exit"])
def test_a_retry_from_step_one_is_not_made(kind):
    job = job_after(replace(MISMATCH, kind=kind))
    assert (job.has_ended, job.attempt) == (True, 1)
    assert "a restart would train from step 1" in job.reason


@pytest.mark.parametrize(
    "save",
    [
        committed(1, 20),
        ProtectionReported(1, Protection("zrun", "framework")),
        ScriptSaved(1, ScriptSave(20, "/out/last.pt", resumable=False)),
    ],
)
def test_a_retry_that_may_resume_is_made(save):
    assert job_after(save, MISMATCH).attempt == 2


@pytest.mark.parametrize("hang", [suspects(1, provable=True), replace(MISMATCH, provable=False, timed_out=True)])
def test_other_hangs_are_retried(hang):
    assert job_after(hang).attempt == 2


def test_restarts_that_the_user_has_asked_for_are_made():
    assert job_after(MISMATCH, restart=Restart(policy="on-failure")).attempt == 2


@pytest.mark.parametrize(
    ("steps", "policy", "has_ended"), [([30], "auto", True), ([10, 30], "auto", False), ([30], "on-failure", False)]
)
def test_a_disagreement_right_after_the_first_save_is_not_retried(steps, policy, has_ended):
    saves = [ScriptSaved(1, ScriptSave(step, f"/out/step-{step}.pt")) for step in steps]
    job = job_after(*saves, MISMATCH, restart=Restart(policy=policy))
    assert (job.has_ended, "right after the script's first save" in job.reason) == (has_ended, has_ended)
