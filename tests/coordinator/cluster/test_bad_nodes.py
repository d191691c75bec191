"""A shared cluster replaces, checks and quarantines bad nodes."""

import dataclasses

import pytest
from tests.decisions.playbook import raised
from tests.simulation.shared import SimulatedCluster, rows

from zrun.cli.commands.inspecting.status import describe_status
from zrun.coordinator.api.metrics import Metrics
from zrun.core.ipc.rows import pack_rows, unpack_rows
from zrun.decisions.events import Command, NodeCleared, Suspected
from zrun.decisions.views.decoding import decode_status
from zrun.spec.job import Placement, Watchdog
from zrun.wire.node_check import CheckOutcome
from zrun.wire.order import Examine
from zrun.wire.report import Doing, Examined, GpuReading, Vitals

ECC = "CUDA error: uncorrectable ECC error encountered"


@pytest.fixture
def sim(tmp_path):
    with SimulatedCluster(tmp_path, 3) as cluster:
        yield cluster


def start(sim, *nodes, **watchdog):
    job = sim.submit("toy", *nodes, watchdog=Watchdog(**watchdog))
    sim.passes(8.0)
    return job


def fail(sim, job, node, message):
    failure = raised(1, "RuntimeError", node, message=message).to_dict()
    sim.nodes[node].says[job.id] = {"doing": Doing.FAILED, "failures": [failure]}
    sim.passes(0.5)
    sim.nodes[node].says.clear()
    sim.passes(8.0)


def test_quarantine_outlives_the_job_and_the_coordinator(sim):
    job = start(sim, 2)
    fail(sim, job, "n2", ECC)
    assert sim.on(job) == ["n1", "n3"]
    sim.tell(job, "stop")
    sim.passes(3.0)
    sim.coordinator_begins()
    later = sim.submit("later", 3)
    sim.passes(15.0)
    assert "n2 is quarantined after a hardware fault" in later.state.reason
    assert b'zrun_node_quarantined{node="n2"} 1.0' in Metrics(sim.cluster).text()


@pytest.mark.parametrize("wait_s", [0.0, 40.0])
def test_a_job_without_a_replacement_waits_until_the_node_is_cleared(sim, wait_s):
    job = start(sim, 3)
    fail(sim, job, "n2", ECC)
    sim.passes(wait_s)
    assert (sim.on(job), job.state.state) == ([], "RECOVERING")
    sim.cluster.emit(None, NodeCleared("n2", "admin"))
    sim.passes(3.0)
    assert sim.on(job) == ["n1", "n2", "n3"]


def test_a_repeated_failure_moves_to_an_idle_node_that_is_not_a_spare(sim):
    job = start(sim, 2)
    for expected in (["n1", "n2"], ["n1", "n3"]):
        fail(sim, job, "n2", "cannot read the sample")
        assert sim.on(job) == expected


def test_three_losses_quarantine_a_node_although_a_peer_crashes_first(sim):
    job = start(sim, 3)
    for _ in range(3):
        assert "n2" in sim.on(job)
        sim.nodes["n2"].dies()
        fail(sim, job, "n1", "Connection closed by peer")
        sim.passes(40.0)
        sim.nodes["n2"].comes_back(rebooted=True)
        sim.passes(5.0)
    assert "n2 is quarantined after 3 faults" in job.state.reason


def record_checks(sim, monkeypatch):
    asked = []

    def receive(node, message):
        if isinstance(message, Examine):
            asked.append((node.name, message))

    monkeypatch.setattr(type(sim.nodes["n1"]), "receive", receive)
    return asked


def answer_checks(sim, asked, faulty):
    """Play the agents until no request is left, and return the nodes that were checked."""
    hosts, checked = {}, set()
    while asked:
        node, request = asked.pop(0)
        take, number = sim.cluster.node_checks.take, request.number
        if not request.check.port:
            hosts[number] = node
            take(node, Examined(number, {}, 0.0, check_port=1))
            continue
        pair = hosts[number], node
        checked.update(pair)
        for one in pair:
            take(one, Examined(number, {}, 0.0, check=CheckOutcome("all-reduce" if faulty in pair else "done")))
        sim.passes(2.0)
    return checked


@pytest.mark.parametrize("restart", [False, True])
def test_the_node_check_isolates_a_node_after_a_hang(sim, monkeypatch, restart):
    job = start(sim, 2, 3)
    asked = record_checks(sim, monkeypatch)
    sim.cluster.emit(job.id, Suspected(1, [0, 1, 2], "stalled-in-collective", True, "stalled", [], ambiguous=True))
    sim.passes(6.0)
    if restart:
        sim.coordinator_begins()
        sim.passes(2.0)
    answer_checks(sim, asked, "n2")
    incident = sim.cluster.jobs[job.id].views.incident(1)
    assert (incident["class"], incident["node"], sim.on(job)) == ("hardware", "n2", ["n1", "n3"])


def test_the_restart_does_not_wait_for_the_timeout_of_a_hanging_pair(tmp_path, monkeypatch):
    with SimulatedCluster(tmp_path, 4) as sim:
        job = sim.submit("toy", 3, placement=Placement(spares=1))
        sim.passes(8.0)
        asked, hosts = record_checks(sim, monkeypatch), {}
        sim.cluster.emit(job.id, Suspected(1, [0, 1, 2], "stalled-in-collective", True, "stalled", [], ambiguous=True))
        for _ in range(35):
            while asked:
                node, request = asked.pop(0)
                take, number = sim.cluster.node_checks.take, request.number
                pair = hosts.setdefault(number, node), node
                if not request.check.port:
                    take(node, Examined(number, {}, 0.0, check_port=1))
                    continue
                for one in pair:
                    take(one, Examined(number, {}, 0.0, check_reducing=True))
                    if "n2" not in pair:
                        take(one, Examined(number, {}, 0.0, check=CheckOutcome("done")))
            sim.passes(1.0)
        incident = job.views.incident(1)
        assert (incident["class"], sorted(sim.on(job))) == ("hang", ["n1", "n3", "n4"])
        assert "3 of 4 nodes passed; n2 was set aside" in incident["because"][-1]


