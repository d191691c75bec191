"""Simulates several jobs on a real `Cluster`, with a manual clock and minimal agents.

Actual placement is tracked independently and checked after every tick: jobs never share a GPU or an exclusive node.
"""

import random
from datetime import UTC, datetime
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import msgspec
from tests.simulation.loggers import make_log
from tests.simulation.world import BrokenInvariantError

from zrun.coordinator.api.agents import handle_frame, register_connection, unregister_connection
from zrun.coordinator.cluster import startup
from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.commands import send_command, submit_job
from zrun.coordinator.jobs.clock import SWEEP_S, MachineClock, SilenceClock
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.jobs.writer import FileWriter
from zrun.coordinator.journal.log import Entry
from zrun.coordinator.timers import Sweep
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RankRow, RowFlag, pack_rows
from zrun.decisions.events import Command, Event, Submitted
from zrun.spec.job import JobSpec, Resources, spec_to_dict
from zrun.wire.frames import encode
from zrun.wire.order import Examine, JobOrder, LaunchPlan, Lease
from zrun.wire.report import Doing, Examined, Hello, JobReport, NodeReport, Vitals

LEASE_S = 2.4
"""Agents decide a little before theirs is over."""
EPOCH = 1767225600.0


class Memory:
    """A journal that keeps nothing beyond the test."""

    shared = False

    def __init__(self, sim: "SimulatedCluster") -> None:
        self.entries: list[Entry] = []
        self._sim = sim

    def append(self, job: str | None, at: float, event: Event) -> Entry:
        wall = datetime.fromtimestamp(self._sim.wall, UTC).isoformat(timespec="milliseconds")
        self.entries.append(Entry(len(self.entries) + 1, job, at, wall.replace("+00:00", "Z"), event))
        return self.entries[-1]


class Node:
    """A machine and its agent, which does at once what it is told. `more`: of its reports; `says`: of one job's."""

    def __init__(self, sim: "SimulatedCluster", name: str, **vitals: Any) -> None:
        self.sim, self.name, self.vitals = sim, name, Vitals(**vitals)
        self.lives = self.serial = 0
        self.plans: dict[str, LaunchPlan] = {}
        """What runs there: the truth."""
        self.jobs: dict[str, JobReport] = {}
        self.more: dict[str, Any] = {}
        self.says: dict[str, dict[str, Any]] = {}
        self.obeys = True
        self.stamps: dict[str, str] | None = {}
        """Of the files that it sees otherwise than all nodes do. None: its storage does not answer."""
        self.file_checks: list[Examine] = []
        self.heard = self.on = False
        """`heard`: its frames come through."""
        self.acked_at = 0.0
        self.comes_back(rebooted=True)

    def comes_back(self, *, rebooted: bool) -> None:
        """`rebooted`: the machine was off, or its agent was; else it was only cut off."""
        if rebooted:
            self.lives, self.serial = self.lives + 1, 0
            self.plans, self.jobs = {}, {}
        self.on = self.heard = True
        self.link = register_connection(self.sim.cluster, Hello(1, self.name, f"{self.name}-{self.lives}", "test"))
        self.link.send = lambda message: self.receive(message)  # noqa: PLW0108 - tests replace the method

    def receive(self, message: object) -> None:
        """Orders are looked up in the book instead."""
        if isinstance(message, Examine) and message.present and self.heard:
            self.file_checks.append(message)

    def cut(self, *, noticed: bool) -> None:
        """Nothing goes through any more; `noticed`: its connection ends."""
        self.heard = False
        if noticed:
            unregister_connection(self.sim.cluster, self.link, "its connection ended")

    def dies(self, *, noticed: bool = True) -> None:
        """Power is lost."""
        self.cut(noticed=noticed)
        self.on, self.plans, self.jobs = False, {}, {}

    def turn(self) -> None:
        """A report and the answer to it; without one for a lease the ranks end that have one."""
        if not self.on:
            return
        if not self.heard:
            if self.sim.now - self.acked_at >= LEASE_S:
                for job in [job for job, plan in self.plans.items() if plan.lease is not Lease.NONE]:
                    self._idle(job, self.plans[job].attempt)
            return
        while self.file_checks and self.stamps is not None:
            check = self.file_checks.pop(0)
            stamps = {path: self.stamps.get(path, "shared") for path in (*check.present, *check.identical)}
            handle_frame(self.sim.cluster, self.link, encode(Examined(check.number, stamps, 0.0)))
        book = self.sim.cluster.order_book.nodes.get(self.name)
        orders = dict(book.jobs) if book is not None and book.boot == self.link.boot else {}
        for job, order in orders.items() if self.obeys else ():
            self._obey(job, order)
        told = {job: msgspec.structs.replace(report, **self.says.get(job, {})) for job, report in self.jobs.items()}
        self.serial += 1
        self.acked_at = self.sim.now
        handle_frame(
            self.sim.cluster,
            self.link,
            encode(
                NodeReport(
                    self.name,
                    self.link.boot,
                    self.serial,
                    book.serial if orders and book and self.obeys else 0,
                    told,
                    self.vitals,
                    0.0,
                    address="10.0.0.1",
                    peer_port=5,
                    **self.more,
                )
            ),
        )
        self.sim.cluster.check_progress()

    def _obey(self, job: str, order: JobOrder) -> None:
        if order.release:
            self.plans.pop(job, None)
            self.jobs.pop(job, None)
        elif order.run is not None:
            report = self.jobs.get(job)
            if report is None or report.seen < order.run.attempt:
                self.jobs[job] = JobReport(
                    doing=Doing.RUNNING,
                    attempt=order.run.attempt,
                    seen=order.run.attempt,
                    rows=rows(5, order.run.node_rank),
                    resumed_step=0,
                )
                self.plans[job] = order.run
            elif job in self.plans:
                self.plans[job] = order.run
        elif order.ending is not None or (job in self.jobs and self.jobs[job].doing is not Doing.IDLE):
            self._idle(job, order.attempt)

    def _idle(self, job: str, attempt: int) -> None:
        self.plans.pop(job, None)
        self.jobs[job] = JobReport(doing=Doing.IDLE, attempt=attempt, seen=attempt, collected=99)

    def finishes(self, job: str) -> None:
        """Its ranks end by themselves."""
        plan = self.plans.pop(job)
        self.jobs[job] = JobReport(
            doing=Doing.FINISHED, attempt=plan.attempt, seen=plan.attempt, rows=rows(9, plan.node_rank)
        )


