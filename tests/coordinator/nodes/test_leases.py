"""With the default lease, the coordinator gives up a node on evidence, and never while the ranks work together."""

import asyncio
import socket

import pytest
from tests.coordinator.conftest import rows
from tests.support.coordinator.world import World

from zrun.coordinator.api.agents import handle_frame, register_connection, unregister_connection
from zrun.coordinator.nodes import death_probe
from zrun.decisions.events import Command, CoordinatorStarted
from zrun.spec.job import Restart, Torchrun
from zrun.wire.frames import encode
from zrun.wire.report import Doing, Hello, JobReport, NodeReport, Vitals


class Pair(World):
    """Two nodes whose ranks enter a collective every second while `stepping`."""

    def __init__(self, folder, peer_port, **spec):
        super().__init__(folder, nodes_min=2, nodes_max=2, restart=Restart(), **spec)
        self.links = {"n1": self.link, "n2": register_connection(self.cluster, Hello(1, "n2", "b2", "test"))}
        self.peer_port, self.stepped_at = peer_port, self.now
        for node in self.links:
            self.send(node, {})
        self.run(5, "n1", "n2")

    def send(self, node, jobs):
        self.serial += 1
        link, where = self.links[node], {"address": "127.0.0.1", "peer_port": self.peer_port}
        while not link.outgoing_frames.empty():
            link.outgoing_frames.get_nowait()
        handle_frame(
            self.cluster, link, encode(NodeReport(node, link.boot, self.serial, 0, jobs, Vitals(), 0.0, **where))
        )

    def run(self, seconds, *reporting, stepping=True):
        """Return the nodes that the job has lost."""
        for _ in range(seconds):
            self.stepped_at = self.now if stepping else self.stepped_at
            step = int(self.stepped_at)
            block = rows(step, collectives_entered=step, coll_age_s=self.now - self.stepped_at)
            for node in reporting:
                self.send(node, {self.job.id: JobReport(Doing.RUNNING, 1, 1, rows=block, resumed_step=0)})
            self.pass_time(1.0)
        return [node for incident in self.job.state.incidents for node in incident.lost_nodes]

    def join(self, node):
        self.links[node] = register_connection(self.cluster, Hello(1, node, "b1", "test"))
        self.send(node, {})

    def disconnect(self, node, remote_host="127.0.0.1"):
        unregister_connection(self.cluster, self.links[node], "its connection ended")
        asyncio.run(death_probe.probe_agent(self.cluster, self.cluster.node_table.nodes[node], remote_host))


@pytest.fixture
def port():
    """The agents' peer port. It refuses connections until it listens."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved


@pytest.fixture
def pair(tmp_path, port, monkeypatch):
    monkeypatch.setattr(death_probe, "DELAYS_S", (0.0,))
    pair = Pair(tmp_path, port.getsockname()[1])
    yield pair
    pair.file_writer.close()


@pytest.mark.parametrize("closed", [False, True])
def test_an_absent_node_is_lost_one_lease_after_the_last_collective(pair, port, closed):
    port.listen()
    if closed:
        pair.disconnect("n2")
    assert pair.run(200, "n1") == []
    assert pair.run(58, "n1", stepping=False) == []
    assert pair.run(4, "n1", stepping=False) == ["n2"]


def test_no_node_is_lost_if_the_witness_falls_silent_too(pair):
    pair.run(100, "n1")
    pair.run(50, "n1", stepping=False)
    assert pair.run(300) == []


def test_after_a_stall_of_the_coordinator_an_absent_node_has_a_lease_to_notice_that_it_is_back(pair):
    pair.run(100, "n1")
    pair.now += 100.0
    assert pair.run(55, "n1", stepping=False) == []
    assert pair.run(10, "n1", stepping=False) == ["n2"]


def test_a_refused_connection_and_ranks_that_stand_still_prove_a_loss(pair):
    pair.disconnect("n2")
    assert pair.run(10, "n1") == [], "the ranks are alive, so a firewall has refused it"
    assert pair.run(5, "n1", stepping=False) == ["n2"]


def test_a_refusal_proves_nothing_if_the_agent_connected_through_a_proxy(pair):
    pair.disconnect("n2", remote_host="127.0.0.2")
    assert pair.run(50, "n1", stepping=False) == []


def test_a_coordinator_that_falls_behind_loses_no_node(pair, port):
    port.listen()
    pair.disconnect("n2")
    pair.run(2, "n1")
    for _ in range(20):  # each turn of its loop takes longer than a lease
        pair.now += 100.0
        assert pair.run(1, "n1") == []


@pytest.fixture
def command(tmp_path, port, monkeypatch):
    """A job whose nodes each run a torchrun command line. No refused connection shows that an agent has died."""
    monkeypatch.setattr(death_probe, "DELAYS_S", ())
    pair = Pair(tmp_path, port.getsockname()[1], counted=False, torchrun=Torchrun())
    yield pair
    pair.file_writer.close()


def test_a_node_that_a_new_one_replaces_is_lost_after_the_time_for_reconnecting(command):
    command.disconnect("n2")
    command.run(2, "n1", stepping=False)
    command.join("n3")
    assert command.run(6, "n1", stepping=False) == []
    assert command.run(5, "n1", stepping=False) == ["n2"]


def test_a_new_node_replaces_none_whose_ranks_still_train(command):
    command.disconnect("n2")
    command.run(2, "n1")
    command.join("n3")
    assert command.run(200, "n1") == []


def test_a_node_that_was_there_before_shortens_no_lease(command):
    command.join("n3")
    command.run(2, "n1", "n2")
    command.disconnect("n2")
    assert command.run(50, "n1", stepping=False) == []


def test_a_node_that_joins_a_cluster_shortens_no_lease(pair, port):
    port.listen()
    pair.disconnect("n2")
    pair.run(2, "n1", stepping=False)
    pair.join("n3")
    assert pair.run(50, "n1", stepping=False) == []


def test_a_new_launch_is_offered_the_nodes_that_replace_those_of_the_last(command):
    command.cluster.emit(None, CoordinatorStarted())
    command.cluster.emit(command.job.id, Command("relaunched"))
    for node in ("n3", "n4"):
        command.join(node)
    for _ in range(13):
        for node in ("n3", "n4"):
            command.send(node, {})
        command.pass_time(1.0)
    assert command.job.state.latest_attempt.nodes == ("n3", "n4")
