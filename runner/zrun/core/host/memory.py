"""Measures the memory available to this process, within the limits of the machine and of cgroups v1 and v2."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

_PROC: Final = Path("/proc")
_CGROUPS: Final = Path("/sys/fs/cgroup")
_V1: Final = ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_")
_V2: Final = ("memory.max", "memory.current", "")
_UNLIMITED: Final = 1 << 62
MAX_SHARE: Final = 2 / 3
"""zrun allocates at most this share of the memory that would be free without it."""


class Memory(NamedTuple):
    """The bytes that are still available under the tightest limit, and that limit."""

    free: int
    limit: int


def read_memory(proc: Path = _PROC, cgroups: Path = _CGROUPS) -> Memory:
    """Both numbers are very large if no limit is known."""
    return min([Memory(_UNLIMITED, _UNLIMITED), *_read_machine(proc), *_read_cgroups(proc, cgroups)])


def free_memory(proc: Path = _PROC, cgroups: Path = _CGROUPS) -> int:
    """Return the available bytes, or a very large number if no limit is known."""
    return read_memory(proc, cgroups).free


def private_memory(pid: int, proc: Path = _PROC) -> int | None:
    """Return a process's resident bytes without mapped files and shared memory, or None if it is exiting or gone."""
    try:
        sizes = _read_sizes(proc / str(pid) / "status", "RssAnon:", "VmRSS:")
    except (OSError, ValueError, IndexError):
        return None
    return sizes.get("RssAnon:", sizes.get("VmRSS:"))  # gVisor has only the total


def _read_sizes(file: Path, *names: str) -> dict[str, int]:
    lines = [line.split() for line in file.read_text(errors="replace").splitlines() if line.startswith(names)]
    return {words[0]: int(words[1]) << 10 for words in lines}


def _read_machine(proc: Path) -> Iterator[Memory]:
    try:
        sizes = _read_sizes(proc / "meminfo", "MemAvailable:", "MemTotal:")
        yield Memory(sizes["MemAvailable:"], sizes.get("MemTotal:", sizes["MemAvailable:"]))
    except (OSError, KeyError, ValueError, IndexError):
        return  # unknown; the kernel will reject an allocation that is too large


def _read_cgroups(proc: Path, cgroups: Path) -> Iterator[Memory]:
    try:
        lines = (proc / "self" / "cgroup").read_text().splitlines()
    except OSError:
        return
    for line in lines:
        _, kinds, place = (*line.split(":", 2), "", "")[:3]
        if kinds == "":
            yield from _walk_ancestors(cgroups, place, _V2)
        elif "memory" in kinds.split(","):
            yield from _walk_ancestors(cgroups / "memory", place, _V1)


def _walk_ancestors(root: Path, place: str, names: tuple[str, str, str]) -> Iterator[Memory]:
    """Yield the free memory of a cgroup and of each ancestor up to the visible root, which may be a container's."""
    folder = root / place.strip("/")
    for around in (folder, *folder.parents):
        try:
            if (limit := int((around / names[0]).read_text())) < _UNLIMITED:
                used = int((around / names[1]).read_text())
                yield Memory(max(0, limit - used + _reclaimable(around, names[2])), limit)
        except (OSError, ValueError):
            pass  # no such cgroup here, or no limit ("max")
        if around == root:
            return


def _reclaimable(cgroup: Path, prefix: str) -> int:
    """A cgroup's usage includes the page cache, which reading a dataset fills up to the limit."""
    try:
        stat = dict(line.split() for line in (cgroup / "memory.stat").read_text().splitlines())
        return sum(int(stat.get(prefix + key, 0)) for key in ("inactive_file", "active_file"))
    except (OSError, ValueError):
        return 0