class SimulatedCluster:
    """`with SimulatedCluster(folder, 3) as sim`: a cluster with nodes n1, n2, n3."""

    def __init__(self, folder: Path, nodes: int, **vitals: Any) -> None:
        self.folder, self.now, self.wall = folder, 100.0, EPOCH
        self.journal = Memory(self)
        self.file_writer = FileWriter(make_log())
        self.nodes: dict[str, Node] = {}
        self.coordinator_begins()
        self.nodes = {f"n{number}": Node(self, f"n{number}", **vitals) for number in range(1, nodes + 1)}
        self.passes(1.0)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        _kind: type[BaseException] | None,
        _error: BaseException | None,
        _at: TracebackType | None,
    ) -> None:
        self.file_writer.close()

    def coordinator_begins(self) -> None:
        """It knows what is in the journal; its agents connect again."""
        begin = self.journal.entries[-1].at if self.journal.entries else 0.0
        self.cluster = Cluster(
            self.journal, self.file_writer, MachineClock(begin, lambda: self.now), SilenceClock(), make_log()
        )
        self.cluster.wall_clock = lambda: self.wall
        self.sweep = Sweep(self.cluster, lambda: self.now, lambda: self.wall, lambda: self.now)
        for entry in self.journal.entries:
            self.cluster.replay(entry)
        startup.finish_replay(self.cluster, len(self.journal.entries))
        startup.begin(self.cluster)
        self.commit()
        for node in self.nodes.values():
            if node.heard:
                node.comes_back(rebooted=False)

    def submit(self, name: str, nodes: int = 1, most: int = 0, **spec: Any) -> JobRecord:
        folder = self.folder / f"{name}-0001"
        folder.mkdir()
        told = JobSpec(name=name, run=["x.py"], nodes_min=nodes, nodes_max=most or nodes, nproc_per_node=1, **spec)
        told = msgspec.structs.replace(told, restart=msgspec.structs.replace(told.restart, lease_s=3.0))
        submit_job(self.cluster, Submitted(folder.name, spec_to_dict(told), str(folder)))
        self.commit()
        return self.cluster.jobs[folder.name]

    def tell(self, job: JobRecord, what: str, **options: Any) -> None:
        send_command(self.cluster, job, Command(what, "a person", None, options))
        self.commit()

    def commit(self) -> None:
        self.cluster.handle_commit(len(self.journal.entries))

    def passes(self, seconds: float) -> None:
        for tick in range(round(seconds / SWEEP_S)):
            self.now += SWEEP_S
            self.wall += SWEEP_S
            for node in self.nodes.values() if tick % 2 else ():
                node.turn()
                self.commit()
                self.look()
            self.sweep.run()
            self.commit()

    def on(self, job: JobRecord) -> list[str]:
        """Where it runs, in truth."""
        return [name for name, node in self.nodes.items() if job.id in node.plans]

    def look(self) -> None:
        """Raises BrokenInvariantError if two jobs have the same thing, or one job runs twice."""
        attempts: dict[str, set[int]] = {}
        for name, node in self.nodes.items():
            for job, plan in node.plans.items():
                attempts.setdefault(job, set()).add(plan.attempt)
            alone = [
                job
                for job in node.plans
                if job not in self.cluster.jobs or self.cluster.jobs[job].spec.resources == Resources()
            ]
            gpus = [index for plan in node.plans.values() for index in plan.devices or ()]
            if (alone and len(node.plans) > 1) or len(gpus) != len(set(gpus)):
                raise BrokenInvariantError(f"{', '.join(node.plans)} run on {name} side by side, GPUs {gpus}")
        twice = {job: found for job, found in attempts.items() if len(found) > 1}
        if twice:
            raise BrokenInvariantError(f"two attempts alive: {twice}")


