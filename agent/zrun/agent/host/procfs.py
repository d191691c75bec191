"""Reads process information from /proc and sends signals safely despite pid reuse. Standard library only."""

import functools
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from zrun.core.host import process_stat, syscalls
from zrun.core.host.process_stat import read_proc

PROC: Final = process_stat.PROC
TICKS_S: Final = process_stat.TICKS_S
LISTS_CHILDREN: Final = (PROC / "self" / "task" / str(os.getpid()) / "children").exists()
"""False on kernels built without CONFIG_PROC_CHILDREN."""


@dataclass(frozen=True, slots=True)
class Proc:
    """Identifies a process uniquely: a pid can be reused, but not with the same start time."""

    pid: int
    started: int
    """Clock ticks since boot."""


class Stat(process_stat.ProcessStat):
    """A process's status, with its identity as a `Proc`."""

    __slots__ = ()

    @property
    def proc(self) -> Proc:
        return Proc(self.pid, self.started)


def stat(pid: int) -> Stat | None:
    """Return the status of a process, or None if it does not exist."""
    found = process_stat.read_stat(pid)
    return None if found is None else Stat(*found)


@functools.cache
def reports_exit_status() -> bool:
    """Whether `Stat.exit_status` can be trusted. gVisor always reports 0, which would hide a crash."""
    with subprocess.Popen([sys.executable, "-S", "-c", "raise SystemExit(7)"]) as probe:
        os.waitid(os.P_PID, probe.pid, os.WEXITED | os.WNOWAIT)
        found = stat(probe.pid)
    return found is not None and found.exit_status != 0


def is_alive(proc: Proc) -> bool:
    """Whether this process, and not a later one with its pid, is running."""
    found = stat(proc.pid)
    return found is not None and found.started == proc.started and found.alive


def environ(pid: int) -> dict[bytes, bytes]:
    """Return a process's initial environment; empty for zombies and other users' processes."""
    pairs = (entry.partition(b"=") for entry in read_proc(pid, "environ").split(b"\0") if entry)
    return {name: value for name, _, value in pairs}


def children(pid: int) -> list[int]:
    """Return the direct children of all of the process's threads."""
    if not LISTS_CHILDREN:
        return [one.pid for one in map(stat, pids()) if one is not None and one.ppid == pid]
    try:
        tasks = os.listdir(PROC / str(pid) / "task")  # noqa: PTH208 - hot path, and only the names are needed
    except OSError:
        return []
    return [int(child) for task in tasks for child in read_proc(pid, f"task/{task}/children").split()]


def descendants(pid: int) -> list[int]:
    """Return all descendants of `pid`, including zombies."""
    found: list[int] = []
    open_ends = [pid]
    while open_ends:
        below = children(open_ends.pop())
        found += below
        open_ends += below
    return found


def ancestors(pid: int) -> list[int]:
    """Return the current ancestors of `pid`, nearest first."""
    found: list[int] = []
    while (one := stat(pid)) is not None and one.ppid > 0 and one.ppid not in found:
        pid = one.ppid
        found.append(pid)
    return found


def describe(proc: Proc) -> str:
    """Describe a process for users: `process 123 (python train.py, state D)`."""
    found = stat(proc.pid)
    command = read_proc(proc.pid, "cmdline").rstrip(b"\0").replace(b"\0", b" ").decode("utf-8", "replace")
    details = [part for part in (command[:60], f"state {found.state}" if found is not None else "") if part]
    return f"process {proc.pid}" + (f" ({', '.join(details)})" if details else "")


def pids() -> list[int]:
    return [int(name) for name in os.listdir(PROC) if name.isdigit()]  # noqa: PTH208 - as above


def find_by_environment(name: bytes, patterns: "Sequence[tuple[bytes, bytes]]") -> list[Proc]:
    """Find live processes whose variable `name` matches one of the (prefix, suffix) pairs in `patterns`."""
    found: list[Proc] = []
    for pid in pids():
        before = stat(pid)
        if before is None or not before.alive:
            continue
        value = environ(pid).get(name)
        if value is not None and any(value.startswith(start) and value.endswith(end) for start, end in patterns):
            found.append(before.proc)
    return found


def send(proc: Proc, number: int) -> bool:
    """Signal a process, never a later one with its pid. Return False if it is gone."""
    return syscalls.send_signal(proc.pid, number, lambda: (now := stat(proc.pid)) is not None and now.proc == proc)


def unix_start(started: int) -> float:
    """Convert a start time to Unix seconds. Approximate, because the wall clock may have been adjusted."""
    return time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + started / TICKS_S


def signal_name(number: int) -> str:
    """Return a name such as `SIGKILL`. Real-time signals are named by number."""
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"SIG{number}"


def split_status(status: int) -> tuple[int | None, str | None]:
    """Split a wait status into (exit code, None) or (None, signal name)."""
    if os.WIFSIGNALED(status):
        return None, signal_name(os.WTERMSIG(status))
    return os.WEXITSTATUS(status), None
