"""A restart that would run edited files fails the job, whose verdict still gives the fault."""

import pytest
from tests.decisions.playbook import After, asks, fails, heard, killed, running, spec_of

from zrun.decisions.events import RiskReported
from zrun.decisions.transitions import Stage
from zrun.decisions.views.next_step import fatal_incident
from zrun.spec.job import Restart
from zrun.wire.risks import ResumeRisk

EDITED = ResumeRisk("files-edited", "train.py was edited while the job ran", "undo the change")


@pytest.mark.parametrize("restart", [{}, {"max_restarts": 3}])
def test_the_job_fails_with_its_fault_and_the_edit(restart):
    play = fails(running(spec_of(restart=Restart(**restart))), 1, killed(0), step=60).given(After(5.0))
    play.given(heard("a", "running", 2), RiskReported(2, EDITED), heard("a", "idle", 2), After(5.0))
    job = play.job
    assert job.stage is Stage.FAILED
    assert job.reason == f"{job.incidents[0].headline}: not retried: {EDITED.what}"
    assert (fatal_incident(job), job.resume_risks) == (1, [])

    plan = play.given(asks("resume"), heard("a", "idle", 2)).job.nodes["a"].order.run
    assert (plan.attempt, plan.requested_attempt) == (3, 3)
