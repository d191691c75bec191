"""Test harness: a real coordinator that serves the dashboard, with simulated nodes.

An acted node speaks the agents' protocol and does as it is ordered: it starts ranks that make steps, tells of a fault when a
test says so, and goes on with the next attempt. What the page shows is thus decided by the real machine.
"""

import json
import math
import sys
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from msgspec import structs
from tests.coordinator.conftest import FakeAgent, Served, eventually
from websockets.exceptions import WebSocketException

from zrun.core.batches.batch_id import BatchId
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.core.ipc.time_account import Account, Part, pack_accounts
from zrun.formats.metrics.points import Point, Summary
from zrun.spec.job import Backoff, JobSpec, Restart, Watchdog, spec_to_dict
from zrun.wire.findings import Finding
from zrun.wire.frames import encode
from zrun.wire.metrics import BadLoss, ChartData, LastLoss
from zrun.wire.order import JobOrder, Order, Stacks
from zrun.wire.report import CheckpointInfo, Doing, GpuReading, JobReport, Lines, MemoryCopy, NodeReport, Vitals
from zrun.wire.risks import ResumeRisk
from zrun.wire.usage import NodeUsage

EVERY_S = 0.25
TOTAL = 100_000
SAVE_STEPS = 100
TRACEBACK = """Traceback (most recent call last):
  File "/srv/gpt2/train.py", line 61, in <module>
    for batch in run.steps(total=2000):
  File "/srv/gpt2/data.py", line 10, in __getitem__
    return self.tokens[index]
IndexError: index 50257 is out of bounds for dimension 0 with size 50257
"""


class Coordinator(Served):
    """As `zrun coordinator` runs it, the page among its routes."""

    def command(self, port: int) -> list[str]:
        where = "--dir" if self.kind == "dir" else "--embedded"
        return [sys.executable, "-m", "zrun.cli.main", "coordinator", where, str(self.home), "--port", str(port)]


class ActedNode(FakeAgent):
    """`ranks` of one node; `first` is the lowest. Everything public may be set by a test at any time."""

    def __init__(
        self,
        served: Served,
        node: str,
        first: int,
        ranks: int,
        *,
        step_s: float = 0.05,
        every_s: float = EVERY_S,
        total: int = TOTAL,
    ) -> None:
        super().__init__(served, node, f"boot-{node}")
        self.first, self.ranks, self.step_s, self.every_s, self.total = first, ranks, step_s, every_s, total
        self.acts: dict[str, Act] = {}
        self.gpus: tuple[GpuReading, ...] = ()
        self.closing = threading.Event()
        self.has_voice = threading.Event()
        """While it is cleared, the node neither reports nor obeys."""
        self.has_voice.set()
        self._thread = threading.Thread(target=self._play, name=node, daemon=True)

    def start(self) -> "ActedNode":
        self._thread.start()
        return self

    def stop(self) -> None:
        self.closing.set()
        self._thread.join(10)
        self.close()

    def _play(self) -> None:
        while not self.closing.is_set():
            try:
                if self.socket is None:
                    self.connect()
                if self.has_voice.wait(EVERY_S):
                    self._turn()
            except (OSError, WebSocketException):
                self.socket = None
                self.closing.wait(EVERY_S)

    def _turn(self) -> None:
        until = time.monotonic() + self.every_s
        while (left := until - time.monotonic()) > 0:
            message = self.read(left)
            if isinstance(message, Order):
                self._obey(message.jobs)
                break
            if isinstance(message, Stacks):
                self._dump(Path(message.into))
        jobs = {
            job: structs.replace(act.report(self), resume_risks=act.risks, bad_losses=act.bad_losses, usage=act.usage)
            for job, act in self.acts.items()
        }
        self.serial += 1
        vitals = Vitals(
            cores=64,
            memory_bytes=512 << 30,
            memory_free_bytes=(300 - 3 * self.first % 90) << 30,
            gpus=self.ranks if self.ranks < 9 else 8,
            load1=9.5,
            host=f"{self.node}.cluster",
            gpu_readings=self.gpus,
        )
        assert self.socket
        if charts := [data for job, act in self.acts.items() if (data := act.take_chart_data(job, self))]:
            self.socket.send(encode(Lines([], 0, charts)))
        self.socket.send(encode(NodeReport(self.node, self.boot, self.serial, self.obeyed, jobs, vitals, time.time())))

    def _obey(self, orders: dict[str, JobOrder]) -> None:
        for job, order in orders.items():
            if order.release:
                self.acts.pop(job, None)
            else:
                self.acts.setdefault(job, Act(Path(self.configs[job].run_dir))).obey(order, self)

    def _dump(self, into: Path) -> None:
        into.mkdir(parents=True, exist_ok=True)
        for rank in range(self.first, self.first + self.ranks):
            where = (
                'data.py", line 10 in __getitem__'
                if rank == 1
                else 'torch/distributed/c10d.py", line 2868 in all_reduce'
            )
            (into / f"rank-{rank}.txt").write_text(
                'Thread 0x000000ff "storage" (most recent call first):\n  File "/zrun/storage.py", line 93 in _run\n\n'
                f'Thread 0x{rank:08x} "MainThread" (most recent call first):\n  File "/srv/gpt2/{where}\n'
                '  File "/srv/gpt2/train.py", line 61 in <module>\n'
            )


