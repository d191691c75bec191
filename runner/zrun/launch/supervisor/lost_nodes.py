"""Ends a job's wait for nodes that Slurm has removed from its allocation, because Slurm never adds any."""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from zrun.client.lookup import Target
from zrun.client.slurm_commands import describe, run
from zrun.core.errors import ZrunError
from zrun.core.run_dir import RunFolder
from zrun.core.states import JobState
from zrun.decisions.views.decoding import decode_status, last_attempt
from zrun.formats import requeue_hold
from zrun.launch.supervisor import slurm_job

POLL_S: Final = 10.0


class LostNodeWatch:
    """The supervisor calls `look` at `due`. Slurm is asked only while the job is between two attempts.

    If too few nodes are left, the job is preempted, so that it can be requeued without waiting for `placement.wait`.
    A preemption limits the time for writing the snapshot, so it comes only once the nodes have done that.
    """

    def __init__(self, folder: RunFolder, job: slurm_job.SlurmJob, nodes_min: int, log: Callable[[str], None]) -> None:
        self.due = time.monotonic() + POLL_S
        self._folder = folder
        self._job = job
        self._nodes_min = nodes_min
        self._log = log

    def look(self) -> None:
        with suppress(ZrunError, OSError):  # without an answer, the job goes on waiting
            self._preempt_if_too_small()
        self.due = time.monotonic() + POLL_S

    def _preempt_if_too_small(self) -> None:
        folder = self._folder
        with Target(folder.job, "", folder).client(timeout_s=slurm_job.URGENT_S) as client:
            status = decode_status(client.status(folder.job))
            is_between_attempts = status["state"] == JobState.RECOVERING and last_attempt(status)["outcome"] is not None
            if not is_between_attempts:
                return
            nodes = self._remaining_nodes()
            if not nodes or len(nodes) >= self._nodes_min:  # the nodes are unknown, or enough are left
                return
            # A node holds back the requeue while its snapshot is not on disk yet.
            if any(requeue_hold.is_held(folder, node) for node in nodes):
                return

            reason = f"Slurm has left the job {len(nodes)} of {self._nodes_min} nodes"
            client.send_command(folder.job, "preempt", by=f"zrun, because {reason}")
        self._log(f"preempted the job: {reason}")

    def _remaining_nodes(self) -> list[str]:
        """Return [] unless Slurm says that the job is running."""
        facts = describe(self._job.id, timeout_s=slurm_job.URGENT_S)
        if facts.get("JobState") != "RUNNING" or not facts.get("NodeList"):
            return []
        return run("scontrol", "show", "hostnames", facts["NodeList"], timeout_s=slurm_job.URGENT_S).stdout.split()