@pytest.mark.parametrize(("timeout_s", "replacement"), [(60.0, "n3"), (None, "n2")])
def test_a_spare_that_breaks_while_idle_is_not_used(tmp_path, monkeypatch, timeout_s, replacement):
    monkeypatch.setattr("zrun.coordinator.nodes.checks.SPARE_CHECK_S", 20.0)
    with SimulatedCluster(tmp_path, 4) as sim:
        asked, spares = record_checks(sim, monkeypatch), {"n2", "n3", "n4"} if timeout_s else set()
        job = sim.submit("toy", 1, placement=Placement(spares=3), watchdog=Watchdog(node_check_s=timeout_s))
        sim.passes(8.0)
        assert answer_checks(sim, asked, None) == spares
        sim.passes(10.0)
        assert asked == []
        sim.passes(12.0)
        assert answer_checks(sim, asked, "n2") == spares
        assert (job.state.attempt, job.state.incidents) == (1, [])
        sim.coordinator_begins()
        sim.passes(8.0)
        job = sim.cluster.jobs[job.id]
        fail(sim, job, "n1", ECC)
        assert sim.on(job) == [replacement]


def test_a_restart_voids_the_check_of_the_spares(tmp_path, monkeypatch):
    with SimulatedCluster(tmp_path, 4) as sim:
        asked = record_checks(sim, monkeypatch)
        job = sim.submit("toy", 1, placement=Placement(spares=3))
        sim.passes(8.0)
        interrupted = asked.pop()
        fail(sim, job, "n1", "cannot read the sample")
        sim.cluster.node_checks.take(
            interrupted[0], Examined(interrupted[1].number, {}, 0.0, check=CheckOutcome("compute"))
        )
        assert answer_checks(sim, asked, None) == {"n2", "n3", "n4"}
        assert job.state.spares == ("n2", "n3", "n4")


@pytest.mark.parametrize(("after_s", "nodes"), [(None, ["n1", "n2"]), (60.0, ["n1", "n2"]), (2.0, ["n1", "n3"])])
def test_a_persistent_straggler_is_replaced_on_request(sim, after_s, nodes):
    job = start(sim, 2, replace_straggler_s=after_s)
    for step in range(10, 200, 10):
        for rank, (node, share) in enumerate({"n1": 0.6, "n2": 0.05}.items()):
            row = dataclasses.replace(unpack_rows(rows(step, rank))[0], wait_share=share)
            sim.nodes[node].says[job.id] = {"rows": pack_rows([row])}
        sim.passes(0.5)
    assert sim.on(job) == nodes


def test_gpu_readings_reach_the_status_and_the_metrics(sim):
    job = start(sim, 1)
    for rate in (0.1, 0.5):  # the second reading arrives in a heartbeat
        readings = GpuReading(0, rate, 100, 800), GpuReading(1, 1.0, 300, 800, "Xid 48")
        sim.nodes["n1"].vitals = Vitals(gpu_readings=readings, hardware_problem="GPU 1: Xid 48")
        sim.passes(1.0)
    status, metrics = (
        "\n".join(describe_status(decode_status(job.views.status()))),
        Metrics(sim.cluster).text().decode(),
    )
    assert "GPUs: 2, 75% busy (lowest 50%)" in status
    assert "node n1 is unhealthy: GPU 1: Xid 48" in status
    for name, value in {"gpu_utilization_ratio": 0.75, "gpu_memory_used_bytes": 400, "hardware_problem": 1}.items():
        assert f'zrun_node_{name}{{node="n1"}} {value}' in metrics


@pytest.mark.parametrize("restart", [False, True])
def test_the_check_before_the_start_only_reports(tmp_path, monkeypatch, restart):
    with SimulatedCluster(tmp_path, 3) as sim:
        asked = record_checks(sim, monkeypatch)
        job = sim.submit("toy", 3, watchdog=Watchdog(node_check_at_start=True))
        sim.passes(8.0)
        if restart:
            sim.coordinator_begins()
            sim.passes(2.0)
        job = sim.cluster.jobs[job.id]
        assert (job.state.attempt, job.state.reason) == (0, "checking 3 nodes before the start")
        assert answer_checks(sim, asked, "n3") == {"n1", "n2", "n3"}
        sim.passes(8.0)
        assert (job.state.attempt, sim.on(job), asked) == (1, ["n1", "n2", "n3"], [])
        assert "2 of 3 nodes passed; n3 failed" in job.state.start_check.warning


@pytest.mark.parametrize("stopped", [False, True])
def test_a_check_before_the_start_that_never_answers_holds_neither_the_job_nor_its_nodes(
    tmp_path, monkeypatch, stopped
):
    with SimulatedCluster(tmp_path, 2) as sim:
        record_checks(sim, monkeypatch)
        job = sim.submit("toy", 2, watchdog=Watchdog(node_check_s=1.0, node_check_at_start=True))
        sim.passes(8.0)
        if stopped:
            sim.cluster.emit(job.id, Command("stop", "a person"))
            assert [node.order.release for node in job.state.nodes.values()] == [True, True]
        else:
            sim.passes(130.0)
            assert sim.on(job) == ["n1", "n2"]
            assert "no conclusion for n1" in job.state.start_check.warning
