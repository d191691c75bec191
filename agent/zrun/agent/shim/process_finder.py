"""Finds a job's processes on this node.

A process belongs to the job if it descends from the shim, is in the job's cgroup, has the job's ZRUN_MARK variable, or
is listed in the inventory. A daemon can escape some of these criteria, but not all. Standard library only.

ZRUN_MARK has the form JOB/ATTEMPT/BOOT, where BOOT identifies one start of an agent.
"""

import os
from pathlib import Path
from typing import Final

from zrun.agent.host.cgroup import JobCgroup
from zrun.agent.shim.lock import Inventory
from zrun.core.host import procfs
from zrun.core.host.procfs import Proc

MARK: Final = b"ZRUN_MARK"
MAX_TRACKED_PIDS: Final = 20_000


class ProcessFinder:
    """Searches for the processes, and remembers when each has started.

    The `inventory` passes from each shim to its successor. It has the boot ids and cgroups that were used, and the
    processes without ZRUN_MARK.
    """

    def __init__(self, job: str, inventory: Inventory) -> None:
        self._job = job
        self._inventory = inventory
        self.cgroups = [JobCgroup(Path(folder)) for folder in inventory.cgroups]
        """The job's cgroup, and those that previous shims have left."""
        self.spared = {os.getpid(), *procfs.ancestors(os.getpid())}
        """The pids that no search returns, so that the shim kills neither itself nor what has started it."""
        self._marked: set[Proc] = set()
        """The processes that are known to have ZRUN_MARK, whose environment need not be read again."""
        self.start_times: dict[int, int] = {}
        """Maps each pid to the start time of the latest process that had it. Its files may outlive it."""

    def find_all(self) -> set[Proc]:
        """Find live processes by every criterion. This scans the whole machine."""
        # Each pair is a prefix and a suffix of ZRUN_MARK, so that any attempt matches.
        marks = [(f"{self._job}/".encode(), f"/{boot}".encode()) for boot in self._inventory.boots]
        procs = self._members() | set(procfs.find_by_environment(MARK, marks))
        return self._track(procs | set(filter(procfs.is_alive, self._inventory.unmarked_processes)))

    def find_cheaply(self) -> set[Proc]:
        """Find processes cheaply, by ancestry and cgroup, and record unmarked ones for a successor."""
        procs = self._track(self._members())
        mark = f"{self._job}/".encode()
        unmarked = {
            proc for proc in procs - self._marked if not procfs.environ(proc.pid).get(MARK, b"").startswith(mark)
        }
        self._marked = procs - unmarked
        self._inventory.unmarked = sorted((proc.pid, proc.started) for proc in unmarked)
        return procs

    def _members(self) -> set[Proc]:
        """Return the live descendants of the shim and members of the job's cgroups."""
        pids = {*procfs.descendants(os.getpid()), *(pid for group in self.cgroups for pid in group.pids())}
        return {stat.proc for stat in map(procfs.read_stat, pids) if stat is not None and stat.alive}

    def _track(self, procs: set[Proc]) -> set[Proc]:
        """Remember the processes' start times, and return those that are not `spared`."""
        for proc in procs:
            # Move the pid to the end, so that the pids that were seen longest ago are dropped first.
            self.start_times.pop(proc.pid, None)
            self.start_times[proc.pid] = proc.started
        while len(self.start_times) > MAX_TRACKED_PIDS:
            del self.start_times[next(iter(self.start_times))]
        return {proc for proc in procs if proc.pid not in self.spared}