def rows(step: int, rank: int) -> bytes:
    """Of one rank that trains."""
    flags = RowFlag.STOPS_AT_STEP | RowFlag.STEPPING | RowFlag.ALIVE
    return pack_rows(
        [
            RankRow(
                rank=rank,
                step=step,
                flags=flags,
                pid=9,
                phase=Phase.STEP,
                batch=None,
                progress_age_s=0.0,
                phase_age_s=0.0,
                step_s=0.1,
                collectives_entered=0,
                coll_age_s=0.0,
                coll_op="none",
                cpu_cores_used=1.0,
                state="R",
            )
        ]
    )


def bad_day(sim: SimulatedCluster, seed: int, turns: int = 40) -> None:
    """Jobs come, end, are stopped and go on again, while nodes are lost and come back."""
    chance = random.Random(seed)
    made: list[JobRecord] = []
    for turn in range(turns):
        node = chance.choice(list(sim.nodes.values()))
        job = chance.choice(made) if made else None
        match chance.choice(
            ["submit", "submit", "finish", "stop", "resume", "restart", "lose", "lose", "back", "back", "leaves"]
        ):
            case "submit" if sum(not one.state.has_ended for one in made) < 5:
                least = chance.randint(1, 2)
                need = Resources(gpus=chance.choice([2, 4])) if chance.random() < 0.5 else Resources()
                made.append(sim.submit(f"j{turn}", least, least + chance.randint(0, 1), resources=need))
            case "finish" if job is not None:
                for name in sim.on(job):
                    sim.nodes[name].finishes(job.id)
            case "stop" | "restart" as what if job is not None and not job.state.has_ended:
                sim.tell(job, what)
            case "resume" if job is not None and job.state.has_ended:
                sim.tell(job, "resume")
            case "lose" if node.heard:
                chance.choice([node.dies, node.cut])(noticed=chance.random() < 0.5)
            case "leaves" if node.heard:
                node.more = {} if node.more else {"leaving_in_s": 60.0}
            case "back" if not node.heard:
                node.comes_back(rebooted=not node.on)
            case _:
                pass
        sim.passes(chance.choice([0.5, 1.0, 2.0, 5.0]))
    _come_to_their_end(sim, made)


def _come_to_their_end(sim: SimulatedCluster, made: list[JobRecord]) -> None:
    """All nodes are well again, and what runs ends: so each job has its turn."""
    for node in sim.nodes.values():
        node.more = {}
        if not node.heard:
            node.comes_back(rebooted=not node.on)
    for _ in range(5 * len(made) + 5):
        sim.passes(8.0)
        if all(job.state.has_ended for job in made):
            return
        for job in made:
            for name in sim.on(job):
                sim.nodes[name].finishes(job.id)
    left = [f"{job.id} is {job.state.state}: {job.state.reason}" for job in made if not job.state.has_ended]
    if left:
        raise BrokenInvariantError(f"not every job has its turn: {'; '.join(left)}")
