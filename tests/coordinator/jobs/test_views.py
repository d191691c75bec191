"""Job views carry the journal's timestamps."""

from types import SimpleNamespace

from tests.machine.hang.test_patience import stall
from tests.machine.playbook import running, suspects

from zrun.coordinator.jobs.views import JobViews


def test_a_job_whose_only_suspicion_was_a_healthy_pause_has_a_verdict():
    play = running()
    play.given(stall(busy=True), suspects(1, cleared=True))
    views = JobViews(play.job, 0.0, SimpleNamespace(nodes={}), None, None, SimpleNamespace(loss=None))
    assert len(play.job.incidents) == 1
    assert views.verdict()["incidents"] == []
