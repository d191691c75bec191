"""Node allocation among several jobs as nodes fail, return or leave."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.simulation.shared import SimulatedCluster

from zrun.core.states import JobState
from zrun.decisions.events import CheckpointCommitted
from zrun.spec.job import Resources, Restart
from zrun.wire.report import Doing


@pytest.fixture
def three(tmp_path: Path) -> Iterator[SimulatedCluster]:
    with SimulatedCluster(tmp_path, 3) as cluster:
        yield cluster


@pytest.fixture
def two(tmp_path: Path) -> Iterator[SimulatedCluster]:
    with SimulatedCluster(tmp_path, 2) as cluster:
        yield cluster


def test_a_job_whose_lost_node_returns_does_not_start_on_a_node_that_another_job_took(
    two: SimulatedCluster,
) -> None:
    big = two.submit("big", 2)
    two.passes(3.0)
    two.nodes["n2"].dies()
    two.passes(12.0)
    small = two.submit("small")
    two.passes(3.0)
    assert two.on(small) == ["n1"]
    two.nodes["n2"].comes_back(rebooted=True)
    two.passes(5.0)
    assert (two.on(big), two.on(small)) == ([], ["n1"])
    two.nodes["n1"].finishes(small.id)
    two.passes(5.0)
    assert two.on(big) == ["n1", "n2"]


def test_a_job_that_shrank_does_not_grow_onto_a_node_that_another_one_has(two: SimulatedCluster) -> None:
    elastic = two.submit("elastic", 1, 2)
    two.passes(8.0)
    two.nodes["n2"].cut(noticed=True)
    two.passes(8.0)
    other = two.submit("other")
    two.passes(2.0)
    two.nodes["n2"].comes_back(rebooted=False)
    two.passes(5.0)
    two.tell(elastic, "restart")
    two.passes(5.0)
    assert (two.on(elastic), two.on(other)) == (["n1"], ["n2"])


def test_a_job_grows_back_after_a_late_report_from_its_lost_node(two):
    job, lost = two.submit("elastic", 1, 2), two.nodes["n2"]
    two.passes(8.0)
    lost.cut(noticed=False)
    late = two.cluster.node_table.nodes["n2"].report
    two.passes(45.0)
    assert (two.on(job), job.state.attempt) == (["n1"], 2)
    two.cluster.report(two.cluster.agent_links["n2"], replace(late, serial=late.serial + 1000))  # retransmitted by TCP
    assert job.state.nodes["n2"].doing is Doing.RUNNING
    lost.comes_back(rebooted=True)
    two.passes(5.0)
    two.cluster.emit(job.id, CheckpointCommitted(2, 10, "", "step-000010", 1, 0.1))
    two.passes(5.0)
    assert (two.on(job), job.state.attempt) == (["n1", "n2"], 3)


def test_a_resumed_job_does_not_start_on_a_node_that_another_job_uses(two: SimulatedCluster) -> None:
    first = two.submit("first")
    two.passes(3.0)
    two.tell(first, "stop")
    two.passes(3.0)
    others = [two.submit("second"), two.submit("third")]
    two.passes(3.0)
    two.tell(first, "resume")
    two.passes(3.0)
    assert first.state.state is JobState.PENDING
    assert "n1 is in use by second-0001" in first.state.reason
    two.nodes["n2"].finishes(next(job.id for job in others if two.on(job) == ["n2"]))
    two.passes(3.0)
    assert two.on(first) == ["n2"]


def test_nothing_begins_on_a_machine_that_lost_its_power_though_its_connection_stays_open(
    two: SimulatedCluster,
) -> None:
    two.nodes["n1"].dies(noticed=False)
    two.passes(10.0)
    job = two.submit("toy")
    two.passes(3.0)
    assert (two.on(job), job.state.attempt) == (["n2"], 1)


def test_an_order_that_a_dead_machine_never_answered_is_given_to_another_one(two: SimulatedCluster) -> None:
    two.nodes["n1"].dies(noticed=False)
    two.passes(1.0)
    job = two.submit("toy")
    assert job.state.latest_attempt is not None
    assert job.state.latest_attempt.nodes == ("n1",)
    two.passes(8.0)
    assert two.on(job) == ["n2"]


def test_a_job_on_one_node_that_began_is_not_moved_while_its_node_is_silent(two: SimulatedCluster) -> None:
    job = two.submit("toy")
    two.passes(3.0)
    two.nodes["n1"].cut(noticed=False)
    two.passes(60.0)
    assert two.on(job) == ["n1"]
    two.nodes["n1"].comes_back(rebooted=False)
    two.passes(5.0)
    assert (job.state.attempt, job.state.state) == (1, JobState.RUNNING)


def test_a_stream_of_small_jobs_does_not_starve_a_large_one(three: SimulatedCluster) -> None:
    big = three.submit("big", 3)
    three.passes(3.0)
    three.nodes["n3"].dies()
    three.passes(12.0)
    small = [three.submit(f"small{number}") for number in range(3)]
    three.passes(3.0)
    assert [three.on(job) for job in small] == [["n1"], ["n2"], []]
    three.nodes["n3"].comes_back(rebooted=True)
    three.passes(3.0)
    for job, node in zip(small[:2], ("n1", "n2"), strict=True):
        small.append(three.submit(f"small{len(small)}"))
        three.nodes[node].finishes(job.id)
        three.passes(5.0)
    assert three.on(big) == ["n1", "n2", "n3"]


def test_the_time_that_a_job_waits_for_nodes_is_not_part_of_its_max_duration(two: SimulatedCluster) -> None:
    first = two.submit("first", 2)
    two.passes(3.0)
    job = two.submit("toy", max_duration_s=30.0)
    two.passes(60.0)
    assert job.state.state is JobState.PENDING
    for node in two.nodes.values():
        node.finishes(first.id)
    two.passes(20.0)
    assert two.on(job) == ["n1"]
    two.passes(20.0)
    assert (job.state.has_ended, job.state.timed_out) == (True, True)


def test_jobs_share_a_node_by_gpus_whatever_happens_to_others(tmp_path: Path) -> None:
    with SimulatedCluster(tmp_path, 1, gpus=4) as one:
        jobs = [one.submit(f"j{number}", resources=Resources(gpus=2)) for number in range(3)]
        one.passes(3.0)
        assert [one.on(job) for job in jobs] == [["n1"], ["n1"], []]


def test_a_job_is_not_given_a_node_that_is_about_to_leave_while_another_one_is_free(two: SimulatedCluster) -> None:
    old = two.submit("old", resources=Resources(gpus=0))
    two.passes(3.0)
    two.nodes["n1"].more = {"leaving_in_s": 500.0}
    two.nodes["n1"].says[old.id] = {"doing": Doing.STOPPING}
    two.passes(2.0)
    new = two.submit("new", resources=Resources(gpus=0))
    two.passes(3.0)
    assert two.on(new) == ["n2"]


def test_a_preempted_job_that_is_resumed_continues_elsewhere_while_its_old_node_still_leaves(
    two: SimulatedCluster,
) -> None:
    job = two.submit("toy", restart=Restart(max_restarts=0))
    two.passes(3.0)
    two.nodes["n1"].more = {"leaving_in_s": 500.0}
    two.passes(3.0)
    assert job.state.has_ended
    blocking = two.submit("other")
    two.passes(3.0)
    two.tell(job, "resume")
    two.passes(3.0)
    assert job.state.state is JobState.PENDING, "the other node is taken, and the old one said again that it leaves"
    two.nodes["n2"].finishes(blocking.id)
    two.passes(3.0)
    assert two.on(job) == ["n2"]


def test_a_job_continues_elsewhere_if_a_process_on_its_node_cannot_be_killed(two: SimulatedCluster) -> None:
    job = two.submit("toy")
    two.passes(3.0)
    stuck = ["process 7 (python, state D) cannot be killed"]
    two.nodes["n1"].says[job.id] = {"left_behind": stuck}
    two.tell(job, "restart")
    two.passes(5.0)
    assert two.on(job) == ["n2"]
    other = two.submit("other")
    two.passes(3.0)
    assert (two.on(other), other.state.state) == ([], JobState.PENDING), "what is left there may hold its GPUs"
    two.nodes["n1"].says.clear()
    two.passes(5.0)
    assert two.on(other) == ["n1"]


def test_a_flapping_node_is_quarantined(two: SimulatedCluster) -> None:
    job = two.submit("toy", 1, 2)
    two.passes(8.0)
    for _ in range(3):
        two.nodes["n2"].dies()
        two.passes(8.0)
        two.nodes["n2"].comes_back(rebooted=True)
        two.passes(3.0)
        two.tell(job, "restart")
        two.passes(5.0)
    assert [incident.fault for incident in job.state.incidents] == ["node", "membership", "membership"]
    assert "quarantined" in two.cluster.why_node_unavailable(two.cluster.node_table.nodes["n2"])
    assert two.on(job) == ["n1"]


def test_a_node_that_cannot_start_a_job_which_runs_elsewhere_counts_a_fault(two: SimulatedCluster) -> None:
    two.nodes["n2"].cut(noticed=True)
    two.passes(3.0)
    job = two.submit("toy", 1, 2, setup="pip install x")
    two.passes(8.0)
    two.nodes["n2"].comes_back(rebooted=False)
    failure = {"rank": -1, "node": "n2", "kind": "setup", "at": 1.0, "exit_code": 1, "message": "set-up failed"}
    two.nodes["n2"].says[job.id] = {"doing": Doing.FAILED, "failures": [failure]}
    two.passes(2.0)
    two.tell(job, "restart")
    two.passes(3.0)
    two.nodes["n2"].says.clear()
    two.passes(8.0)
    assert two.on(job) == ["n1"]
    assert len(two.cluster.node_registry.conduct["n2"].strikes) == 1
    assert two.on(two.submit("other")) == []
    two.passes(3.0)
    assert [len(node.plans) for node in two.nodes.values()] == [1, 1], "another job may have it"
