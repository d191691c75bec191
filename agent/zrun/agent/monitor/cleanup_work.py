"""Measures through /proc what the ranks do once their attempt is ending, and above all whether they are saving.

A save may use any library, thread or child process, so it is recognized by its bytes. Nothing here touches the
script's files, whose file system may be stalled.
"""

import contextlib
import math
import os
import platform
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from zrun.agent.decisions.events import WorkMeasured
from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.host.tcp_traffic import tcp_bytes
from zrun.agent.monitor.activity import LEAST_BYTES_PER_S, Activity
from zrun.agent.monitor.process_sample import BUSY_IO, WINDOW_S, WORKING_CPU, cpu_s
from zrun.core.host import procfs


@dataclass(frozen=True, slots=True)
class _Calls:
    """The numbers of the system calls in which a save can wait for a file system."""

    on_descriptor: frozenset[int]
    """write, pwrite64, writev, pwritev, sendfile and copy_file_range, whose first argument may also be a socket."""
    on_files: frozenset[int]
    """close, the forms of sync, truncate and fallocate, and those of stat, mkdir, rename and unlink."""
    openat: int


_CALLS: Final = {
    "x86_64": _Calls(
        frozenset({1, 18, 20, 296, 40, 326}),
        frozenset({3, 26, 74, 75, 162, 306, 77, 285, 4, 5, 6, 262, 332, 83, 258, 82, 264, 316, 87, 263}),
        257,
    ),
    "aarch64": _Calls(
        frozenset({64, 68, 66, 70, 71, 285}),
        frozenset({57, 227, 82, 83, 81, 267, 46, 47, 79, 80, 291, 34, 38, 276, 35}),
        56,
    ),
}.get(platform.machine())


@dataclass(frozen=True, slots=True)
class _Sample:
    """The totals of a rank and its descendants."""

    cpu_s: float
    read: int
    written: int
    printed: int
    sockets: dict[int, int]
    collectives: int
    file_calls: frozenset[tuple[str, str]]
    """Each thread that sleeps in a call to a file system, with that call."""


class CleanupWork:
    """Compares each rank with its previous sample."""

    def __init__(self) -> None:
        self._samples: dict[int, _Sample] = {}
        self._sampled_at = 0.0

    def measure(self, workers: Sequence[WorkerRecord], activity: Activity, now: float) -> WorkMeasured | None:
        """Return what the ranks have done since the last result, or None if it is too early to tell."""
        elapsed_s = now - self._sampled_at
        if not workers or elapsed_s < WINDOW_S:
            return None
        traffic = tcp_bytes(activity.store_port)
        rank_pids = {worker.pid for worker in workers}
        earlier = self._samples
        self._samples = {worker.pid: _sample(worker, rank_pids, traffic, activity) for worker in workers}
        self._sampled_at = now

        computing = set()
        moving_data = set()
        writing = set()
        for pid in earlier.keys() & rank_pids:
            before = earlier[pid]
            after = self._samples[pid]
            written = (after.written - before.written) - (after.printed - before.printed)
            transferred = sum(count - before.sockets.get(inode, 0) for inode, count in after.sockets.items())
            if after.cpu_s - before.cpu_s >= WORKING_CPU * elapsed_s:
                computing.add(pid)
            if written > 0 or (after.read - before.read) + transferred >= LEAST_BYTES_PER_S * elapsed_s:
                moving_data.add(pid)

            # The output reaches its files with a delay, so a rank that prints much may seem to write a part of that.
            writes = written >= max(LEAST_BYTES_PER_S * elapsed_s, after.printed - before.printed)
            # A series of gloo's collectives is traffic too, but may be an endless loop.
            uploads = transferred >= BUSY_IO * elapsed_s and after.collectives == before.collectives
            if writes or uploads or before.file_calls & after.file_calls:
                writing.add(pid)
        is_stalled = activity.storage_may_block(math.inf)
        return WorkMeasured(frozenset(computing), frozenset(moving_data), frozenset(writing), is_stalled)


def _sample(worker: WorkerRecord, rank_pids: set[int], traffic: dict[int, int], activity: Activity) -> _Sample:
    family = [worker.pid, *procfs.descendants(worker.pid, rank_pids)]
    counters = [procfs.PROC / str(pid) / "io" for pid in family]
    return _Sample(
        cpu_s=sum(map(cpu_s, family)),
        read=sum(procfs.read_number(file, "rchar:") for file in counters),
        written=sum(procfs.read_number(file, "wchar:") for file in counters),
        printed=activity.printed_bytes(worker.rank),
        sockets={inode: traffic[inode] for pid in family for inode in procfs.sockets_of(pid) if inode in traffic},
        collectives=worker.heartbeat.collectives_entered if worker.heartbeat is not None else 0,
        file_calls=frozenset(call for pid in family for call in _file_calls(pid)),
    )


def _file_calls(pid: int) -> Iterator[tuple[str, str]]:
    """Yield the id of each thread that sleeps in a call to a file system, with that call."""
    for task in procfs.list_or_empty(procfs.PROC / str(pid) / "task"):
        call = procfs.read_or_empty(task / "syscall")
        if _CALLS is not None and call:
            if _is_file_call(task, call, _CALLS):
                yield task.name, call
        # The state D alone says less: FUSE does not use it, and a stuck GPU driver does.
        elif (stat := procfs.read_stat(f"{pid}/task/{task.name}")) is not None and stat.state == "D":
            yield task.name, ""


def _is_file_call(task: Path, call: str, calls: _Calls) -> bool:
    """`call` has the call's number, and its arguments in hexadecimal. Outside a call, it begins with no digit."""
    name, *arguments = call.split()
    if not name.isdigit():
        return False
    number = int(name)
    if number == calls.openat:
        return bool(int(arguments[2], 16) & os.O_ACCMODE)  # not for reading alone
    if number in calls.on_descriptor and (descriptor := int(arguments[0], 16)) > 2:
        with contextlib.suppress(OSError):
            # A socket or an unnamed pipe has a link such as `socket:[12345]`.
            return (task / "fd" / str(descriptor)).readlink().is_absolute()
    return number in calls.on_files
