"""Plays one node's reports to a real coordinator in virtual time, which writes the journal, events and verdict."""

import json
import socket
from contextlib import closing

from tests.simulation.loggers import make_log

from zrun.coordinator.api.agents import handle_frame, register_connection
from zrun.coordinator.cluster import startup
from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.commands import submit_job
from zrun.coordinator.jobs.clock import SWEEP_S, MachineClock, SilenceClock
from zrun.coordinator.jobs.writer import FileWriter
from zrun.coordinator.journal.log import Journal, Listener
from zrun.coordinator.recovery import save_due_states
from zrun.coordinator.timers import Sweep
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RankRow, RowFlag, pack_rows
from zrun.core.run_dir import RunFolder
from zrun.decisions.events import Command, Submitted
from zrun.formats.metrics.points import Point, Summary
from zrun.wire.frames import PROTOCOL, decode_down, encode
from zrun.wire.metrics import ChartData, LastLoss
from zrun.wire.order import JobOrder, Order
from zrun.wire.report import CheckpointInfo, Doing, Hello, JobReport, Lines, NodeReport, Vitals

NODE = socket.gethostname()
_MOST_SWEEPS = 1000


def play(folder: RunFolder, *, attempts: int, saves: int, steps_per_save: int) -> None:
    """Each attempt makes `saves` checkpoints. All but the last end with a kill, and the user stops the last."""
    with closing(Journal(folder.journal)) as journal, closing(FileWriter(make_log())) as writer:
        node = _Node(folder, journal, writer)
        step = 0
        for attempt in range(1, attempts + 1):
            node.await_order(lambda order, attempt=attempt: order.run is not None and order.run.attempt == attempt)
            resumed = step
            node.train(attempt, resumed, step + 1, saved=False)
            for _ in range(saves):
                step += steps_per_save
                node.train(attempt, resumed, step, saved=True)

            failures = []
            if attempt < attempts:
                failure = Failure(1, NODE, FailureKind.SIGNALED, 1.0, signal="SIGKILL", step=step, phase="step")
                failures = [failure.to_dict()]
                node.report(JobReport(Doing.FAILED, attempt, attempt, failures=failures))
            else:
                node.cluster.emit(folder.job, Command("stop", who="the benchmark", options={"now": True}))
            node.await_order(lambda order: order.ending is not None)
            node.report(JobReport(Doing.IDLE, attempt, attempt, failures=failures))
        node.await_order(lambda order: order.release)
        node.cluster.jobs[folder.job].run_files.write_verdict()
        writer.drain(60.0)


class _Node:
    def __init__(self, folder: RunFolder, journal: Journal, writer: FileWriter) -> None:
        self._job = folder.job
        self._journal = journal
        self._now = 0.0
        self._serial = self._obeyed = 0
        self._order: JobOrder | None = None
        self._last_report: JobReport | None = None
        spec = json.loads(folder.spec_json.read_text())
        self._ranks = spec["nproc_per_node"]

        list(journal.replay())
        journal.start(Listener(lambda _: None, lambda _: None))
        self.cluster = Cluster(journal, writer, MachineClock(0.0, self._time), SilenceClock(), make_log())
        self._sweep = Sweep(self.cluster, self._time, self._time, self._time)
        startup.begin(self.cluster)
        submit_job(self.cluster, Submitted(folder.job, spec, str(folder.root)))
        self._link = register_connection(self.cluster, Hello(PROTOCOL, NODE, "boot", "benchmark"))

    def _time(self) -> float:
        return self._now

    def train(self, attempt: int, resumed: int, step: int, *, saved: bool) -> None:
        flags = RowFlag.ALIVE | RowFlag.STEPPING | RowFlag.STOPS_AT_STEP
        idle = {"progress_age_s": 0.0, "phase_age_s": 0.0, "coll_age_s": 0.0, "coll_op": "none", "batch": None}
        busy = {"phase": Phase.STEP, "step_s": 0.1, "collectives_entered": step, "cpu_cores_used": 1.0, "state": "R"}
        rows = [RankRow(rank=rank, pid=1, step=step, flags=flags, **idle, **busy) for rank in range(self._ranks)]
        checkpoints = [CheckpointInfo(step, "", f"step-{step:06d}", 1 << 29, 0.7)] if saved else []

        point = Point(attempt, step, 0.0, {"loss": Summary.of(1 / step)})
        chart = ChartData(self._job, attempt, [point], LastLoss(step, "loss", 1 / step))
        handle_frame(self.cluster, self._link, encode(Lines([], 0, [chart])))
        self.report(
            JobReport(
                Doing.RUNNING, attempt, attempt, rows=pack_rows(rows), checkpoints=checkpoints, resumed_step=resumed
            )
        )

    def await_order(self, fits) -> None:
        for _ in range(_MOST_SWEEPS):
            if self._order is not None and fits(self._order):
                return
            self.report(self._last_report)
        state = self.cluster.jobs[self._job].state
        raise RuntimeError(f"the job is stuck: {state.state}, {state.reason}")

    def report(self, report: JobReport | None) -> None:
        """Send the report, let one sweep pass, and take the orders."""
        self._last_report = report
        self._serial += 1
        jobs = {self._job: report} if report else {}
        frame = encode(NodeReport(NODE, "boot", self._serial, self._obeyed, jobs, Vitals(), 0.0))
        handle_frame(self.cluster, self._link, frame)
        self.cluster.check_progress()
        self._now += SWEEP_S
        self._sweep.run()
        self.cluster.handle_commit(self._journal.last_event_number)
        save_due_states(self.cluster, self._journal)

        while not self._link.outgoing_frames.empty():
            if isinstance(message := decode_down(self._link.outgoing_frames.get_nowait()), Order):
                self._obeyed = message.serial
                self._order = message.jobs.get(self._job)
