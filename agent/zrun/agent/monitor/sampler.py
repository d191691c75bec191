"""Reads through /proc what a rank and its descendants, its *family*, have done so far.

Each judgement of work compares two such `Totals`. Nothing here touches the script's files, whose file system may be
stalled.
"""

import contextlib
import math
import os
import re
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, NamedTuple

from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.host.tcp_traffic import tcp_bytes
from zrun.core.host import procfs

_OWN_DUMPS_S: Final = 1.0
"""How long a rank may take to write the stacks and the flight recorder that the agent asked for."""


class MainThread(NamedTuple):
    """The totals of one process's main thread."""

    io_bytes: int
    sleeps: int
    sockets: Collection[int]
    """The inodes of the sockets that it may use. The kernel does not count their bytes by thread."""


@dataclass(frozen=True, slots=True)
class Totals:
    """What a family has done so far. It includes the children that have been reaped. `at` is monotonic."""

    at: float
    cpu_s: float = 0.0
    file_bytes: int = 0
    """The sum of `read_bytes`, `written_bytes` and the reads from storage, which include those of a mapped file."""
    sockets: Mapping[int, int] = field(default_factory=dict)
    """The bytes that each TCP socket has transferred, by inode."""
    main_threads: Mapping[int, MainThread] = field(default_factory=dict)
    """By pid, those that may hold up the training. Only stalls.py adds them."""
    printed_bytes: int = 0
    output_stats: Sequence[tuple[int, int]] = ()
    """Each output file's size and time. The shim updates the time while a slow console holds the output back."""
    read_bytes: int = 0
    written_bytes: int = 0
    """Both count system calls, also those on a pipe or the output."""
    family: Sequence[int] = ()
    """The pids, the rank's first."""
    written_by_pid: Mapping[int, int] = field(default_factory=dict)
    native_sockets: Collection[int] = ()
    """The inodes of the rank's sockets that Python has not opened. Only stalls.py adds them."""


class Sampler:
    """Measures one attempt's local ranks, and knows what is not their own work. Times are monotonic."""

    def __init__(self) -> None:
        self.store_port = 0
        """Traffic to torch's store is left out: NCCL polls it during a hang too."""
        self.output_files: dict[int, list[Path]] = {}
        """Rank -> the files behind its stdout and stderr."""
        self.storage_may_block: Callable[[float], bool] = lambda _still_s: False
        """Waiting for stalled storage counts as work, because a restart could not help."""
        self._dumping_until = -math.inf
        self._tcp_read_at = -math.inf
        self._tcp_bytes_by_inode: dict[int, int] = {}

    def expect_dumps(self, now: float) -> None:
        """The ranks are about to write files at the agent's request, which is not their own work."""
        self._dumping_until = now + _OWN_DUMPS_S

    def may_be_dumping(self, at: float) -> bool:
        return at < self._dumping_until

    def read(self, worker: WorkerRecord, rank_pids: Collection[int], now: float, *, in_full: bool) -> Totals:
        """Measure the rank's family. Its sockets and output cost more, and are read only `in_full`."""
        # The rank's children may do the training. Those that are ranks themselves have their own families.
        family = [worker.pid, *procfs.descendants(worker.pid, rank_pids)]
        counters = [_io_counters(pid) for pid in family]
        read, written, from_storage = map(sum, zip(*counters, strict=True))
        totals = Totals(
            at=now,
            cpu_s=sum(map(_cpu_s, family)),
            file_bytes=read + written + from_storage,
            read_bytes=read,
            written_bytes=written,
            family=family,
            written_by_pid={pid: count for pid, (_, count, _) in zip(family, counters, strict=True)},
        )
        if not in_full:
            return totals

        output_stats = _sizes_and_mtimes(self.output_files.get(worker.rank, []))
        printed_bytes = sum(size for size, _ in output_stats)
        return replace(
            totals, sockets=self._sockets(family, now), printed_bytes=printed_bytes, output_stats=output_stats
        )

    def _sockets(self, pids: Sequence[int], now: float) -> dict[int, int]:
        # The ranks of one report have the same `now`, and share one reading of the kernel's table.
        if now != self._tcp_read_at:
            self._tcp_bytes_by_inode = tcp_bytes(self.store_port)
            self._tcp_read_at = now
        table = self._tcp_bytes_by_inode
        return {inode: table[inode] for pid in pids for inode in procfs.sockets_of(pid) if inode in table}


def read_main_thread(pid: int, inherited: Collection[int] = ()) -> MainThread:
    """Measure a process's main thread. The `inherited` sockets are open in the process, but are its parent's."""
    read, written, _ = _io_counters(f"{pid}/task/{pid}")
    return MainThread(read + written, count_sleeps(pid), procfs.sockets_of(pid).difference(inherited))


def find_native_sockets(pid: int) -> set[int]:
    """Return the inodes of the sockets that lack O_CLOEXEC. Python sets that on all of its own, and NCCL on none."""
    inodes = set()
    for descriptor, inode in procfs.socket_descriptors(pid).items():
        flags = re.search(rb"^flags:\s*([0-7]+)", procfs.read_proc(pid, f"fdinfo/{descriptor}"), re.MULTILINE)
        if flags and not int(flags[1], 8) & os.O_CLOEXEC:
            inodes.add(inode)
    return inodes


def transferred(before: Mapping[int, int], after: Mapping[int, int]) -> int:
    """Return the traffic between two readings of the sockets. What a socket did before it was closed is missed."""
    return sum(max(0, count - before.get(inode, 0)) for inode, count in after.items())


def count_sleeps(pid: int) -> int:
    """Return how often the process's main thread has gone to sleep."""
    return procfs.read_number(procfs.PROC / f"{pid}/task/{pid}/status", "voluntary_ctxt_switches:")


def has_new_child(descendants: Sequence[int], still_since: float) -> bool:
    """Whether a process that began during the stall is alive. It may work elsewhere, as ssh or `sbatch --wait` do."""
    children = filter(None, map(procfs.read_stat, descendants))
    return any(child.alive and began_since(child, still_since) for child in children)


def began_since(process: procfs.ProcessStat, at: float) -> bool:
    """Whether the process was started at or after this monotonic time."""
    # In this order, a delay between the two clock reads cannot hide a process that started just then.
    offset_s = time.clock_gettime(time.CLOCK_BOOTTIME) - time.monotonic()
    # /proc gives a start time in whole clock ticks since the boot. One tick is allowed for rounding.
    return process.started >= int((at + offset_s) * procfs.TICKS_S) - 1


def _cpu_s(pid: int) -> float:
    stat = procfs.read_stat(pid)
    return stat.cpu_s + stat.reaped_cpu_s if stat else 0.0


def _io_counters(task: int | str) -> tuple[int, int, int]:
    """Return the bytes read and written by system calls, and those read from storage, or zeros if unavailable."""
    counters = dict(line.split() for line in procfs.read_proc(task, "io").splitlines())
    return int(counters.get(b"rchar:", 0)), int(counters.get(b"wchar:", 0)), int(counters.get(b"read_bytes:", 0))


def _sizes_and_mtimes(files: Sequence[Path]) -> list[tuple[int, int]]:
    stats = []
    for file in files:
        with contextlib.suppress(OSError):
            status = file.stat()
            stats.append((status.st_size, status.st_mtime_ns))
    return stats
