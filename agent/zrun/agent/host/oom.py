"""Tracks the ranks' memory use and determines whether the kernel's OOM killer killed one.

The kernel counts kills per cgroup (v1 `memory.oom_control`, v2 `memory.events`), not per process. An exit counts as an
OOM kill only if the counter of the rank's cgroup rose at about that time; each increment explains one exit.
"""

import os
import time
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache, lru_cache
from pathlib import Path
from typing import Final

from zrun.core.host.procfs import PROC, read_number, read_or_empty

CGROUPS: Final = Path("/sys/fs/cgroup")
SAMPLE_INTERVAL_S: Final = 0.1
RESCAN_S: Final = 5.0
"""How long samples rely on the location of a counter. Searching the cgroup tree costs more than the sample itself."""
WINDOW_S: Final = 2.0
"""Time allowed between the OOM kill and the exit. Large processes get more, according to FREES_BYTES_S."""
FREES_BYTES_S: Final = 2 << 30
"""The assumed rate at which the kernel frees a killed process's memory."""
AHEAD_S: Final = 0.5
"""An exit may be timestamped this long before the poll that saw the counter rise."""
_PROPAGATED_KILL_CODES: Final = (137, 247)
"""128 + 9 and -9: the exit codes of a script that propagates a child's SIGKILL."""
_MAX_INCREMENTS: Final = 64
_UNLIMITED: Final = 1 << 60
"""cgroup v1 shows the absence of a limit as a number above this."""

_CgroupDirs = tuple[tuple[Path, ...], ...]
"""A process's cgroup directories, one tuple per hierarchy, innermost first."""


@dataclass(slots=True)
class _Increment:
    """A rise of a counter, which happened at some point between two samples."""

    earliest_unix: float
    latest_unix: float
    unmatched_kills: int


@dataclass(slots=True)
class _Rank:
    peak_bytes: int = 0
    limit_bytes: int = 0
    """The lowest limit of the rank's cgroup and its ancestors; 0 if unlimited."""
    cgroup_dirs: _CgroupDirs = ()


