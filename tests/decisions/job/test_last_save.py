"""A job whose Session could not save its last step fails at its end, unless the weights were saved in another way."""

import itertools

import pytest
from tests.decisions.playbook import After, asks, heard, running

from zrun.decisions.events import RiskReported
from zrun.decisions.transitions import Stage
from zrun.wire.risks import ResumeRisk

FAILED = RiskReported(1, ResumeRisk("last-save-failed", "the last save, of step 40, failed", "free up space"))
SAVED = RiskReported(1, ResumeRisk("final-weights-saved", ""))


def test_the_script_finishes_and_the_job_then_fails_without_a_restart():
    play = running().given(FAILED, After(5.0))
    assert play.job.stage is Stage.RUNNING
    job = play.given(heard("a", "finished", 1, step=40), After(5.0)).job
    assert (job.stage, job.reason, job.reason_code) == (Stage.FAILED, FAILED.risk.what, "last-save-failed")
    assert (len(job.attempts), job.resume_risks) == (1, [])

    play.given(asks("resume"), heard("a", "idle", 1), heard("a", "running", 2), heard("a", "finished", 2, step=40))
    assert play.job.stage is Stage.SUCCEEDED


@pytest.mark.parametrize("reports", [*itertools.permutations([FAILED, SAVED]), (SAVED,)])
def test_a_job_with_saved_weights_succeeds(reports):
    job = running().given(*reports, heard("a", "finished", 1, step=40)).job
    assert (job.stage, job.resume_risks) == (Stage.SUCCEEDED, [])
