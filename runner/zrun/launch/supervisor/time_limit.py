"""Has a job save shortly before its Slurm allocation ends.

At the time limit, Slurm leaves only `KillWait` (30 s by default) between SIGTERM and SIGKILL, which is too short for a
large save. The job is therefore asked to save earlier, but not to stop: it may yet finish, its limit may be extended,
and its batch script expects to see the limit as it would under torchrun. The save at SIGTERM is still tried.
"""

import math
import os
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from zrun.client.lookup import Target
from zrun.client.stored import read_spec
from zrun.core.errors import ZrunError
from zrun.core.run_dir import OWN_SAVE_REQUEST, RunFolder
from zrun.core.strings.formatting import format_duration
from zrun.core.task_files import task_number_file
from zrun.decisions.views.decoding import decode_status
from zrun.decisions.views.schema import JobStatus
from zrun.launch.supervisor import slurm_job

SLACK_S: Final = 10.0
"""The time for the request to reach the ranks, and for them to agree on a step."""
POLL_S: Final = (2.0, 300.0)
"""The shortest and longest interval between looks, each of which loads slurmctld."""


def seconds_until_save(status: JobStatus, left_s: float, grace_s: float, asked_left_s: float) -> float:
    """Return how long to wait before asking for a save, or infinity if none is called for now.

    `left_s` is the time until the allocation ends. `asked_left_s` is how long before that end this attempt was last
    asked to save, or infinity if it never was. `grace_s` is the time to allow for a save until one has been measured.
    """
    if status["state"] != "RUNNING" or not _can_save(status):
        return math.inf

    attempt = status["attempts"][-1]
    trained_s = status["now_s"] - (attempt["started_at_s"] or 0.0)
    steps = status["step"] - (attempt["first_step"] or 0)
    step_s = trained_s / max(1, steps)  # with evaluations and the script's own saves
    save_s = max((checkpoint["seconds"] or 0.0 for checkpoint in status["checkpoints"]), default=0.0)

    # The save is normally requested `lead_s` before the end. It gets twice its measured time, because another may be
    # in progress. With steps of 5 s and a save of 60 s, the lead is 2 * 5 + 2 * 60 + 10 = 140 s.
    lead_s = 2 * step_s + (2 * save_s + SLACK_S if save_s else grace_s)
    finishes_in_time = status["total_steps"] and (status["total_steps"] - status["step"]) * step_s + save_s <= left_s
    if finishes_in_time:
        return math.inf
    # An earlier request near the lead is enough. One that was far too early is repeated, as when the save has proved
    # much quicker than `grace_s`.
    if asked_left_s <= 1.5 * lead_s:
        return math.inf

    until_lead_s = left_s - lead_s
    # In a short allocation, the lead may begin before there is much to save. So also wait until the attempt has trained
    # for as long as it has left: with 20 s trained and 120 s left, that is in 50 s.
    until_halfway_s = (left_s - trained_s) / 2
    # That wait must leave time for one step and one save, which in the example cuts it to 120 - 5 - 60 - 10 = 45 s.
    until_last_chance_s = left_s - step_s - save_s - SLACK_S
    return max(until_lead_s, min(until_halfway_s, until_last_chance_s))


def _can_save(status: JobStatus) -> bool:
    return any(rank["can_save"] for node in status["nodes"] for rank in node["ranks"])


class TimeLimitWatch:
    """The supervisor calls `look` at `due`. Each look reads the limit again, since `scontrol update` can move it."""

    def __init__(self, folder: RunFolder, log: Callable[[str], None]) -> None:
        self._folder = folder
        self._log = log
        self._spec = read_spec(folder)
        # Only a Slurm job has a time limit, and a job that zrun only observes is not asked to save for it.
        self.due = time.monotonic() + SLACK_S if slurm_job.from_env() and not self._spec["observe"] else math.inf
        self._end = time.monotonic() + slurm_job.seconds_to_initial_limit()
        """The monotonic time at which the allocation ends. It is infinite if that is unknown, or without a limit."""
        self._asked_at: dict[int, float] = {}
        """The monotonic time at which each attempt was last asked to save."""

    def look(self) -> None:
        """Ask for a save if it is time. If Slurm does not answer, the last known end holds."""
        if self._is_task_without_saves():
            self.due = time.monotonic() + SLACK_S
            return
        left_s = slurm_job.seconds_left()
        now = time.monotonic()
        wait_s = math.inf
        if left_s is not None:
            self._end = now + left_s
        if self._end < math.inf:
            with suppress(ZrunError):  # the coordinator is starting, or the job has ended
                wait_s = self._save_if_due(now)

        shortest_s, longest_s = POLL_S
        if left_s is None and self._end == math.inf:
            # Slurm has not told the end yet, and it may be near.
            longest_s /= 5
        # Look more often as the end comes nearer. `abs` is needed because OverTimeLimit lets a job run past its end.
        self.due = now + max(shortest_s, min(wait_s, abs(self._end - now) / 10, longest_s))

    def _is_task_without_saves(self) -> bool:
        """Whether this is the own job of one of srun's many tasks, and has no use for the answer so far."""
        if not os.path.lexists(task_number_file(self._folder)):
            return False
        job = self._folder.job
        with suppress(ZrunError), Target(job, "", self._folder).client(timeout_s=slurm_job.URGENT_S) as client:
            return not _can_save(decode_status(client.status(job)))
        return True

    def _save_if_due(self, now: float) -> float:
        """Return the time until a save is due, or infinity after asking for it."""
        job = self._folder.job
        left_s = self._end - now
        with Target(job, "", self._folder).client(timeout_s=slurm_job.URGENT_S) as client:
            status = decode_status(client.status(job))
            asked_left_s = self._end - self._asked_at.get(status["attempt"], -math.inf)
            wait_s = seconds_until_save(status, left_s, self._spec["preempt"]["grace_s"], asked_left_s)
            if wait_s >= POLL_S[0]:  # a later look is still in time
                return wait_s

            when = f"{format_duration(max(0.0, left_s))} before Slurm's time limit"
            # This file marks the save as zrun's own. Without it, the checkpoint is kept like one of `zrun save`.
            with suppress(OSError):
                (self._folder.root / OWN_SAVE_REQUEST).touch(0o600)
            client.send_command(job, "save", by=f"zrun, {when}")
        self._asked_at[status["attempt"]] = now
        self._log(f"asked the job to save, {when}")
        return math.inf
