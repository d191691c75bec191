"""A drained node finishes its jobs, and takes no new one."""

import pytest
from tests.simulation.shared import SimulatedCluster

from zrun.coordinator.nodes.conditions import find_condition
from zrun.decisions.events import NodeCleared, NodeDrained
from zrun.spec.job import Placement, Resources


@pytest.fixture
def sim(tmp_path):
    with SimulatedCluster(tmp_path, 2, gpus=4) as cluster:
        yield cluster


def drain(sim, node, *, undo=False):
    sim.cluster.drain(NodeDrained(node, "admin", undo))
    sim.commit()


def condition(sim, node):
    return find_condition(sim.cluster, node)[0]


def test_a_drained_node_finishes_its_job_through_a_restart(sim):
    job = sim.submit("toy")
    sim.submit("other")
    sim.passes(3.0)
    drain(sim, "n1")
    queued = sim.submit("queued")
    sim.passes(5.0)
    assert (sim.on(job), job.state.attempt, condition(sim, "n1")) == (["n1"], 1, "draining")
    sim.tell(job, "restart")
    sim.passes(5.0)
    assert (sim.on(job), job.state.attempt) == (["n1"], 2)
    sim.nodes["n1"].finishes(job.id)
    sim.passes(5.0)
    assert (sim.on(queued), condition(sim, "n1")) == ([], "drained")
    drain(sim, "n1", undo=True)
    sim.passes(3.0)
    assert (sim.on(queued), condition(sim, "n1")) == (["n1"], "ok")


def test_a_job_on_two_nodes_restarts_on_its_drained_one_after_the_coordinators_restart(sim):
    job = sim.submit("toy", 2)
    sim.passes(3.0)
    drain(sim, "n2")
    sim.coordinator_begins()
    sim.passes(3.0)
    sim.nodes["n2"].dies()
    sim.passes(20.0)
    sim.nodes["n2"].comes_back(rebooted=True)
    sim.passes(20.0)
    assert sim.on(job) == ["n1", "n2"]


def test_it_stays_drained_through_restarts_and_the_end_of_a_quarantine(sim):
    drain(sim, "n1")
    sim.coordinator_begins()
    sim.nodes["n1"].dies()
    sim.nodes["n1"].comes_back(rebooted=True)
    sim.cluster.emit(None, NodeCleared("n1", "admin"))
    sim.passes(3.0)
    jobs = [sim.submit("first"), sim.submit("second")]
    sim.passes(3.0)
    assert [sim.on(job) for job in jobs] == [["n2"], []]


def test_its_free_gpus_go_to_no_new_job(sim):
    sim.submit("first", resources=Resources(gpus=1))
    sim.passes(3.0)
    drain(sim, "n1")
    second = sim.submit("second", resources=Resources(gpus=1))
    sim.passes(3.0)
    assert sim.on(second) == ["n2"]


def test_a_resume_counts_as_a_new_job(sim):
    job = sim.submit("toy")
    sim.passes(3.0)
    drain(sim, "n1")
    sim.tell(job, "stop")
    sim.passes(3.0)
    sim.tell(job, "resume")
    sim.passes(3.0)
    assert sim.on(job) == ["n2"]


def test_it_is_no_spare(sim):
    job = sim.submit("toy", placement=Placement(spares=1))
    sim.passes(3.0)
    assert job.state.spares == ("n2",)
    drain(sim, "n2")
    sim.passes(3.0)
    assert (job.state.spares, condition(sim, "n2")) == ((), "drained")


def test_a_waiting_job_loses_the_node_that_it_was_offered(sim):
    first = sim.submit("first")
    sim.passes(3.0)
    big = sim.submit("big", 2)
    sim.passes(3.0)
    assert list(big.allocated_nodes) == ["n2"]
    drain(sim, "n2")
    sim.nodes["n1"].finishes(first.id)
    small = sim.submit("small")
    sim.passes(5.0)
    assert (sim.on(big), sim.on(small)) == ([], ["n1"]), "a job that cannot start holds up no other"


@pytest.mark.parametrize("noticed", [True, False])
def test_a_lost_node_has_one_word(sim, noticed):
    drain(sim, "n1")
    for node in sim.nodes.values():
        node.dies(noticed=noticed)
    sim.passes(5.0)
    assert [condition(sim, node) for node in sim.nodes] == ["unreachable", "unreachable"]
    assert find_condition(sim.cluster, "n1")[1].endswith("it is also drained")
