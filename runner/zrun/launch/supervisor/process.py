"""Spawns, adopts, signals and reaps supervised processes.

Processes are identified by pid and start time in clock ticks, as stored in supervisor.json. psutil's creation time is
unsuitable for storage because it shifts with the wall clock.
"""

import ctypes
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

from zrun.core.host.procfs import Proc, is_alive, read_all_stats, read_start_time, read_stat
from zrun.core.host.syscalls import send
from zrun.launch.supervisor import crash_loop
from zrun.launch.supervisor.restart import RestartTracker

_PR_SET_PDEATHSIG: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36


def become_subreaper() -> None:
    """Have orphaned descendants reparented to this process."""
    ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def terminate_with_parent() -> Callable[[], object]:
    """Return a `preexec_fn` that has the child receive SIGTERM when this process dies."""
    return partial(ctypes.CDLL(None).prctl, _PR_SET_PDEATHSIG, int(signal.SIGTERM), 0, 0, 0)


def open_log(path: Path) -> BinaryIO:
    """Open a log for appending with mode 0600, without changing the umask that ranks inherit. Raises OSError."""
    return os.fdopen(os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600), "ab")


@dataclass(slots=True)
class Child:
    """A supervised program and its log. `pid` is 0 while it is not running."""

    name: str
    log: Path
    pid: int = 0
    start_ticks: int = 0
    """Start time in clock ticks since boot, which guards against pid reuse."""
    started_at: float = 0.0
    """Monotonic seconds of the last start."""
    restart_tracker: RestartTracker = field(default_factory=lambda: RestartTracker(min_delay_s=0.2, max_delay_s=5.0))
    exit_count: int = 0
    last_exit_code: int | None = None
    next_start_at: float = 0.0
    """The earliest monotonic time at which the program may be started again."""
    _process: "subprocess.Popen[bytes] | None" = field(default=None, repr=False)

    def start(self, argv: list[str], cwd: Path) -> None:
        """Start the program in a new session, appending its output to the log. Raises OSError."""
        with open_log(self.log) as log:
            self._process = subprocess.Popen(
                argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=cwd, start_new_session=True
            )
        self.pid = self._process.pid
        self.started_at = time.monotonic()
        self.start_ticks = read_start_time(self.pid)

    def adopt(self, pid: int) -> bool:
        """Monitor a process that an earlier supervisor started. Return False if it has exited."""
        stat = read_stat(pid)
        if stat is None or not stat.alive:
            return False
        self.pid = pid
        self.start_ticks = stat.started
        self.started_at = time.monotonic()
        return True

    def note_exit(self, code: int | None, *, short_s: float, now: float) -> None:
        """Record an exit and schedule the restart. `code` is None for an adopted process.

        The delay doubles with each exit. It is reset if the process has lived for at least `short_s`, unless
        crash_loop.py counts the exit as a crash soon after the start.
        """
        if self._process is not None and code is not None:
            self._process.returncode = code  # reaped here, not by subprocess
        self.pid = 0
        self._process = None
        self.last_exit_code = code
        self.exit_count += 1

        lived_s = now - self.started_at
        stable = lived_s >= short_s and not crash_loop.is_early_crash(code, lived_s)
        self.next_start_at = now + self.restart_tracker.record_exit(code, lived_s, reset_backoff=stable)

    @property
    def is_adopted(self) -> bool:
        """Whether an earlier supervisor has started the process. Its exit then sends no SIGCHLD, and must be polled."""
        return bool(self.pid) and self._process is None

    def is_adopted_and_gone(self) -> bool:
        return self.is_adopted and not is_alive(Proc(self.pid, self.start_ticks))

    def signal(self, number: int) -> None:
        if self.pid:
            send(self.pid, number, self.start_ticks)


def reap_children() -> Iterator[tuple[int, int]]:
    """Reap exited children and yield (pid, exit code). The code is negative for a signal."""
    while True:
        try:
            pid, status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return
        if pid == 0:
            return
        yield pid, os.waitstatus_to_exitcode(status)


def kill_session(leader: int, started: int) -> None:
    """Kill every process in the session that `leader` created. `started` is the leader's start time in clock ticks.

    The leader's pid cannot be reused while the session has members, so a reused pid means that the session is empty.
    """
    if read_start_time(leader) not in (0, started):  # 0 means that no process has this pid
        return
    for process in read_all_stats():
        if process.session == leader and process.state != "Z":
            send(process.pid, signal.SIGKILL, process.started)


def children_of(parent: int) -> list[int]:
    """Return the pids of a process's direct children, excluding zombies."""
    # psutil's children() raises AccessDenied if /proc is mounted with hidepid=1.
    return [process.pid for process in read_all_stats() if process.ppid == parent and process.state != "Z"]