def metrics_at(step: int) -> dict[str, float]:
    return {"loss": 2 + 3 * math.exp(-step / 160) + 0.07 * math.sin(step * 1.7), "tokens_s": 81234.5 + step % 700}


class Act:
    """One job on one node."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.doing = Doing.IDLE
        self.attempt = self.seen = self.resumed = self.collected = 0
        self.begun = 0.0
        self.frozen: int | None = None
        self.sends_charts = True
        self._charted = (0, 0)
        """The attempt and the step of the last chart data."""
        self.failures: list[Failure] = []
        self.risks: list[ResumeRisk] = []
        self.bad_losses: list[BadLoss] = []
        self.usage: NodeUsage | None = None
        self.findings: list[Finding] = []
        self.shares: dict[Part, float] = {}
        """Of every rank's time. Without them, the ranks report no time account."""
        self.sees = 0
        self.odd: dict[int, dict[str, Any]] = {}
        """Rank -> what is different in its row."""

    def step(self, node: ActedNode) -> int:
        passed = int((time.monotonic() - self.begun) / node.step_s) if self.begun else 0
        return self.frozen if self.frozen is not None else self.resumed + 1 + passed

    def obey(self, order: JobOrder, node: ActedNode) -> None:
        self.seen = max(self.seen, order.run.attempt if order.run else order.attempt)
        self.collected = max(self.collected, order.collect)
        if order.run is not None and order.run.attempt > self.attempt:
            self.resumed = self.step(node) - 1 if self.attempt else 0
            self.attempt, self.doing, self.failures, self.frozen = order.run.attempt, Doing.RUNNING, [], None
            self.begun, self.odd = time.monotonic(), {}
        elif order.ending is not None and self.doing is not Doing.IDLE:
            self.frozen, self.doing = self.step(node), Doing.IDLE

    def fail(self, node: ActedNode, failure: Failure) -> None:
        self.frozen, self.doing, self.failures = self.step(node), Doing.FAILED, [failure]

    def report(self, node: ActedNode) -> JobReport:
        if self.doing is Doing.IDLE:
            return JobReport(
                Doing.IDLE,
                self.attempt,
                self.seen,
                failures=[f.to_dict() for f in self.failures],
                collected=self.collected,
            )
        step = min(self.step(node), node.total)
        if step == node.total and self.doing is Doing.RUNNING:
            self.doing, self.frozen = Doing.FINISHED, step
        kept = [
            CheckpointInfo(s, f"e0-s{s:06d}-7f3a9c21", f"/c/step-{s:06d}", 1 << 29, 0.7)
            for s in range(SAVE_STEPS, step, SAVE_STEPS)
            if s > self.resumed
        ][-8:]
        return JobReport(
            self.doing,
            self.attempt,
            self.seen,
            rows=self._rows(node, step),
            accounts=self._accounts(node, step),
            findings=self.findings,
            failures=[f.to_dict() for f in self.failures],
            checkpoints=kept,
            resumed_step=self.resumed,
            resumed_tier="memory" if self.resumed else "",
            total_steps=node.total,
            metrics=metrics_at(step) if node.first == 0 else {},
            collected=self.collected,
            standbys=[300 << 20] * min(node.ranks, 8),
            memory=MemoryCopy(max(step - 1, 0), 1 << 29),
            mirrored_step=max(step - 2, 0),
        )

    def take_chart_data(self, job: str, node: ActedNode) -> ChartData | None:
        """Return the metrics of the current step, if it is new. Only rank 0 reports any."""
        step = min(self.step(node), node.total)
        if not self.sends_charts or node.first or self.doing is Doing.IDLE or self._charted == (self.attempt, step):
            return None
        self._charted = (self.attempt, step)
        metrics = metrics_at(step)
        point = Point(self.attempt, step, 0.0, {name: Summary.of(value) for name, value in metrics.items()})
        return ChartData(job, self.attempt, [point], LastLoss(step, "loss", metrics["loss"]))

    def _accounts(self, node: ActedNode, step: int) -> bytes:
        total_s = (step - self.resumed) * node.step_s
        account = Account(self.sees, step, total_s, tuple(self.shares.get(part, 0.0) * total_s for part in Part))
        return pack_accounts(dict.fromkeys(range(node.first, node.first + node.ranks), account)) if self.shares else b""

    def _rows(self, node: ActedNode, step: int) -> bytes:
        """All alike but for `odd` and failed ones: only those are packed one by one."""
        flags = RowFlag.ALIVE | RowFlag.STOPS_AT_STEP | (RowFlag.STEPPING if step > self.resumed + 1 else RowFlag(0))
        if self.doing is Doing.FINISHED:
            flags = RowFlag.FINISHED | RowFlag.STEPPING
        plain = RankRow(
            rank=0,
            pid=4100,
            step=step,
            phase=Phase.STEP if RowFlag.STEPPING in flags else Phase.FIRST_STEP,
            batch=BatchId(0, step, 0x7F3A9C21),
            progress_age_s=0.01,
            phase_age_s=0.02,
            step_s=node.step_s * (1 + 0.1 * math.sin(step)),
            collectives_entered=3 * step,
            coll_age_s=0.0,
            coll_op="none",
            cpu_cores_used=1.0,
            state="R",
            wait_share=0.2,
            flags=flags,
        )
        tail = plain.pack()[4:]
        rows = {rank: rank.to_bytes(4, "little") + tail for rank in range(node.first, node.first + node.ranks)}
        failed = {f.rank: {"flags": RowFlag.FAILED} for f in self.failures}
        for rank, more in {**self.odd, **failed}.items():
            if rank in rows:
                rows[rank] = replace(plain, rank=rank, **more).pack()
        return b"".join(rows.values())


