"""The work of a start, a save, a stop or a finish grows linearly with one job's nodes. It is counted, not timed."""

import sys
from contextlib import closing

import pytest
from benchmarks.simulated_agents import stop_gracefully
from msgspec.structs import replace
from tests.decisions.playbook import asks, gone, heard, spec_of, started, submitted
from tests.support.coordinator.world import World, block

from zrun.coordinator.api.agents import handle_frame, register_connection
from zrun.coordinator.jobs.saved_state import encode_state
from zrun.decisions.actions import PublishState
from zrun.decisions.events import Command
from zrun.decisions.job.machine import JobMachine
from zrun.spec.job import Placement
from zrun.wire.frames import PROTOCOL, decode_down, encode
from zrun.wire.order import JobOrder, LaunchPlan, Order, Peer, PeerLists
from zrun.wire.report import CheckpointInfo, Doing, Hello, JobReport, NodeReport, Vitals

JOB = "toy-0001"


class LargeJob(World):
    """A running job with a spare and a checkpoint. Its nodes answer in rank order, or in the reverse."""

    def __init__(self, folder, nodes, *, reverse=False):
        (folder / JOB).mkdir(parents=True)
        super().__init__(folder / JOB, nodes_min=nodes, nodes_max=nodes, placement=Placement(spares=1))
        self.cluster.write_queue.put = lambda *_: None  # a line for each event and order, on another thread
        names = [f"m{number:04}" for number in range(nodes + 1)]
        self.links = {name: register_connection(self.cluster, Hello(PROTOCOL, name, "b", "")) for name in names}
        self.lists = {name: PeerLists() for name in names}
        self.reports, self.orders, self.sent_bytes = {}, {}, 0
        schedule = self.cluster.schedule
        self.cluster.schedule = lambda: None  # with over 100 nodes, it limits itself to a tenth of the time
        for name in names:
            self.report(name, None)
        schedule()
        self.members = names[:nodes][:: -1 if reverse else 1]
        running = JobReport(Doing.RUNNING, 1, 1, rows=block(5), resumed_step=0, master_port=1)
        self.round(lambda *_: replace(running, checkpoints=[CheckpointInfo(2, "", "step-2", 1, 1.0)]))
        self.now += 1
        self.round(lambda report, _: report)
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
                    self.orders[name] = self.lists[name].restore(order).jobs[JOB]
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


def count_lines(action):
    """Return how many lines of Python `action()` runs."""
    lines, tracer = 0, sys.gettrace()

    def trace(_frame, event, _argument):
        nonlocal lines
        lines += event == "line"
        return trace

    sys.settrace(trace)
    try:
        action()
    finally:
        sys.settrace(tracer)
    return lines


def count_work(job, action):
    """Return the lines of Python that ran, the bytes sent to the agents, and the size of the job's saved state."""
    before = job.sent_bytes
    state_bytes = len(encode_state(job.job.saved_state()))
    with closing(job.file_writer):
        lines = count_lines(lambda: action(job))
    return lines, job.sent_bytes - before, state_bytes


@pytest.mark.parametrize("reverse", [False, True], ids=["in order", "in reverse"])
@pytest.mark.parametrize("action", [stop, save, finish])
def test_four_times_the_nodes_take_four_times_the_work(tmp_path, action, reverse):
    small, large = (count_work(LargeJob(tmp_path / str(nodes), nodes, reverse=reverse), action) for nodes in (16, 64))
    assert all(more <= 4.1 * less for less, more in zip(small, large, strict=True)), (small, large)


def test_the_coordinator_starts_four_times_the_nodes_with_four_times_the_work(tmp_path):
    def start(nodes):
        LargeJob(tmp_path / str(nodes), nodes).file_writer.close()

    start(2)  # the first job pays for the lazy imports
    assert count_lines(lambda: start(256)) <= 4.1 * count_lines(lambda: start(64))


def joins(names):
    return [heard(name) for name in names]


def set_up(names):
    return [*joins(names), *(heard(name, doing, 1) for doing in ("setup", "starting") for name in names)]


def resumed(names):
    """The job knows all its nodes from before, and must say at each report why the others are not ready."""
    return [*joins(names[1:]), asks("stop"), *map(gone, names[1:]), asks("resume"), *joins(names)]


def count_start(story, nodes, nodes_min):
    """Return the lines of Python that the job's machine runs until attempt 1 does, and the length of its reasons."""
    machine = JobMachine(JOB)
    spec = replace(spec_of(nodes), nodes_min=nodes_min)
    events = [submitted(spec), *story([f"m{number:04}" for number in range(nodes)]), started(1)]
    actions = []
    lines = count_lines(lambda: actions.extend(machine.handle(event, n, 0.0) for n, event in enumerate(events, 1)))
    assert (machine.job.state, len(machine.job.latest_attempt.nodes)) == ("RUNNING", nodes)
    return lines, sum(len(action.reason) for some in actions for action in some if isinstance(action, PublishState))


@pytest.mark.parametrize(
    ("story", "is_elastic"), [(joins, False), (joins, True), (set_up, False), (resumed, False), (resumed, True)]
)
def test_the_decisions_of_a_start_take_linear_work_and_text(story, is_elastic):
    small, large = (count_start(story, nodes, nodes // 2 if is_elastic else nodes) for nodes in (128, 512))
    assert all(more <= 4.2 * less for less, more in zip(small, large, strict=True)), (small, large)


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
