"""Faults at random moments on a job that runs: what a bad night does to it, from a seed.

Knows the job's processes and its checkpoint folder; judges nothing. A fault is over when the job has got further.
"""

import contextlib
import json
import os
import random
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from http.client import HTTPException
from pathlib import Path
from typing import Any, Final
from urllib.request import Request, urlopen

from tests.e2e.conftest import Job

SMALL_DISK: Final = "24m"
GOES_ON: Final = 101
LONGEST_S: Final = 300.0
"""From a fault to a new step: far more than it takes, for a machine that has much else to do."""


@contextlib.contextmanager
def small_disk(at: Path) -> Iterator[bool]:
    """A disk of its own at `at`, so that it can be filled; False where this account may not mount one."""
    at.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", f"size={SMALL_DISK}", "zrun-test", str(at)]
    there = shutil.which("mount") is not None and not subprocess.run(mount, capture_output=True, check=False).returncode
    try:
        yield there
    finally:
        if there:
            subprocess.run(["umount", "-l", str(at)], check=True)


@dataclass
class Chaos:
    """`reported`: each fault as it was done, with the seconds until a new step was there."""

    job: Job
    checkpoints: Path
    rng: random.Random
    may_fill: bool
    reported: list[tuple[str, float]] = field(default_factory=list)
    corrupted: set[Path] = field(default_factory=set)

    def run(self, for_s: float) -> int | None:
        """Inject faults for this long after the first step. Return the newest step, or None if the job has ended."""
        faults: list[Callable[[], str]] = [
            self.kill_rank,
            self.kill_rank,
            self.abort_rank,
            self.stop_rank,
            self.kill_agent,
            self.kill_shim,
            self.kill_coordinator,
            self.pause_coordinator,
            self.corrupt,
            self.kill_everything_of_the_node,
        ]
        if self.may_fill:
            faults.append(self.fill)
        best = self._step()
        until_at = time.monotonic() + for_s
        while time.monotonic() < until_at and best is not None:
            begun = time.monotonic()
            told = self.kill_rank() if self._near_crash_loop() else self.rng.choice(faults)()
            if not self._further(best):
                return None
            self.reported.append((told, time.monotonic() - begun))
            time.sleep(self.rng.uniform(0.0, 3.0))  # faults come when they like, also into a restart's last moments
            best = self._step()
        return best

    def _near_crash_loop(self) -> bool:
        """zrun gives up on a node whose agent or shim dies in five attempts in a row without progress."""
        faults = [one["class"] for one in self._status().get("incidents", []) if not one["suspicion"]]
        return len(faults) >= 3 and set(faults[-3:]) <= {"node", "membership"}

    def _status(self) -> dict[str, Any]:
        """Straight from the coordinator: a command for each look would take more than the job does. {}: it is away."""
        if not list(self.job.folder.glob("runs/*")):
            return {}  # it is being started
        run = self.job.run_dir
        try:
            if json.loads((run / "verdict.json").read_text())["exit_code"] != GOES_ON:
                return {"over": True}
            address = json.loads((run / "coordinator.json").read_text())["address"]
            token = (run / "token").read_text().strip()
            asked = Request(f"{address}/api/jobs/{run.name}", headers={"Authorization": f"Bearer {token}"})
            with urlopen(asked, timeout=5) as answer:
                found: dict[str, Any] = json.load(answer)
        except (OSError, ValueError, HTTPException):
            return {}
        return found

    def _ranks(self) -> dict[int, int]:
        """rank -> pid"""
        return {r["rank"]: r["pid"] for node in self._status().get("nodes", []) for r in node["ranks"] if r["pid"]}

    def _look(self, what: str, check: Callable[[dict[str, Any]], Any]) -> Any:
        return self.job.until(what, lambda: check(self._status()), LONGEST_S, 0.1)

    def _step(self) -> int | None:
        """The newest step, once the job trains; None once it is over."""

        def look(status: dict[str, Any]) -> tuple[int | None] | None:
            if "over" in status:
                return (None,)
            trains = status.get("state") == "RUNNING" and any(
                rank["phase"] == "step" for node in status["nodes"] for rank in node["ranks"]
            )
            return (int(status["step"] or 0),) if trains else None

        found: tuple[int | None] = self._look("a job that trains", look)
        return found[0]

    def _further(self, best: int) -> bool:
        """False if the job was over first."""

        def look(status: dict[str, Any]) -> str:
            return "over" if "over" in status else "further" if (status.get("step") or 0) > best + 2 else ""

        return bool(self._look(f"a step after {best}, after {self.reported[-3:]}", look) == "further")

    def _send(self, pid: int, number: signal.Signals) -> None:
        with contextlib.suppress(ProcessLookupError):  # it went by itself
            os.kill(pid, number)

    def _signal(self, what: str, number: signal.Signals) -> str:
        for pid in self.job.find(what)[:1]:
            self._send(pid, number)
        return f"{what} {number.name}"

    def _signal_rank(self, number: signal.Signals) -> str:
        ranks = self._ranks()
        if not ranks:
            return "no rank to signal"
        rank = self.rng.choice(sorted(ranks))
        self._send(ranks[rank], number)
        return f"rank {rank} {number.name}"

    def kill_rank(self) -> str:
        return self._signal_rank(signal.SIGKILL)

    def abort_rank(self) -> str:
        return self._signal_rank(self.rng.choice([signal.SIGABRT, signal.SIGSEGV]))

    def stop_rank(self) -> str:
        return self._signal_rank(signal.SIGSTOP)

    def kill_agent(self) -> str:
        return self._signal("agent", signal.SIGKILL)

    def kill_shim(self) -> str:
        return self._signal("keeper", signal.SIGKILL)

    def kill_coordinator(self) -> str:
        return self._signal("coordinator", signal.SIGKILL)

    def pause_coordinator(self) -> str:
        pids = self.job.find("coordinator")[:1]
        for pid in pids:
            self._send(pid, signal.SIGSTOP)
        time.sleep(self.rng.uniform(0.5, 4.0))
        for pid in pids:
            self._send(pid, signal.SIGCONT)
        return "coordinator paused"

    def kill_everything_of_the_node(self) -> str:
        for what in ("agent", "keeper"):
            self._signal(what, signal.SIGKILL)
        return "agent and keeper SIGKILL"

    def corrupt(self) -> str:
        """Flip a bit in the newest checkpoint and destroy the snapshots, so that an older checkpoint is needed."""
        intact = sorted({one.parent for one in self.checkpoints.glob("step-??????/manifest.json")} - self.corrupted)
        shards = sorted(intact[-1].glob("*.safetensors")) if len(intact) > 1 else []
        if not shards:  # zrun refuses to start if every checkpoint is damaged
            return self.kill_shim()
        self.corrupted.add(intact[-1])
        try:
            with self.rng.choice(shards).open("r+b") as file:
                file.seek(-1, os.SEEK_END)
                byte = file.read(1)
                file.seek(-1, os.SEEK_END)
                file.write(bytes([byte[0] ^ 1]))
        except FileNotFoundError:
            return "a checkpoint that was just pruned"
        return f"{shards[0].parent.name} corrupted, {self.kill_everything_of_the_node()}"

    def fill(self) -> str:
        filler = self.checkpoints / "filler"
        with filler.open("wb", buffering=0) as file, contextlib.suppress(OSError):
            while file.write(b"x" * 65536):
                pass
        time.sleep(self.rng.uniform(0.5, 3.0))
        killed = self.kill_rank() if self.rng.random() < 0.5 else "nobody killed"
        filler.unlink()
        return f"disk full, {killed}"
