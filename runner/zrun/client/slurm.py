"""A handle on a job that was submitted to Slurm, whose run exists only once Slurm has started it."""

import math
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from zrun.client.job import POLL_S, Job, LogLine, Status, WaitTimeoutError
from zrun.client.lookup import Target, read_json
from zrun.core.errors import UnreachableError, ZrunError
from zrun.core.run_dir import RunFolder
from zrun.core.states import JobState

_QUERY_S: Final = (2.0, 60.0)
"""The shortest and longest interval between queries, each of which loads slurmctld."""
_TIMEOUT_S: Final = 60.0


class SlurmJob(Job):
    """Follows the Slurm job across requeues. Until its run exists, `id` is `slurm-NUMBER` and `run_dir` is None.

    The run's status counts while Slurm runs the job, and once Slurm has ended it. In between, the job is PENDING.
    """

    def __init__(self, slurm_id: str, runs: Path) -> None:
        super().__init__(Target(f"slurm-{slurm_id}", "", None))
        self.slurm_id = slurm_id
        self._runs = runs
        self._submitted_at, self._queried_at = time.monotonic(), -math.inf
        self._slurm_state = "PENDING"
        self._cancelled = False

    def status(self) -> Status:
        in_queue = self._query_slurm()
        run = super().status() if self._find_run() else None
        if run is not None and (run.live or not in_queue or run.state is JobState.SUCCEEDED):
            return run
        if in_queue:
            state, reason = JobState.PENDING, f"Slurm job {self.slurm_id} is {in_queue}"
        else:
            state = JobState.STOPPED if self._cancelled else JobState.FAILED
            reason = f"Slurm job {self.slurm_id} ended before its run began; see its log"
        return Status(
            state, reason, 0, 0, bool(in_queue), {"state": state, "reason": reason, "slurm_job": self.slurm_id}
        )

    def stop(self, *, now: bool = False) -> bool:
        status = self.status()
        if status.finished or "slurm_job" not in status.raw:
            return super().stop(now=now)
        self._cancelled, self._queried_at = True, -math.inf
        return _run("scancel", self.slurm_id) is not None

    def logs(self, **options: Any) -> Iterator[LogLine]:
        while options.get("follow") and "slurm_job" in (status := self.status()).raw and not status.finished:
            time.sleep(POLL_S)
        if self._find_run():
            yield from super().logs(**options)

    def _poll(self, timeout: float | None, goal: str) -> Iterator[Status]:
        began = time.monotonic()
        while True:
            yield (status := self.status())
            if not self._slurm_state and not status.live:
                raise ZrunError(f"{self.id} was interrupted, and Slurm job {self.slurm_id} has ended")
            if timeout is not None and time.monotonic() - began >= timeout:
                error = WaitTimeoutError(f"{self.id} has not {goal} ({status.state})")
                error.status = status
                raise error
            time.sleep(POLL_S)

    def _find_run(self) -> bool:
        for file in self._runs.glob("*/slurm-job-id") if self.run_dir is None else ():
            if file.read_text().split()[:1] == [self.slurm_id]:
                folder = RunFolder(file.parent)
                self._bind(Target(folder.job, str(read_json(folder.spec_json).get("name", "")), folder))
        return self.run_dir is not None

    def _query_slurm(self) -> str:
        """Return the job's state in the queue, or nothing once it has left. Without an answer, the last one holds."""
        now = time.monotonic()
        interval_s = min(max(_QUERY_S[0], (now - self._submitted_at) / 20), _QUERY_S[1])
        if self._slurm_state and now >= self._queried_at + interval_s:
            self._queried_at = now
            try:
                self._slurm_state = _run("squeue", "--noheader", "--format=%T", f"--jobs={self.slurm_id}") or ""
            except UnreachableError:
                pass
            if self._slurm_state in ("COMPLETED", "CANCELLED", "FAILED", "TIMEOUT", "NODE_FAIL", "OUT_OF_MEMORY"):
                self._slurm_state = ""
        return self._slurm_state


def _run(*command: str) -> str | None:
    """Return the command's output, or None if Slurm no longer knows the job. Raises UnreachableError."""
    import subprocess

    try:
        done = subprocess.run(command, capture_output=True, errors="replace", timeout=_TIMEOUT_S, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise UnreachableError(f"{command[0]} failed: {error}") from error
    if "Invalid job id" in done.stderr:
        return None
    if done.returncode:
        raise UnreachableError(f"{command[0]} failed: {done.stderr.strip()}")
    return done.stdout.strip()
