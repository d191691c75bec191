"""A handle on one job, for Python programs and the commands.

Most methods talk to the job's coordinator, which `Target` (lookup.py) locates. A job in Slurm's queue has none.
If the status comes from Slurm and not from a coordinator, its raw form has the key `slurm_job`.
"""

import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Literal, Self

from zrun.client import slurm_queue, slurm_record
from zrun.client.lookup import Target, find, is_supervised
from zrun.core.errors import CheckpointError, Exit, UnreachableError, UsageError, ZrunError
from zrun.core.states import FINAL, JobState, exit_code_of
from zrun.decisions.views.decoding import StatusView, decode_status

POLL_S: Final = 0.25
_GONE_AFTER_S: Final = 3.0
"""A wait fails after this long if nothing has been running the job since the wait began."""
_REPLACED_WITHIN_S: Final = 15.0
"""The longer limit for a job that was live during the wait, whose agent may be about to start a new supervisor."""


@dataclass(frozen=True, slots=True)
class Status:
    """A job at one moment. Unless it is `live`, at a coordinator or in Slurm, this is the last recorded state."""

    state: JobState
    reason: str
    attempt: int
    step: int
    live: bool
    raw: dict[str, Any] = field(repr=False)
    """Everything that `zrun status --json` prints."""

    @property
    def finished(self) -> bool:
        return self.state in FINAL

    @property
    def exit_code(self) -> int | None:
        """The exit code of `zrun wait`, or None if the job has not finished."""
        return int(final_code(decode_status(self.raw))) if self.finished else None


@dataclass(frozen=True, slots=True)
class LogLine:
    """One line of a rank's output. `raw` has the keys of `zrun logs --json`."""

    text: str
    rank: int
    attempt: int
    step: int | None
    raw: dict[str, Any] = field(repr=False)


class WaitTimeoutError(ZrunError, TimeoutError):
    """A wait has ended, which does not affect the job. `status` is None if the coordinator was unreachable."""

    exit_code = Exit.NOT_FINISHED
    status: Status | None = None


