"""Finds, kills and cleans up after all of a job's processes on this node.

A process belongs to the job if it descends from the shim, is in the job's cgroup, has the job's ZRUN_MARK variable, or
is listed in the inventory. A daemon can escape some of these criteria, but not all. Standard library only.

ZRUN_MARK has the form JOB/ATTEMPT/BOOT. The *inventory* is what each shim writes into its lock file for a successor:
the boot ids and cgroups that were used, and the processes without that variable. *Leftovers* are the shared memory and
socket folders that dead processes have leaked.
"""

import contextlib
import os
import shutil
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from zrun.agent.host import cgroup
from zrun.agent.host.cgroup import JobCgroup
from zrun.agent.shim.child_watch import ChildWatch, kill
from zrun.agent.shim.cleanup import Leftovers
from zrun.agent.shim.lock import ShimLock, this_machine
from zrun.agent.shim.messages import CleanupResult
from zrun.core.diagnosis.error_codes import UNKILLABLE_MARKER
from zrun.core.host import procfs
from zrun.core.host.procfs import Proc, read_proc
from zrun.core.ids import STORE_PROCESS_NAME
from zrun.core.ipc.shm_registry import read_segments

MARK: Final = b"ZRUN_MARK"
MAX_TRACKED_PIDS: Final = 20_000
KILL_LIMIT_S: Final = 5.0
"""A process that survives SIGKILL for this long (state D) is reported as unkillable and retried later."""
DYING_S: Final = 60.0
"""The longer timeout for a killed process that is only waiting for CPU time."""
HURRY_S: Final = 0.2
"""After this long, killed low-priority processes get normal priority so that they can exit."""
_KILL_POLL_S: Final = 0.005
_STRAYS_POLL_S: Final = 0.05
STRAYS_S: Final = 5.0
"""How long *strays*, the processes that outlive the ranks, get to end by themselves."""
WITH_CGROUP: Final = "cgroup"
WITHOUT_CGROUP: Final = "session and mark"


def should_give_up(states: Iterable[str], waited_s: float) -> bool:
    """Whether to give up on processes that are in these states `waited_s` after SIGKILL."""
    # A process in state R is runnable, and only needs CPU time to die.
    return waited_s >= KILL_LIMIT_S and ("R" not in states or waited_s >= DYING_S)


def _state(proc: Proc) -> str:
    """Return the letter of the process's state in /proc, or X (dead) if it has gone."""
    stat = procfs.read_stat(proc.pid)
    return stat.state if stat is not None else "X"


def _raise_priority(procs: Iterable[Proc]) -> None:
    for proc in procs:
        with contextlib.suppress(OSError):  # already exited, or not permitted
            os.setpriority(os.PRIO_PROCESS, proc.pid, 0)


