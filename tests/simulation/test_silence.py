"""Silence restarts no healthy job, proof is acted on at once, and fencing holds in both cases."""

from dataclasses import replace

import pytest
from tests.simulation.stories import ANYTHING, Plot, play
from tests.simulation.world import CALM, Bugs, World
from tests.support.decisions.planted_bugs import caught

from zrun.core.states import JobState
from zrun.decisions.job.membership import leases
from zrun.spec.job import Restart

DEFAULT = Plot(CALM, how_many=1, nodes=3, least=2, spares=1, commands=False, lease_s=Restart().lease_s, steps=300)
SILENCES = ("storage", "cable", "route", "long route", "long outage")
ROUTES = Plot(CALM, ("long route",), 12, nodes=2, least=1, spares=1, commands=False, udp=False)


def assert_healthy(seed, plot, bugs=None):
    job, world = play(seed, bugs, plot=plot)
    assert (job.state, len(job.attempts), world.stopped_themselves) == (JobState.SUCCEEDED, 1, 0), seed


@pytest.mark.parametrize("udp", [True, False], ids=["udp", "no-udp"])
@pytest.mark.parametrize("kind", SILENCES)
def test_no_healthy_job_restarts_with_the_default_lease(sample, kind, udp):
    assert DEFAULT.lease_s / 2 >= 30, "the longest of the short silences"
    for seed in sample(range(6)):
        assert_healthy(seed, replace(DEFAULT, troubles=(kind,), udp=udp, steps=900 if "long" in kind else 300))


def test_agents_that_ignore_the_progress_of_their_ranks_are_caught():
    with pytest.raises(AssertionError):
        assert_healthy(
            0, replace(DEFAULT, troubles=("long outage",), udp=False, steps=900), Bugs(progress_ignored=True)
        )


def test_a_node_whose_agent_is_proved_dead_is_replaced_long_before_its_lease_ends():
    jobs = [play(seed, plot=replace(DEFAULT, troubles=("agent gone",)))[0] for seed in range(10)]
    recoveries = [incident.recovered_s for job in jobs for incident in job.incidents]
    assert len(recoveries) > 3
    assert max(recoveries) < 10


@pytest.mark.parametrize("udp", [True, False], ids=["udp", "no-udp"])
@pytest.mark.parametrize("lease_s", [3.0, 12.0])
@pytest.mark.parametrize(
    "seeds", [range(25), pytest.param(range(25, 200), marks=pytest.mark.long)], ids=["few", "many"]
)
def test_attempts_never_overlap_when_silences_and_faults_mix(sample, seeds, lease_s, udp):
    plot = Plot(troubles=(*ANYTHING, "agent gone", *SILENCES * 2, "long route"), lease_s=lease_s, udp=udp)
    for seed in sample(seeds):
        assert play(seed, plot=plot)[0].has_ended


def test_a_coordinator_that_ignores_the_progress_of_the_ranks_is_caught(monkeypatch):
    monkeypatch.setattr(leases, "extended_leases", lambda *_: frozenset())
    assert "two attempts alive" in caught(plot=ROUTES)


def test_two_attempts_that_commit_are_caught(monkeypatch):
    monkeypatch.setattr(leases, "extended_leases", lambda *_: frozenset())
    monkeypatch.setattr("zrun.decisions.job.membership.nodes.is_lost", lambda _job, node: node.silent)
    monkeypatch.setattr(World, "born", lambda world, node, attempt: world.alive.update({node: attempt}))
    far_side = Plot(CALM, ("far side",), 1, nodes=2, least=1, spares=1, commands=False)
    assert "two attempts commit" in caught(plot=far_side)
