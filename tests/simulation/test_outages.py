"""The data goes away for up to 200 s, alone and among other faults."""

from tests.simulation.stories import ANYTHING, Plot, play
from tests.simulation.world import CALM

from zrun.core.states import FaultClass, JobState
from zrun.decisions.job.recovery import restart_policy

ONLY_OUTAGES = Plot(CALM, ("data away",), 2, commands=False)


def trained_jobs(plot, count):
    """The jobs that met an outage after their first step. The others may fail, as if their address were wrong."""
    jobs = (play(seed, plot=plot)[0] for seed in range(count))
    return [job for job in jobs if job.attempts[0].first_step and job.incidents]


def test_outages_cost_no_restart_and_no_node():
    jobs = trained_jobs(ONLY_OUTAGES, 30)
    assert max(job.attempt for job in jobs) > 10
    for job in jobs:
        assert (job.state, job.restarts) == (JobState.SUCCEEDED, 0)
        assert {incident.fault for incident in job.incidents} == {FaultClass.OUTAGE}
        assert len({attempt.nodes for attempt in job.attempts}) == 1


def test_invariants_hold_with_outages_among_other_faults():
    jobs = trained_jobs(Plot(troubles=(*ANYTHING, *["data away"] * 5)), 80)
    assert sum(any(incident.waited for incident in job.incidents) for job in jobs) > 20
    assert [job.reason for job in jobs if job.state is JobState.FAILED] == []


def test_without_the_wait_they_fail_jobs(monkeypatch):
    monkeypatch.setattr(restart_policy, "decide_wait", lambda *_: None)
    assert JobState.FAILED in {job.state for job in trained_jobs(ONLY_OUTAGES, 10)}
