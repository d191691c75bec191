"""A handle on a job that was submitted to Slurm, whose run exists only once Slurm has started it."""

import math
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from zrun.client.job import POLL_S, Job, LogLine, Status, WaitTimeoutError
from zrun.client.lookup import Target
from zrun.client.slurm_commands import ENDED, FORGOTTEN, describe, run
from zrun.client.stored import read_spec
from zrun.core.errors import UnreachableError, ZrunError
from zrun.core.run_dir import RunFolder
from zrun.core.states import JobState

_QUERY_S: Final = (2.0, 60.0)
"""The shortest and longest interval between queries, each of which loads slurmctld."""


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
        own = super().status() if self._find_run() else None
        if own is not None and (own.live or not in_queue or own.state is JobState.SUCCEEDED):
            return own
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
        done = run("scancel", self.slurm_id)
        if done.returncode and FORGOTTEN not in done.stderr:
            raise UnreachableError(f"scancel failed: {done.stderr.strip()}")
        return FORGOTTEN not in done.stderr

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
                self._bind(Target(folder.job, read_spec(folder)["name"], folder))
        return self.run_dir is not None

    def _query_slurm(self) -> str:
        """Return the job's state in the queue, or nothing once it has left. Without an answer, the last one holds."""
        now = time.monotonic()
        interval_s = min(max(_QUERY_S[0], (now - self._submitted_at) / 20), _QUERY_S[1])
        if self._slurm_state and now >= self._queried_at + interval_s:
            self._queried_at = now
            state = describe(self.slurm_id).get("JobState", self._slurm_state)
            self._slurm_state = "" if state in ENDED else state
        return self._slurm_state