class ProcessTree:
    """A job's processes and resources, including those of previous shims.

    `scan` periodically notes what the processes use, and keeps the inventory in the lock file (lock.py) current.
    `kill_all` kills until no process is found, apart from spared ones such as standbys, and then removes what they have
    left. `waiting` is called during slow work, so that the shim can send its keepalives.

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
        inventory.machine = this_machine()
        inventory.holder = (holder.pid, holder.started)
        inventory.since = inventory.since or time.time()
        inventory.boots = [*dict.fromkeys([*inventory.boots, boot])]

        self._cgroup: JobCgroup | None = None
        self._groups = [JobCgroup(Path(folder)) for folder in inventory.cgroups]
        """The job's cgroup, and those that previous shims have left."""
        self._spared = {os.getpid(), *procfs.ancestors(os.getpid())}
        self._marked: set[Proc] = set()
        """The processes that are known to have ZRUN_MARK, whose environment need not be read again."""
        self._start_times: dict[int, int] = {}
        """Maps each pid to the start time of the latest process that had it. Its files may outlive it."""
        self._leftovers = Leftovers(shm, inventory.since, self._start_times, waiting)
        self._stored_inventory = ""
        self._write()
        self.stuck: set[Proc] = set()
        """Processes that survived the last kill."""

    def begin(self, *, grouped: bool) -> str:
        """Start tracking, after the inherited processes are gone. Return the name of the tracking method.

        With `grouped`, the job gets its own cgroup if the system allows that.
        """
        # Remove the cgroups of previous shims, and keep track of those that cannot be removed.
        earlier = [group for group in self._groups if not group.remove()]
        self._cgroup = cgroup.make(f"zrun-{self._job}-{self._boot}") if grouped else None
        self._groups = [self._cgroup, *earlier] if self._cgroup is not None else earlier
        self._inventory.since = time.time()
        self._inventory.cgroups = [str(group.folder) for group in self._groups]
        self._leftovers.reset_baseline(self._inventory.since)
        self._write()
        return WITH_CGROUP if self._cgroup is not None else WITHOUT_CGROUP

    def close(self) -> None:
        """Remove the job's cgroups, and leave those that remain in the inventory for a successor."""
        self._inventory.cgroups = [str(group.folder) for group in self._groups if not group.remove()]
        self._write()

    def enter(self) -> None:
        """Join the job's cgroup. Called in a new child before exec."""
        if self._cgroup is not None:
            with contextlib.suppress(OSError):  # the other criteria still find it
                self._cgroup.enter()

    def spare(self, pid: int) -> None:
        """Let a process outlive attempts until `take` adds it to one."""
        self._spared.add(pid)

    def forget(self, pid: int) -> None:
        """End a process's exemption, so that it is killed with the others."""
        self._spared.discard(pid)

    def take(self, pid: int) -> None:
        """Make a spared process, a standby, part of the attempt."""
        self._spared.discard(pid)
        if self._cgroup is not None:
            with contextlib.suppress(OSError):  # the other criteria still find it
                self._cgroup.take(pid)

    def uses_temp(self, folder: str) -> None:
        self._leftovers.add_temp_dir(Path(folder))

    def reaped(self, pid: int) -> None:
        """Note the start time of an orphan that the shim is reaping. It may have lived too briefly for any scan."""
        if (stat := procfs.read_stat(pid)) is not None:
            self._start_times[pid] = stat.started

    def scan(self) -> None:
        """Record the current processes and resources while their owners can be determined. Called periodically."""
        self._scan(closely=False)
        self._write()

    def _scan(self, *, closely: bool) -> str:
        """Note what the job's processes use. With `closely`, search the whole machine for them, as before a kill.

        Return an error as a message, and otherwise "". It must neither fail the job nor prevent a kill.
        """
        try:
            procs = self._find_all() if closely else self._find_cheaply()
            for folder in self._own_folders(self._boot):
                self._leftovers.register(read_segments(folder))
            self._leftovers.scan(procs, closely=closely)
        except Exception as error:
            return f"cannot list the job's leftover resources ({type(error).__name__}: {error})"
        return ""

    def _find_all(self) -> set[Proc]:
        """Find live processes by every criterion. This scans the whole machine."""
        # Each pair is a prefix and a suffix of ZRUN_MARK, so that any attempt matches.
        marks = [(f"{self._job}/".encode(), f"/{boot}".encode()) for boot in self._inventory.boots]
        procs = self._members() | set(procfs.find_by_environment(MARK, marks))
        return self._track(procs | set(filter(procfs.is_alive, self._inventory.unmarked_processes)))

    def _find_cheaply(self) -> set[Proc]:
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
        pids = {*procfs.descendants(os.getpid()), *(pid for group in self._groups for pid in group.pids())}
        return {stat.proc for stat in map(procfs.read_stat, pids) if stat is not None and stat.alive}

    def _track(self, procs: set[Proc]) -> set[Proc]:
        """Remember the processes, and return those that are not exempt."""
        for proc in procs:
            # Move the pid to the end, so that the pids that were seen longest ago are dropped first.
            self._start_times.pop(proc.pid, None)
            self._start_times[proc.pid] = proc.started
        while len(self._start_times) > MAX_TRACKED_PIDS:
            del self._start_times[next(iter(self._start_times))]
        return {proc for proc in procs if proc.pid not in self._spared}

    def _own_folders(self, boot: str) -> list[Path]:
        """Return zrun's folders in /dev/shm, one per attempt, in which the ranks list the resources they create."""
        return list(self._shm.glob(f"zrun-{self._job}-*-{boot[:4]}"))

    def kill_all(self, watch: ChildWatch) -> CleanupResult:
        """Kill all processes, wait for them to exit and remove their leftovers."""
        scan_error = self._scan(closely=True)
        self.stuck = self._kill(watch)
        stuck = [
            f"{procfs.describe(proc)} {UNKILLABLE_MARKER}" for proc in sorted(self.stuck, key=lambda proc: proc.pid)
        ]
        removed, left = self._sweep()
        return CleanupResult(left=[*stuck, *left, *([scan_error] if scan_error else [])], removed=removed)

    def outwait_strays(self, watch: ChildWatch) -> list[str]:
        """Give the processes that outlive the ranks STRAYS_S to end, as libraries' helpers do. Describe the rest."""
        until = time.monotonic() + STRAYS_S
        while True:
            # The processes that `watch` follows, their descendants and the rendezvous store are not strays.
            watched_pids = {pid for watched in watch.pids for pid in (watched, *procfs.descendants(watched))}
            others = [proc for proc in self._find_cheaply() if proc.pid not in watched_pids]
            strays = [proc for proc in others if read_proc(proc.pid, "comm").strip() != STORE_PROCESS_NAME.encode()]
            if not strays or time.monotonic() >= until:
                return [procfs.describe(proc) for proc in sorted(strays, key=lambda proc: proc.pid)]
            time.sleep(_STRAYS_POLL_S)
            self._keep_alive()

    def freed(self) -> bool:
        """Retry the unkillable processes and return whether any has exited."""
        before = len(self.stuck)
        kill(self.stuck)
        self.stuck = {proc for proc in self.stuck if procfs.is_alive(proc)}
        return len(self.stuck) < before

    def _kill(self, watch: ChildWatch) -> set[Proc]:
        """Kill all processes and return the survivors. Known unkillable ones are not waited for again."""
        began = time.monotonic()
        watch.expect_none()  # stop looking out for new ranks
        while True:
            procs = self._find_all()
            waited_s = time.monotonic() - began
            all_stuck = bool(procs) and procs <= self.stuck
            # `watch` is true while it has a process whose exit it has not reported yet.
            if all_stuck or not (procs or watch) or should_give_up(map(_state, procs), waited_s):
                watch.give_up(procs)
                return procs

            for group in self._groups:
                group.kill()
            kill(procs)
            if waited_s >= HURRY_S:
                _raise_priority(procs)

            time.sleep(_KILL_POLL_S)
            # Stand in for the shim's main loop: note the time, and reap and report the processes that have exited.
            watch.woken_unix = time.time()
            watch.turn(watch.all_pidfds())
            self._keep_alive()

    def _sweep(self) -> tuple[list[str], list[str]]:
        """Return (removed, remaining). zrun's own directories come first, because they list the other resources."""
        left: list[str] = []
        for boot in self._inventory.boots:
            for folder in self._own_folders(boot):
                self._leftovers.register(read_segments(folder))
                shutil.rmtree(folder, ignore_errors=True)
                if folder.exists():
                    left.append(f"{folder} cannot be removed")
        removed, remaining = self._leftovers.sweep()
        return removed, left + remaining

    def _write(self) -> None:
        """Store the inventory in the lock file, if it has changed."""
        if (text := repr(self._inventory)) != self._stored_inventory:
            self._stored_inventory = text
            self._lock.write(self._inventory)
