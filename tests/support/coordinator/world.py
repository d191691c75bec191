"""A cluster in this process, on a clock that the test turns."""

from pathlib import Path
from typing import Any

import pytest
from tests.simulation.loggers import make_log

from zrun.coordinator.api.agents import handle_frame, register_connection
from zrun.coordinator.cluster import startup
from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.commands import submit_job
from zrun.coordinator.jobs.clock import SWEEP_S, MachineClock, SilenceClock
from zrun.coordinator.jobs.writer import FileWriter
from zrun.coordinator.journal.log import Entry
from zrun.coordinator.nodes.orders import Link
from zrun.coordinator.timers import Sweep
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RankRow, RowFlag, pack_rows
from zrun.decisions.events import Event, Submitted
from zrun.spec.job import JobSpec, Restart, spec_to_dict
from zrun.wire.frames import encode
from zrun.wire.report import Doing, Hello, JobReport, NodeReport, Vitals


class Memory:
    """A journal that keeps nothing beyond the test."""

    shared = False

    def __init__(self) -> None:
        self.entries: list[Entry] = []

    def append(self, job: str | None, at: float, event: Event) -> Entry:
        self.entries.append(Entry(len(self.entries) + 1, job, at, "2026-01-01T00:00:00.000Z", event))
        return self.entries[-1]


class World:
    """A cluster with one job and one node on a clock that the test turns."""

    def __init__(self, folder: Path, *, counted: bool = True, **spec: Any) -> None:
        self.counted = counted
        self.now = 100.0
        self.wall = 0.0
        self.logged = []
        self.log = make_log(self.logged)
        self.journal = Memory()
        self.file_writer = FileWriter(self.log)
        self.folder = folder
        self.spec = JobSpec(name="toy", run=["x.py"], **{"nproc_per_node": 2, "restart": Restart(lease_s=3.0), **spec})
        self.cluster = self.fresh()
        startup.begin(self.cluster)
        submit_job(self.cluster, Submitted("toy-0001", spec_to_dict(self.spec), str(folder)))
        self.job = self.cluster.jobs["toy-0001"]
        self.serial = 0
        self.link = self.connect()

    def fresh(self) -> Cluster:
        clock = MachineClock(0.0, lambda: self.now)
        cluster = Cluster(self.journal, self.file_writer, clock, SilenceClock(), self.log, counted=self.counted)
        self.sweep = Sweep(cluster, lambda: self.now, lambda: self.wall, lambda: self.now)
        return cluster

    def connect(self, boot: str = "b1") -> Link:
        return register_connection(self.cluster, Hello(1, "n1", boot, "test"))

    def say(self, **fields: Any) -> list[Event]:
        """Report, and give the events that came of it."""
        before = len(self.journal.entries)
        self.serial += 1
        jobs = {"toy-0001": JobReport(**{"doing": Doing.RUNNING, "attempt": 1, "seen": 1, **fields})} if fields else {}
        report = NodeReport("n1", self.link.boot, self.serial, 0, jobs, Vitals(), 0.0)
        handle_frame(self.cluster, self.link, encode(report))
        self.cluster.check_progress()
        self.cluster.handle_commit(len(self.journal.entries))
        return [e.event for e in self.journal.entries[before:]]

    def receive(self) -> None:
        """Take what the coordinator has sent. It closes the link of an agent that never does."""
        while not self.link.outgoing_frames.empty():
            self.link.outgoing_frames.get_nowait()

    def pass_time(self, seconds: float, *, report: dict[str, Any] | None = None) -> list[Event]:
        """Sweeps at their pace, with a report a second if one is given."""
        before = len(self.journal.entries)
        for turn in range(round(seconds / SWEEP_S)):
            self.now += SWEEP_S
            self.wall += SWEEP_S
            if report is not None and turn % 4 == 3:
                self.say(**report)
            self.sweep.run()
            self.cluster.handle_commit(len(self.journal.entries))
        return [e.event for e in self.journal.entries[before:]]


@pytest.fixture
def world(tmp_path: Path) -> Any:
    made: list[World] = []

    def make(**spec: Any) -> World:
        (tmp_path / "toy-0001").mkdir()
        made.append(World(tmp_path / "toy-0001", **spec))
        return made[-1]

    yield make
    for one in made:
        one.file_writer.close()


def block(step: int, *, flags: RowFlag = RowFlag.STOPS_AT_STEP, others: int | None = None, **more: Any) -> bytes:
    """Rows of two ranks; `others`: the step of rank 1 if it differs."""
    found = []
    for rank, at in ((0, step), (1, step if others is None else others)):
        stepping = RowFlag.STEPPING if at > 1 else RowFlag(0)
        values: dict[str, Any] = {
            "pid": 10 + rank,
            "phase": Phase.STEP if at > 1 else Phase.FIRST_STEP,
            "batch": None,
            "progress_age_s": 0.0,
            "phase_age_s": 0.0,
            "step_s": 0.1,
            "collectives_entered": 0,
            "coll_age_s": 0.0,
            "coll_op": "none",
            "cpu_cores_used": 1.0,
            "state": "R",
            **more,
        }
        found.append(RankRow(rank=rank, step=at, flags=flags | stepping | RowFlag.ALIVE, **values))
    return pack_rows(found)
