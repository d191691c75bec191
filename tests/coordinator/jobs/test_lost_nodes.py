"""The last report of a node lost just after a rank failure is not processed again."""

from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from tests.simulation.shared import SimulatedCluster

from zrun.coordinator.jobs.record import JobRecord
from zrun.core.states import JobState
from zrun.decisions.events import NodeHeard
from zrun.wire.report import Doing


@pytest.fixture
def sim(tmp_path: Path) -> Iterator[SimulatedCluster]:
    with SimulatedCluster(tmp_path, 2) as sim:
        yield sim


@pytest.fixture
def job(sim: SimulatedCluster) -> JobRecord:
    """On both nodes; of n2 a rank failed, and then its power."""
    job = sim.submit("toy", 2)
    sim.passes(3.0)
    node = sim.nodes["n2"]
    failure = {"rank": 1, "node": "n2", "kind": "signaled", "at": 1.0, "signal": "SIGKILL"}
    node.jobs[job.id] = msgspec.structs.replace(node.jobs[job.id], doing=Doing.FAILED, failures=[failure])
    node.turn()
    sim.commit()
    node.dies()
    sim.passes(10.0)
    return job


def test_a_dead_nodes_rank_failure_is_not_reported_again(sim: SimulatedCluster, job: JobRecord) -> None:
    before = len(sim.journal.entries)
    sim.passes(10.0)
    heard = [entry.event for entry in sim.journal.entries[before:] if isinstance(entry.event, NodeHeard)]
    assert [event.node for event in heard] == []


def test_a_coordinator_that_never_saw_the_dead_node_serves_the_others(sim: SimulatedCluster, job: JobRecord) -> None:
    sim.coordinator_begins()
    sim.passes(10.0)
    assert "1 of 2 ready" in sim.cluster.jobs[job.id].state.reason
    sim.nodes["n2"].comes_back(rebooted=True)
    sim.passes(5.0)
    assert sim.cluster.jobs[job.id].state.state is JobState.RUNNING
