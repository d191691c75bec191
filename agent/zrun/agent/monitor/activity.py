"""Reads the ranks' output and connections, and looks for signs of life in a process that outlives its script.

Such a process may be finishing an upload, however slowly. So ProcessSample has this module compare its files,
connections and output from one sample to the next. While the script runs, work.py decides whether a rank works.

`grown_files` serves the report instead: it tells which of the data files opened for appending were really written to.
"""

import contextlib
import functools
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from zrun.agent.host.tcp_traffic import tcp_bytes
from zrun.core.host import procfs
from zrun.core.host.procfs import sockets_of

LEAST_BYTES_PER_S: Final = 1024
"""Heartbeats and polls stay below this rate."""
_OWN_DUMPS_S: Final = 1.0
"""How long a rank may take to write the stacks and the flight recorder that the agent asked for."""


@dataclass(frozen=True, slots=True)
class _Sample:
    at: float
    file_bytes: int
    """The total that the rank and its descendants have read and written."""
    sockets: dict[int, int]
    """The bytes that each TCP socket has transferred, by inode."""
    output_stats: list[tuple[int, int]]
    """The size and modification time of each output file."""


class Activity:
    """Tracks the I/O of one attempt's local ranks. Times are monotonic."""

    def __init__(self) -> None:
        self.store_port = 0
        self.output_files: dict[int, list[Path]] = {}
        """Rank -> the files behind its stdout and stderr."""
        self.storage_may_block: Callable[[float], bool] = lambda _still_s: False
        """Waiting for stalled storage counts as work, because a restart could not help."""
        self._samples: dict[int, _Sample] = {}
        self._dumping_until = self._tcp_read_at = -math.inf
        self._tcp_bytes_by_inode: dict[int, int] = {}

    def expect_dumps(self, now: float) -> None:
        """The ranks are about to write files at the agent's request, which is not their own work."""
        self._dumping_until = now + _OWN_DUMPS_S

    def may_be_dumping(self, at: float) -> bool:
        return at < self._dumping_until

    def poll_data_moved(self, rank: int, family: Sequence[int], file_bytes: int, still_s: float, now: float) -> bool:
        """Return whether the rank has moved data since the previous call in the same stall.

        `family` has the pids of the rank and its descendants, and `still_s` is the length of the stall so far.
        """
        before = self._samples.get(rank)
        after = self._samples[rank] = _Sample(now, file_bytes, self.sockets(family, now), self.output_stats(rank))
        if before is None or now - before.at > still_s:
            return False  # this is the first sample of this stall

        if self.storage_may_block(still_s):
            return True
        # Any output or new connection counts, however small.
        if after.output_stats != before.output_stats or after.sockets.keys() - before.sockets.keys():
            return True

        moved_bytes = sum(count - before.sockets[inode] for inode, count in after.sockets.items())
        # File I/O is left out if it may include the dumps that the agent has asked for.
        if before.at >= self._dumping_until:
            moved_bytes += after.file_bytes - before.file_bytes
        return moved_bytes >= LEAST_BYTES_PER_S * (now - before.at)

    def printed_bytes(self, rank: int) -> int:
        return sum(size for size, _ in self.output_stats(rank))

    def output_stats(self, rank: int) -> list[tuple[int, int]]:
        return _sizes_and_mtimes(self.output_files.get(rank, []))

    def sockets(self, family: Sequence[int], now: float) -> dict[int, int]:
        """Return each TCP socket's bytes. Those to torch's store are left out: NCCL polls it during a hang too."""
        # The ranks of one report have the same `now`, and share one reading of the kernel's table.
        if now != self._tcp_read_at:
            self._tcp_bytes_by_inode = tcp_bytes(self.store_port)
            self._tcp_read_at = now
        return {
            inode: self._tcp_bytes_by_inode[inode]
            for pid in family
            for inode in sockets_of(pid)
            if inode in self._tcp_bytes_by_inode
        }


@functools.lru_cache(maxsize=16)
def grown_files(_attempt: str, sizes: tuple[tuple[str, int], ...]) -> list[str]:
    """Return the files that are now larger than these sizes. They are examined once per attempt, after its end.

    `_attempt` is only a key for the cache.
    """
    return [path for path, size in sizes if any(new_size > size for new_size, _ in _sizes_and_mtimes([Path(path)]))]


def has_new_child(descendants: Sequence[int], still_since: float) -> bool:
    """Whether a process that began during the stall is alive. It may work elsewhere, as ssh or `sbatch --wait` do."""
    # In this order, a delay between the two clock reads cannot hide a child that started as the stall began.
    offset_s = time.clock_gettime(time.CLOCK_BOOTTIME) - time.monotonic()
    stall_start_tick = (still_since + offset_s) * procfs.TICKS_S
    children = filter(None, map(procfs.read_stat, descendants))
    # /proc gives a start time in whole clock ticks since the boot. One tick is allowed for rounding.
    return any(child.alive and child.started >= int(stall_start_tick) - 1 for child in children)


def _sizes_and_mtimes(files: Sequence[Path]) -> list[tuple[int, int]]:
    """Return each file's size and time. The shim updates the time while a slow console holds the output back."""
    sizes = []
    for file in files:
        with contextlib.suppress(OSError):
            status = file.stat()
            sizes.append((status.st_size, status.st_mtime_ns))
    return sizes