class Job:
    """Get one from `submit` or `Job.find`. It holds no connection, and its methods raise ZrunError."""

    def __init__(self, target: Target) -> None:
        self._bind(target)

    def _bind(self, target: Target) -> None:
        self._target = target
        self.id: str = target.job
        self.name: str = target.name
        self.run_dir: Path | None = target.folder.root if target.folder else None

    @property
    def slurm_id(self) -> str | None:
        """The batch job that has the run, or had it last."""
        record = slurm_record.read(self._target.folder)
        return record["job"] if record else None

    def __repr__(self) -> str:
        return f"<Job {self.id}>"

    @classmethod
    def find(cls, job: str | None = None, *, coordinator: str | None = None) -> Self:
        """Find a job by id, unique id prefix, name (its newest run) or path. The default is the newest job."""
        return cls(find(job, coordinator))

    def status(self) -> Status:
        raw = self._target.status_json()
        # A Slurm job may give up its new run and continue an earlier run of the same training. Follow it there.
        if self._target.folder is not None and (successor := slurm_queue.find_successor(self._target.folder)):
            self._bind(Target(successor.job, self.name, successor))
            raw = self._target.status_json()
        view = decode_status(raw)
        state = JobState(view["state"] or JobState.PENDING)
        return Status(state, view["reason"], view["attempt"], view["step"], view["live"], raw)

    def wait(self, timeout: float | None = None) -> Status:
        """Return the final status, whether or not the job succeeded. Raises WaitTimeoutError after `timeout` s."""
        return next(status for status in self._poll(timeout, "finished") if status.finished)

    def stop(self, *, now: bool = False) -> bool:
        """Request a stop, after a save unless `now` is set. Returns at once: False if the job had already finished."""
        self._target.check_chosen()
        status = self.status()
        if status.finished:
            return False

        folder = self._target.folder
        if folder is not None and "slurm_job" in status.raw:
            slurm_queue.stop(folder)
            return True

        with self._target.live_client() as client:
            client.send_command(self.id, "stop", {"now": now})
        if folder is not None:
            with suppress(OSError):  # a full disk must not fail a stop that the coordinator has accepted
                # The job may already be saving for Slurm's time limit, after which it would be requeued.
                slurm_queue.prevent_requeue(folder)
        return True

    def save(self, timeout: float | None = None) -> int:
        """Request a checkpoint, wait until a new one is committed, and return its step. Training continues."""
        from zrun.decisions.views.command_forecast import forecast_save
        from zrun.decisions.views.save_outcome import find_outcome, take_mark

        self._target.check_chosen()
        before = self.status()
        if before.finished or not before.live:
            raise UsageError(f"{self.id} is not live ({before.state})", self._target.resume_hint())
        if "slurm_job" in before.raw:
            raise UsageError(f"{self.id} has no ranks to ask for a save", self._target.resume_hint())
        view = decode_status(before.raw)
        if (forecast := forecast_save(view))["refused"]:
            raise UsageError(forecast["text"], forecast["then"])

        mark = take_mark(view)
        with self._target.client() as client:
            client.send_command(self.id, "save")
        outcomes = (
            find_outcome(mark, decode_status(status.raw), is_queued=_is_queued(status))
            for status in self._poll(timeout, "saved")
        )
        outcome = next(outcome for outcome in outcomes if outcome["state"] != "waiting")
        if outcome["step"] is None:
            raise CheckpointError(outcome["text"], f"see `zrun status {self.id}`" if outcome["state"] == "lost" else "")
        return outcome["step"]

    def logs(
        self,
        *,
        follow: bool = False,
        ranks: Iterable[int] | None = None,
        attempt: int | Literal["all"] | None = None,
        tail: int = 0,
    ) -> Iterator[LogLine]:
        """Yield the output of the latest attempt, or its last `tail` lines. `follow` continues until the job ends."""
        from zrun.client.logs import read_logs
        from zrun.formats.logs.merge import Filter

        wanted = Filter(None if ranks is None else frozenset(ranks))
        for line in read_logs(self._target, wanted, None if attempt is None else str(attempt), tail, follow=follow):
            yield LogLine(line.get("msg", ""), line.get("rank", -1), line.get("attempt", 0), line.get("step"), line)

    def _poll(self, timeout: float | None, goal: str) -> Iterator[Status]:
        """Yield the status repeatedly, across restarts of the coordinator.

        It raises ZrunError once nothing runs the job any more. `goal` is the word for the timeout's message, as in "has
        not saved".
        """
        target = self._target
        began = time.monotonic()
        give_up_at = began + _GONE_AFTER_S
        while True:
            now = time.monotonic()
            try:
                status = self.status()
            except UnreachableError:
                status = None
            if status is not None:
                yield status

            # A silent coordinator may come back if it is a standalone one, or if its supervisor is alive.
            if (status and status.live) or target.coordinator or (target.folder and is_supervised(target.folder)):
                give_up_at = now + _REPLACED_WITHIN_S
            elif now > give_up_at:
                cause = target.crash_loop() or "its coordinator is not running"
                raise ZrunError(f"{self.id} was interrupted: {cause}", target.resume_hint())

            if timeout is not None and now - began >= timeout:
                error = WaitTimeoutError(f"{self.id} has not {goal} ({status.state if status else 'not reachable'})")
                error.status = status
                raise error
            time.sleep(POLL_S)


def _is_queued(status: Status) -> bool:
    """Whether the job waits for Slurm, as opposed to running where it cannot be reached."""
    # `condition` is set when the state is only the last known one, because no coordinator answers.
    return "slurm_job" in status.raw and not status.raw["condition"]


def final_code(verdict: StatusView) -> int:
    """Return a finished job's recorded exit code, or derive one from its state."""
    if verdict["exit_code"] >= 0:
        return verdict["exit_code"]
    return exit_code_of(JobState(verdict["state"]), timed_out=verdict["timed_out"])
