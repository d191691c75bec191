"""Tracks all of a job's processes on this node, kills them and cleans up after them. Standard library only.

A shim may die before it has cleaned up. So it writes an *inventory* into its lock file, from which its successor can
find the processes. *Leftovers* are the shared memory and socket folders that dead processes have leaked.
"""

import contextlib
import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from zrun.agent.host import cgroup
from zrun.agent.host.cgroup import JobCgroup
from zrun.agent.shim.child_watch import ChildWatch, kill
from zrun.agent.shim.cleanup import Leftovers
from zrun.agent.shim.killing import kill_until_gone
from zrun.agent.shim.lock import ShimLock
from zrun.agent.shim.messages import CleanupResult
from zrun.agent.shim.process_finder import ProcessFinder
from zrun.agent.shim.strays import Strays, is_helper
from zrun.core.diagnosis.error_codes import UNKILLABLE_MARKER
from zrun.core.host import procfs
from zrun.core.host.procfs import Proc, read_proc
from zrun.core.ids import STORE_PROCESS_NAME
from zrun.core.ipc.shm_registry import read_segments

_STRAYS_POLL_S: Final = 0.05
STRAYS_S: Final = 5.0
"""How long *strays*, the processes that outlive the ranks, get to end by themselves."""
WITH_CGROUP: Final = "cgroup"
WITHOUT_CGROUP: Final = "session and mark"
"""Without a cgroup, the job's processes are recognized by their ancestry and by the variable ZRUN_MARK."""