class MemoryWatch:
    """Watches the memory of one attempt's ranks on this node.

    `sample` notes each rank's peak and cgroup while it lives, since neither can be read after its exit. It also records
    when an OOM counter rose. `consume_oom_kill` later matches a death to such a rise.
    """

    def __init__(self, now_unix: float, *, proc: Path = PROC, cgroups: Path = CGROUPS) -> None:
        self._proc = proc
        self._cgroup_root = cgroups
        self._ranks: dict[int, _Rank] = {}
        self._kill_counts: dict[Path, int] = {}
        """The last value of each counter of OOM kills, by its file."""
        self._increments: dict[Path, list[_Increment]] = {}
        self._agent_cgroup_dirs = self._read_cgroup_dirs(os.getpid())
        """The agent's own cgroups, which stand in for those of a rank that died before its first sample."""
        self._sampled_at = self._scanned_at = now_unix
        self._cached_counter_file = cache(_find_counter_file)
        """Finds a cgroup's counter file, and remembers it until the next `_rescan`."""
        # This first reading is the baseline, so earlier kills explain nothing.
        self._update_counters(now_unix)

    def sample(self, pids: dict[int, int], now_unix: float) -> None:
        """Sample memory use and OOM counters, at most once every SAMPLE_INTERVAL_S."""
        # A negative difference means that the clock was set back.
        if 0 <= now_unix - self._sampled_at < SAMPLE_INTERVAL_S:
            return
        if not 0 <= now_unix - self._scanned_at < RESCAN_S:
            self._rescan(now_unix)
        for rank, pid in pids.items():
            self._sample_rank(self._ranks.setdefault(rank, _Rank()), pid)
        self._update_counters(now_unix)

    def peak_and_limit(self, rank: int) -> tuple[int, int]:
        """Return the rank's peak resident bytes and its cgroup limit; 0 means unknown or unlimited."""
        record = self._ranks.get(rank, _Rank())
        return record.peak_bytes, record.limit_bytes

    def explains_exit(self, rank: int, code: int | None, signal: str | None, exit_unix: float) -> bool:
        """Whether the rank's exit was an OOM kill, either of the rank or of a child that it propagates."""
        was_killed = signal == "SIGKILL" or code in _PROPAGATED_KILL_CODES
        return was_killed and self.consume_oom_kill(rank, exit_unix, time.time())

    def consume_oom_kill(self, rank: int, exit_unix: float, now_unix: float) -> bool:
        """Whether an OOM kill explains the death of the rank or its child. Consumes one counted kill.

        A process frees its memory before its exit shows, so a rank of 20 GiB matches a rise of the counter
        up to 2 + 20 / 2 = 12 s before `exit_unix`.
        """
        self._rescan(now_unix)
        self._update_counters(now_unix)
        record = self._ranks.get(rank, _Rank())
        window_s = WINDOW_S + record.peak_bytes / FREES_BYTES_S
        for file in self._counter_files([record.cgroup_dirs or self._agent_cgroup_dirs]):
            for increment in reversed(self._increments.get(file, [])):
                began_before_exit = increment.earliest_unix <= exit_unix + AHEAD_S
                is_recent = increment.latest_unix >= exit_unix - window_s
                if increment.unmatched_kills and began_before_exit and is_recent:
                    increment.unmatched_kills -= 1
                    return True
        return False

    def _rescan(self, now_unix: float) -> None:
        self._scanned_at = now_unix
        self._cached_counter_file.cache_clear()

    def _sample_rank(self, rank: _Rank, pid: int) -> None:
        cgroup_dirs = self._read_cgroup_dirs(pid)
        peak = read_number(self._proc / str(pid) / "status", "VmHWM:") * 1024
        if not peak:
            return  # the process has exited, and now appears in the root cgroup
        rank.peak_bytes = max(rank.peak_bytes, peak)
        if cgroup_dirs and cgroup_dirs != rank.cgroup_dirs:
            rank.cgroup_dirs = cgroup_dirs
            rank.limit_bytes = _limit(cgroup_dirs)

    def _counter_files(self, processes: Iterable[_CgroupDirs]) -> list[Path]:
        """Return the innermost counter of each hierarchy; outer ones also count unrelated kills."""
        files = [
            file
            for cgroup_dirs in processes
            for dirs in cgroup_dirs
            if (file := self._cached_counter_file(dirs)) is not None
        ]
        # Without a cgroup's counter, fall back to that of the whole machine.
        return list(dict.fromkeys(files)) or [self._proc / "vmstat"]

    def _update_counters(self, now_unix: float) -> None:
        before = self._sampled_at
        self._sampled_at = now_unix
        watched_cgroups = {self._agent_cgroup_dirs, *(record.cgroup_dirs for record in self._ranks.values())}
        for file in self._counter_files(watched_cgroups):
            count = read_number(file, "oom_kill")
            previous_count = self._kill_counts.get(file)
            if previous_count is not None and count > previous_count:
                increments = self._increments.setdefault(file, [])
                increments.append(_Increment(before, now_unix, count - previous_count))
                del increments[:-_MAX_INCREMENTS]
            self._kill_counts[file] = count

    def _read_cgroup_dirs(self, pid: int) -> _CgroupDirs:
        return _parse_cgroups(read_or_empty(self._proc / str(pid) / "cgroup"), self._cgroup_root)


@lru_cache(maxsize=64)
def _parse_cgroups(text: str, root: Path) -> _CgroupDirs:
    """Return the visible directories that /proc/PID/cgroup names in the v2 hierarchy and the v1 memory controller."""
    hierarchies: list[tuple[Path, ...]] = []
    for line in text.splitlines():
        # A line is like "0::/user.slice" for v2, and "4:memory:/user.slice" for v1.
        _, controllers, path = (*line.split(":", 2), "", "")[:3]
        inside = Path(path.lstrip("/"))
        mount_points: tuple[Path, ...] = ()
        if controllers == "":
            mount_points = (root, root / "unified")
        elif "memory" in controllers.split(","):
            mount_points = (root / "memory",)
        # Inside a container, the path may be the host's and not exist. Its last ancestor, the mount point, is then the
        # cgroup. A path with ".." leads out of the container's cgroup namespace, and so has no visible directory.
        if ".." not in inside.parts:
            hierarchies += [tuple(top / ancestor for ancestor in (inside, *inside.parents)) for top in mount_points]
    return tuple(hierarchies)


def _find_counter_file(folders: tuple[Path, ...]) -> Path | None:
    """Return the file that counts OOM kills in the first of these cgroups that has one."""
    for folder in folders:
        for name in ("memory.events", "memory.oom_control"):
            file = folder / name
            if "oom_kill " in read_or_empty(file):
                return file
    return None


def _limit(cgroup_dirs: _CgroupDirs) -> int:
    limits = [
        int(text)
        for folders in cgroup_dirs
        for folder in folders
        for name in ("memory.max", "memory.limit_in_bytes")
        if (text := read_or_empty(folder / name).strip()).isdigit()
    ]
    return min((limit for limit in limits if limit < _UNLIMITED), default=0)