def killed(rank: int, node: str, step: int) -> Failure:
    return Failure(
        rank,
        node,
        FailureKind.SIGNALED,
        time.time(),
        signal="SIGKILL",
        step=step,
        phase="step",
        batch=f"e0-s{step:06d}-7f3a9c21",
        last_lines=["loss 2.31"],
    )


def ended_by_zrun(rank: int, node: str, step: int) -> Failure:
    return replace(killed(rank, node, step), kind=FailureKind.ENDED_BY_US)


def raised(rank: int, node: str, step: int) -> Failure:
    return Failure(
        rank,
        node,
        FailureKind.RAISED,
        time.time(),
        exit_code=1,
        exception="IndexError",
        step=step,
        phase="step",
        message="index 50257 is out of bounds for dimension 0 with size 50257",
        where="data.py:10",
        traceback=TRACEBACK,
        batch=f"e0-s{step:06d}-7f3a9c21",
        last_lines=["loss 2.31", "loss 2.29"],
    )


def spec_of(name: str = "gpt2", nodes: int = 1, ranks: int = 8) -> JobSpec:
    """Restarts come at once, and nobody judges the pace of acted ranks."""
    at_once = Restart(backoff={"crash": Backoff(0.0, 0.0)})
    return JobSpec(
        name=name,
        run=["train.py"],
        nodes_min=nodes,
        nodes_max=nodes,
        nproc_per_node=ranks,
        restart=at_once,
        watchdog=Watchdog(enabled=False),
    )


def submit(served: Served, spec: JobSpec, folder: Path) -> str:
    body = {"spec": spec_to_dict(spec), "run_dir": str(folder)}
    return str(served.post("/api/jobs", body, 201)["job"])


def write_log(folder: Path, attempt: int, rank: int, lines: list[tuple[str, str]]) -> None:
    """(level, text) each."""
    place = folder / "logs" / f"attempt-{attempt}"
    place.mkdir(parents=True, exist_ok=True)
    with (place / f"rank-{rank}.jsonl").open("a") as file:
        for step, (level, text) in enumerate(lines, 1):
            at = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
            file.write(
                json.dumps(
                    {
                        "ts": at,
                        "job": folder.name,
                        "attempt": attempt,
                        "node": "n0",
                        "rank": rank,
                        "local_rank": rank,
                        "stream": "stderr" if level == "error" else "stdout",
                        "step": step,
                        "batch": None,
                        "level": level,
                        "msg": text,
                    }
                )
                + "\n"
            )


class Show:
    """A coordinator, the job gpt2, and an acted node for each of `sizes`, with so many ranks."""

    def __init__(self, place: Path, total: int = TOTAL, sizes: Sequence[int] = (4, 4)) -> None:
        self.total, self.sizes = total, sizes
        self.runs = place / "runs"
        for folder in (self.runs, place / "home"):
            folder.mkdir()
        self.served = Coordinator("dir", place / "home")
        self.nodes: list[ActedNode] = []
        self.job = ""

    def begin(self) -> "Show":
        self.served.start()
        self.job = submit(self.served, spec_of(nodes=len(self.sizes), ranks=self.sizes[0]), self.runs / "gpt2-7f3a91")
        self.nodes = [
            ActedNode(self.served, f"n{number}", sum(self.sizes[:number]), ranks, total=self.total).start()
            for number, ranks in enumerate(self.sizes)
        ]
        eventually(lambda: self.now()["state"] == "RUNNING", "gpt2 runs")
        return self

    def now(self, job: str = "") -> dict[str, Any]:
        told: dict[str, Any] = self.served.get(f"/api/jobs/{job or self.job}/page")["now"]
        return told

    def fault(self, make: Callable[[int, str, int], Failure], rank: int) -> None:
        """A rank of gpt2 ends badly."""
        node = next(node for node in self.nodes if node.first <= rank < node.first + node.ranks)
        act = node.acts[self.job]
        act.fail(node, make(rank, node.node, act.step(node)))

    def runs_again(self, attempt: int) -> None:
        eventually(
            lambda: (now := self.now())["state"] == "RUNNING" and now["attempt"] == attempt, f"attempt {attempt}"
        )

    def close(self) -> None:
        for node in self.nodes:
            node.stop()
        self.served.close()
