"""Extended leases, the default lease, and `max_restarts: 0`."""

import pytest
from msgspec import structs
from tests.decisions.playbook import After, Playbook, committed, heard, running, silent, spec_of, started, submitted

from zrun.core.states import JobState
from zrun.decisions.events import CoordinatorStarted, LeasesExtended, NodeGone
from zrun.spec.job import Restart

DEFAULT_S = Restart().lease_s
NEVER = Restart(max_restarts=0)


def gone(play: Playbook, node: str) -> NodeGone:
    return NodeGone(node, play.job.nodes[node].boot, "its connection ended")


def test_by_default_a_disconnected_node_is_lost_only_after_a_minute() -> None:
    play = running(spec_of(2, DEFAULT_S), nodes="ab")
    assert play.given(gone(play, "b"), After(59)).job.incidents == []
    assert play.given(After(2)).done().incidents[0].lost_nodes == ["b"]


@pytest.mark.parametrize("how", ["silent", "disconnected", "coordinator restarted"])
def test_a_node_is_not_lost_until_the_extension_of_its_lease_ends(how: str) -> None:
    play = running(spec_of(2), nodes="ab").given(LeasesExtended(1, ["b"]))
    if how == "coordinator restarted":
        play.given(CoordinatorStarted(), heard("a", "running", 1))
    else:
        play.given(silent("b") if how == "silent" else gone(play, "b"))
    job = play.given(After(3600)).job
    assert (job.state, job.incidents) == (JobState.RUNNING, [])
    assert "no contact with b; its ranks may still be training" in job.reason
    assert play.given(LeasesExtended(1, [])).done().incidents[0].lost_nodes == ["b"]


def test_a_node_that_returns_during_the_extension_costs_nothing() -> None:
    play = running(spec_of(2), nodes="ab").given(LeasesExtended(1, ["b"]), silent("b"))
    job = play.given(heard("b", "running", 1), LeasesExtended(1, []), After(3600)).done()
    assert (job.state, job.incidents) == (JobState.RUNNING, [])


def test_max_restarts_of_zero_covers_a_lost_node() -> None:
    play = Playbook(spec_of(restart=NEVER))
    play.given(submitted(play.spec), heard("a"), heard("a", "running", 1), started(1))
    assert play.given(heard("a", boot="another"), After(2)).done().state is JobState.FAILED


def test_with_max_restarts_of_zero_a_leaving_node_preempts_the_job() -> None:
    play = running(spec_of(2, restart=NEVER), nodes="ab").given(heard("c"), heard("b", "running", 1, leaving_in_s=30.0))
    job = play.given(heard("a", "idle", 1), heard("b", "idle", 1, leaving_in_s=29.0)).done()
    assert (job.state, job.attempt) == (JobState.PREEMPTED, 1)


def test_with_max_restarts_of_zero_an_elastic_job_does_not_grow() -> None:
    play = Playbook(structs.replace(spec_of(2, restart=NEVER), nodes_min=1))
    play.given(submitted(play.spec), heard("a"), After(60), heard("a", "running", 1), started(1))
    assert play.given(heard("b"), committed(1, 10)).done().pending_stop is None
