"""A job that waits on a standing cluster names the nodes that it lacks."""

import pytest
from tests.simulation.shared import SimulatedCluster

from zrun.coordinator.nodes.conditions import known_nodes
from zrun.decisions.events import NodeDrained, NodeStruck
from zrun.spec.job import Placement


@pytest.fixture
def sim(tmp_path):
    with SimulatedCluster(tmp_path, 2) as cluster:
        yield cluster


def reason(sim, job):
    sim.passes(15.0)
    return job.state.reason


def test_queued_jobs_name_the_jobs_before_them(sim):
    sim.submit("first")
    big = sim.submit("big", 2)
    assert reason(sim, big) == "waiting for 1 more node (1 of 2 ready): n1 is in use by first-0001"
    small = sim.submit("small")
    assert reason(sim, small) == (
        "waiting for a node: n1 is in use by first-0001; n2 is reserved for big-0001, which was submitted first"
    )
    assert big.state.reason == "waiting for 2 nodes: n1 is in use by first-0001; n2 is free"


@pytest.mark.parametrize("noticed", [True, False])
def test_a_job_names_its_lost_node_once(sim, noticed):
    job = sim.submit("toy", 2)
    sim.passes(3.0)
    sim.nodes["n2"].dies(noticed=noticed)
    assert reason(sim, job) == "waiting for 1 more node (1 of 2 ready): n2 is unreachable"


@pytest.mark.parametrize("down_s", [0.0, 15.0])
def test_a_lost_node_still_counts_after_the_coordinators_restart(sim, down_s):
    job = sim.submit("toy", 2)
    sim.passes(3.0)
    sim.nodes["n2"].dies()
    sim.passes(down_s)
    for _ in range(3):
        sim.coordinator_begins()
        sim.passes(30.0)
        assert sim.cluster.jobs[job.id].state.reason == "waiting for 1 more node (1 of 2 ready): n2 is unreachable"
        assert known_nodes(sim.cluster) == {"n1", "n2"}


def test_drained_and_quarantined_nodes_are_named(sim):
    sim.cluster.drain(NodeDrained("n1", "admin"))
    sim.cluster.emit(None, NodeStruck("n2", "Xid 79", hardware=True))
    expected = "waiting for a node: n2 is quarantined after a hardware fault (Xid 79); n1 is drained"
    assert reason(sim, sim.submit("toy")) == expected


def test_a_job_that_the_cluster_cannot_serve_says_so(sim):
    assert reason(sim, sim.submit("big", 3)) == "waiting for 1 more node (2 of 3 ready): the cluster has only 2 nodes"
    assert reason(sim, sim.submit("picky", placement=Placement(hosts=["n9"]))) == (
        "waiting for a node: no agent has joined from n9; each of n1, n2 is not among placement.hosts"
    )


def test_a_job_on_an_empty_cluster_blames_no_agent(tmp_path):
    with SimulatedCluster(tmp_path, 0) as sim:
        assert reason(sim, sim.submit("toy")) == "waiting for a node"
