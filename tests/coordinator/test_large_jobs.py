"""The work of a save, a stop or a finish grows linearly with one job's nodes. It is counted, not timed."""

import sys

import pytest
from benchmarks.simulated_agents import stop_gracefully
from msgspec.structs import replace
from tests.support.coordinator.world import World, block

from zrun.coordinator.api.agents import handle_frame, register_connection
from zrun.coordinator.jobs.saved_state import encode_state
from zrun.decisions.events import Command
from zrun.spec.job import Placement
from zrun.wire.frames import PROTOCOL, decode_down, encode
from zrun.wire.order import JobOrder, LaunchPlan, Order, Peer, PeerLists
from zrun.wire.report import CheckpointInfo, Doing, Hello, JobReport, NodeReport, Vitals

JOB = "toy-0001"


class LargeJob(World):
    """A running job with a spare and a checkpoint. Its nodes answer in rank order, or in the reverse."""

    def __init__(self, folder, nodes, *, reverse=False, keeps_peers=True):
        (folder / JOB).mkdir(parents=True)
        super().__init__(folder / JOB, nodes_min=nodes, nodes_max=nodes, placement=Placement(spares=1))
        self.cluster.write_queue.put = lambda *_: None  # a line for each event and order, on another thread
        names = [f"m{number:04}" for number in range(nodes + 1)]
        self.links = {
            name: register_connection(self.cluster, Hello(PROTOCOL, name, "b", "", [], keeps_peers)) for name in names
        }
        self.lists = {name: PeerLists() for name in names} if keeps_peers else None
        self.reports, self.orders, self.sent_bytes = {}, {}, 0
        for name in names:
            self.report(name, None)
        self.members = names[:nodes][:: -1 if reverse else 1]
        running = JobReport(Doing.RUNNING, 1, 1, rows=block(5), resumed_step=0, master_port=1)
        self.round(lambda *_: replace(running, checkpoints=[CheckpointInfo(2, "", "step-2", 1, 1.0)]))
        self.now += 1
        self.round(lambda report, _: report)
        self.cluster.schedule = lambda: None  # with over 100 nodes, it limits itself to a tenth of the time
        assert (self.job.state.state, self.job.state.spares) == ("RUNNING", (names[-1],))

    def report(self, name, report):
        self.serial += 1
        self.reports[name] = report
        frame = encode(NodeReport(name, "b", self.serial, 0, {JOB: report} if report else {}, Vitals(), 0.0))
        handle_frame(self.cluster, self.links[name], frame)
        self.cluster.check_progress()
        self.cluster.handle_commit(len(self.journal.entries))

    def round(self, answer):
        """Every node reads its orders, and then each reports `answer(its last report, its order)`."""
        self.cluster.handle_commit(len(self.journal.entries))
        for name, link in self.links.items():
            while not link.outgoing_frames.empty():
                self.sent_bytes += len(frame := link.outgoing_frames.get_nowait())
                if isinstance(order := decode_down(frame), Order) and order.jobs:
                    self.orders[name] = (self.lists[name].restore(order) if self.lists else order).jobs[JOB]
        for name in self.members:
            self.report(name, answer(self.reports[name], self.orders[name]))


def stop(job):
    job.cluster.emit(JOB, Command("stop"))
    for _ in range(3):
        job.round(
            lambda report, order: stop_gracefully(replace(report, rows=block(5 + bool(order.common.step))), order, 5)
        )
    assert job.job.state.reason == "stop requested; all ranks stopped after step 6 and saved it"


def save(job):
    job.cluster.emit(JOB, Command("save"))
    for _ in range(3):
        job.round(lambda report, order: replace(report, common=stop_gracefully(report, order, 5).common))
    assert {
        (order.common.step, order.common.confirmed, len(order.run.peers)) for order in map(job.orders.get, job.members)
    } == {(6, True, len(job.members))}


def finish(job):
    job.round(lambda report, _: replace(report, doing=Doing.FINISHED, rows=block(9)))
    assert (job.job.state.state, job.job.event_summary.verified) == ("SUCCEEDED", (1, 8))


def count_work(job, action):
    """Return the lines of Python that ran, the bytes sent to the agents, and the size of the job's saved state."""
    lines, before, tracer = 0, job.sent_bytes, sys.gettrace()
    state_bytes = len(encode_state(job.job.saved_state()))

    def trace(_frame, event, _argument):
        nonlocal lines
        lines += event == "line"
        return trace

    sys.settrace(trace)
    try:
        action(job)
    finally:
        sys.settrace(tracer)
        job.file_writer.close()
    return lines, job.sent_bytes - before, state_bytes


@pytest.mark.parametrize("reverse", [False, True], ids=["in order", "in reverse"])
@pytest.mark.parametrize("action", [stop, save, finish])
def test_four_times_the_nodes_take_four_times_the_work(tmp_path, action, reverse):
    small, large = (count_work(LargeJob(tmp_path / str(nodes), nodes, reverse=reverse), action) for nodes in (16, 64))
    assert all(more <= 4.1 * less for less, more in zip(small, large, strict=True)), (small, large)


def test_an_agent_of_an_earlier_release_gets_the_peers_with_every_order(tmp_path):
    job = LargeJob(tmp_path, 3, keeps_peers=False)
    save(job)
    job.file_writer.close()


def test_peers_are_sent_again_after_a_change_or_an_order_without_them():
    def order(*names):
        plan = LaunchPlan(1, 0, len(names), 1, "a", 1, [Peer(name) for name in names])
        return Order("b", 1, {JOB: JobOrder(run=plan if names else None)})

    sender, receiver, sent = PeerLists(), PeerLists(), []
    for whole in (order("a", "b"), order("a", "b"), order("a", "c"), order(), order("a", "c"), order("a", "c")):
        short = decode_down(encode(sender.omit_unchanged(whole)))
        assert receiver.restore(short) == whole
        sent.append(len(run.peers) if (run := short.jobs[JOB].run) else None)
    assert sent == [2, 0, 2, None, 2, 0]
