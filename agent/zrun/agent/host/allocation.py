"""Estimates what is left of the memory that Slurm has granted, where no cgroup enforces that grant."""

import os
from typing import Final

from zrun.core.host.memory import Memory, private_memory, slurm_allocation
from zrun.core.host.procfs import descendants

_LIST_S: Final = 1.0
"""Listing the job's processes reads a file for each of their threads."""


class AllocationMeter:
    """Adds up the memory of the agent and its descendants, and subtracts that from the grant."""

    def __init__(self) -> None:
        self.granted_bytes = slurm_allocation()
        """0 if Slurm has set no limit."""
        self._processes: list[int] = []
        """The pids of the agent and its descendants, as of `_listed_at`."""
        self._listed_at = float("-inf")

    def read(self, file_bytes: int, nodes: int, now: float) -> Memory:
        """Return the free and the granted bytes. `file_bytes` are in the snapshots' files, and count as used too.

        Pages that forked processes share count once for each of them, as in Slurm's own accounting. Each of the host's
        `nodes` is taken to use as much as this one.
        """
        if now >= self._listed_at + _LIST_S:
            self._listed_at = now
            self._processes = [os.getpid(), *descendants(os.getpid())]
        used = file_bytes + sum(private_memory(pid) or 0 for pid in self._processes)
        return Memory(max(0, self.granted_bytes - nodes * used), self.granted_bytes)