class ProcessTree:
    """A job's processes and resources, including those of previous shims.

    `scan` periodically notes what the processes use, and keeps the inventory in the lock file (lock.py) current.
    `kill_all` kills until no process is found, apart from exempt ones such as standbys, and then removes what they have
    left. `waiting` is called during slow work, so that the shim can send its keepalives. `boot` is the id of this start
    of the agent, and `holder` is the process that holds the lock.

    The shim first calls `kill_all` for what its predecessor has left, and then `begin`. It calls `kill_all` again at
    the end of each attempt, and `close` before it exits.
    """

    def __init__(
        self, job: str, boot: str, shm: Path, lock: ShimLock, holder: Proc, waiting: Callable[[], None]
    ) -> None:
        self._keep_alive = waiting
        self._job = job
        self._boot = boot
        self._shm = shm
        self._lock = lock

        inventory = self._inventory = lock.read()
        inventory.machine = procfs.this_machine()
        inventory.holder = (holder.pid, holder.started)
        inventory.since = inventory.since or time.time()
        inventory.boots = [*dict.fromkeys([*inventory.boots, boot])]

        self._cgroup: JobCgroup | None = None
        self._finder = ProcessFinder(job, inventory)
        self._leftovers = Leftovers(shm, inventory.since, self._finder.start_times, waiting)
        self._stored_inventory = ""
        self._write()
        self.stuck: set[Proc] = set()
        """Processes that survived the last kill."""
        self.spared_strays: Strays | None = None
        """Set while kills leave the strays alone."""

    def begin(self, *, grouped: bool) -> str:
        """Start tracking, after the inherited processes are gone. Return the name of the tracking method.

        With `grouped`, the job gets its own cgroup if the system allows that.
        """
        # Remove the cgroups of previous shims, and keep track of those that cannot be removed.
        earlier = [group for group in self._finder.cgroups if not group.remove()]
        self._cgroup = cgroup.make(f"zrun-{self._job}-{self._boot}") if grouped else None
        self._finder.cgroups = [self._cgroup, *earlier] if self._cgroup is not None else earlier
        self._inventory.since = time.time()
        self._inventory.cgroups = [str(group.folder) for group in self._finder.cgroups]
        self._leftovers.reset_baseline(self._inventory.since)
        self._write()
        return WITH_CGROUP if self._cgroup is not None else WITHOUT_CGROUP

    def close(self) -> None:
        """Remove the job's cgroups, and leave those that remain in the inventory for a successor."""
        if self.spared_strays is None:
            self._inventory.cgroups = [str(group.folder) for group in self._finder.cgroups if not group.remove()]
        else:
            for group in self._finder.cgroups:
                group.dissolve()
            # The strays are no longer the job's, so the shim of a later resume must not find them.
            self._inventory.cgroups = []
            self._inventory.boots = []
            self._inventory.unmarked = []
        self._write()

    def enter(self) -> None:
        """Join the job's cgroup. Called in a new child before exec."""
        if self._cgroup is not None:
            with contextlib.suppress(OSError):  # the finder has other ways to find it
                self._cgroup.enter()

    def exempt_from_kill(self, pid: int) -> None:
        """Let a process outlive attempts until `take` adds it to one."""
        self._finder.spared.add(pid)

    def forget(self, pid: int) -> None:
        """End a process's exemption, so that it is killed with the others."""
        self._finder.spared.discard(pid)

    def take(self, pid: int) -> None:
        """Make an exempt process, a standby, part of the attempt."""
        self._finder.spared.discard(pid)
        if self._cgroup is not None:
            with contextlib.suppress(OSError):  # the finder has other ways to find it
                self._cgroup.take(pid)

    def uses_temp(self, folder: str) -> None:
        """Also look for leftovers in this temporary folder."""
        self._leftovers.add_temp_dir(Path(folder))

    def record_reaped(self, pid: int) -> None:
        """Note the start time of an orphan that the shim is reaping. It may have lived too briefly for any scan."""
        if (stat := procfs.read_stat(pid)) is not None:
            self._finder.start_times[pid] = stat.started

    def scan(self) -> None:
        """Record the current processes and resources while their owners can be determined. Called periodically."""
        self._scan(closely=False)
        self._write()

    def _scan(self, *, closely: bool) -> str:
        """Note what the job's processes use. With `closely`, search the whole machine for them, as before a kill.

        Return an error as a message, and otherwise "". It must neither fail the job nor prevent a kill.
        """
        try:
            procs = self._finder.find_all() if closely else self._finder.find_cheaply()
            for folder in self._own_folders(self._boot):
                self._leftovers.register(read_segments(folder))
            self._leftovers.scan(procs, closely=closely)
        except Exception as error:
            return f"cannot list the job's leftover resources ({type(error).__name__}: {error})"
        return ""

    def _own_folders(self, boot: str) -> list[Path]:
        """Return zrun's folders in /dev/shm, one per attempt, in which the ranks list the resources they create."""
        return list(self._shm.glob(f"zrun-{self._job}-*-{boot[:4]}"))

    def kill_all(self, watch: ChildWatch, meanwhile: Callable[[], None]) -> CleanupResult:
        """Kill all processes, wait for them to exit and remove their leftovers. The wait calls `meanwhile`."""
        scan_error = self._scan(closely=True)
        self.stuck = kill_until_gone(self._finder, watch, self.stuck, meanwhile, self.spared_strays)
        stuck = [
            f"{procfs.describe(proc)} {UNKILLABLE_MARKER}" for proc in sorted(self.stuck, key=lambda proc: proc.pid)
        ]
        removed, left = self._sweep()
        return CleanupResult(left=[*stuck, *left, *([scan_error] if scan_error else [])], removed=removed)

    def _sweep(self) -> tuple[list[str], list[str]]:
        """Return (removed, remaining). zrun's own directories come first, because they list the other resources."""
        left: list[str] = []
        for boot in self._inventory.boots:
            for folder in self._own_folders(boot):
                self._leftovers.register(read_segments(folder))
                shutil.rmtree(folder, ignore_errors=True)
                if folder.exists():
                    left.append(f"{folder} cannot be removed")
        removed, remaining = self._leftovers.sweep(has_strays=self.spared_strays is not None)
        return removed, left + remaining

    def spare_strays(self, watch: ChildWatch) -> None:
        """Have kills leave the strays alone, unless there are only helpers, which nobody needs any more."""
        strays = self.spared_strays or Strays()
        exempt_children = self._finder.spared.intersection(procfs.children(os.getpid()))
        strays.exclude([*watch.all_pids(), *exempt_children])
        self.spared_strays = strays if strays.has_work_among(self._finder.find_all()) else None

    def outwait_strays(self, watch: ChildWatch) -> list[str]:
        """Wait up to STRAYS_S for the strays, since libraries' helpers end by themselves. Describe the rest."""
        until = time.monotonic() + STRAYS_S
        while True:
            # The processes that `watch` follows, their descendants and the rendezvous store are not strays.
            watched_pids = {pid for watched in watch.pids for pid in (watched, *procfs.descendants(watched))}
            others = [proc for proc in self._finder.find_cheaply() if proc.pid not in watched_pids]
            strays = [proc for proc in others if read_proc(proc.pid, "comm").strip() != STORE_PROCESS_NAME.encode()]
            if not strays or time.monotonic() >= until:
                # The script cannot wait for a helper. A fork server that has imported torch takes seconds to exit.
                of_script = (proc for proc in strays if not is_helper(proc))
                return [procfs.describe(proc) for proc in sorted(of_script, key=lambda proc: proc.pid)]
            time.sleep(_STRAYS_POLL_S)
            self._keep_alive()

    def retry_killing_stuck(self) -> bool:
        """Return whether any of the stuck processes has exited at last."""
        before = len(self.stuck)
        kill(self.stuck)
        self.stuck = {proc for proc in self.stuck if procfs.is_alive(proc)}
        return len(self.stuck) < before

    def _write(self) -> None:
        """Store the inventory in the lock file, if it has changed."""
        if (text := repr(self._inventory)) != self._stored_inventory:
            self._stored_inventory = text
            self._lock.write(self._inventory)
