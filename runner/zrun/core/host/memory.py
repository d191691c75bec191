"""Measures the memory and CPU time that the machine, cgroups v1 and v2, and Slurm leave to this process."""

import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from zrun.core import env
from zrun.core.host.procfs import PROC, read_number, read_or_empty

_CGROUPS: Final = Path("/sys/fs/cgroup")
_NUMA_NODES: Final = Path("/sys/devices/system/node")
_NODE_SIZE: Final = re.compile(r"(\S+): *(\d+) kB")
_V1: Final = ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_")
_V2: Final = ("memory.max", "memory.current", "")
"""For each version of cgroups: the files with the limit and the usage, and the prefix of the keys in memory.stat."""
_UNLIMITED: Final = 1 << 62
MAX_SHARE: Final = 2 / 3
"""zrun allocates at most this share of the memory that would be free without it."""


class Memory(NamedTuple):
    """The bytes that are still available under the tightest limit, and that limit."""

    free: int
    limit: int


def read_memory(proc: Path = PROC, cgroups: Path = _CGROUPS, *, pid: int | str = "self") -> Memory:
    """Return the memory under the tightest limit. Both numbers are very large if no limit is known."""
    # Tuples are compared by their first field, so the tightest limit is the one with the least free memory.
    limits = [*_read_machine(proc), *_read_cpu_nodes(proc), *_read_cgroups(proc, cgroups, pid)]
    return min([Memory(_UNLIMITED, _UNLIMITED), *limits])


def free_memory(proc: Path = PROC, cgroups: Path = _CGROUPS) -> int:
    """Return the available bytes, or a very large number if no limit is known."""
    return read_memory(proc, cgroups).free


def read_group_memory(proc: Path = PROC, cgroups: Path = _CGROUPS) -> Memory | None:
    """Return the memory under the tightest cgroup, or None if the kernel would kill only single processes.

    With `memory.oom.group`, running out of memory kills all processes of the cgroup together.
    """
    folders = (folder for folder, _ in _own_cgroups("memory", proc, cgroups))
    if not any(read_or_empty(folder / "memory.oom.group").strip() == "1" for folder in folders):
        return None
    return min(_read_cgroups(proc, cgroups, "self"), default=None)


def slurm_allocation() -> int:
    """Return the bytes that Slurm has allocated on this node. 0 means no Slurm job, or all of the node's memory."""

    def number(name: str) -> int:
        return int(text) if (text := env.get(f"SLURM_{name}")).isdecimal() else 0

    if not number("JOB_ID"):
        return 0
    mebibytes = (
        number("MEM_PER_NODE")
        or number("MEM_PER_GPU") * number("GPUS_ON_NODE")
        or number("MEM_PER_CPU") * number("CPUS_ON_NODE")
    )
    return mebibytes << 20


def cpu_quota(proc: Path = PROC, cgroups: Path = _CGROUPS) -> float:
    """Return how many CPUs' time this process's cgroups may use, or infinity."""
    quotas = [float("inf")]
    for folder, is_v1 in _own_cgroups("cpu", proc, cgroups):
        with suppress(OSError, ValueError):  # no such cgroup here, or no limit ("max")
            # Version 1 has the quota and the period in two files. Version 2 has both in one, as in "200000 100000".
            names = ("cpu.cfs_quota_us", "cpu.cfs_period_us") if is_v1 else ("cpu.max",)
            quota, period = (int(word) for name in names for word in (folder / name).read_text().split())
            if quota > 0:  # version 1 gives -1 for no limit
                quotas.append(quota / period)
    return min(quotas)


def private_memory(pid: int, proc: Path = PROC) -> int | None:
    """Return a process's resident bytes without mapped files and shared memory, or None if it is exiting or gone."""
    try:
        sizes = _read_sizes(proc / str(pid) / "status", "RssAnon:", "VmRSS:")
    except (OSError, ValueError, IndexError):
        return None
    return sizes.get("RssAnon:", sizes.get("VmRSS:"))  # gVisor has only the total


def _read_sizes(file: Path, *names: str) -> dict[str, int]:
    """Return the named sizes in bytes, from lines such as `MemTotal: 1024 kB`."""
    lines = [line.split() for line in file.read_text(errors="replace").splitlines() if line.startswith(names)]
    return {words[0]: int(words[1]) << 10 for words in lines}


def _read_machine(proc: Path) -> Iterator[Memory]:
    try:
        sizes = _read_sizes(proc / "meminfo", "MemAvailable:", "MemTotal:")
        yield Memory(sizes["MemAvailable:"], sizes.get("MemTotal:", sizes["MemAvailable:"]))
    except (OSError, KeyError, ValueError, IndexError):
        return  # unknown; the kernel will reject an allocation that is too large


def _read_cpu_nodes(proc: Path) -> Iterator[Memory]:
    """Yield the memory of the NUMA nodes that have CPUs, if other nodes may hold the memory of GPUs.

    On GH200 and GB200, /proc/meminfo includes the GPUs' memory, so a snapshot would take room from the training.
    See https://github.com/NVIDIA/TensorRT-LLM/pull/9166.
    """
    with suppress(OSError, KeyError, ValueError):
        if not (proc / "driver/nvidia").exists():
            return
        if (_NUMA_NODES / "has_memory").read_text() == (_NUMA_NODES / "has_cpu").read_text():
            return

        free = 0
        total = 0
        for node in _NUMA_NODES.glob("node[0-9]*"):
            if (node / "cpulist").read_text().strip():
                # A line is `Node 0 MemFree: 1024 kB`. There is no MemAvailable, so add what the kernel can free.
                lines = _NODE_SIZE.findall((node / "meminfo").read_text())
                sizes = {name: int(kibibytes) << 10 for name, kibibytes in lines}
                free += sum(sizes[name] for name in ("MemFree", "Active(file)", "Inactive(file)", "SReclaimable"))
                total += sizes["MemTotal"]
        if total:
            yield Memory(free, total)


def _read_cgroups(proc: Path, cgroups: Path, pid: int | str) -> Iterator[Memory]:
    for folder, is_v1 in _own_cgroups("memory", proc, cgroups, pid):
        limit_file, usage_file, stat_prefix = _V1 if is_v1 else _V2
        with suppress(OSError, ValueError):  # no such cgroup here, or no limit ("max")
            limit = int((folder / limit_file).read_text())
            if limit < _UNLIMITED:
                used = int((folder / usage_file).read_text())
                yield Memory(max(0, limit - used + _reclaimable(folder, stat_prefix)), limit)


def _own_cgroups(controller: str, proc: Path, cgroups: Path, pid: int | str = "self") -> Iterator[tuple[Path, bool]]:
    """Yield a process's cgroups and their ancestors up to the visible root, and whether each is of version 1."""
    for line in read_or_empty(proc / str(pid) / "cgroup").splitlines():
        # A line is ID:CONTROLLERS:PATH, and version 2 lists no controllers.
        _, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        is_v1 = bool(controllers)
        if is_v1 and controller not in controllers.split(","):
            continue

        root = cgroups / controller if is_v1 else cgroups
        own_group = Path(path.strip("/"))
        for group in (own_group, *own_group.parents):
            yield root / group, is_v1


def _reclaimable(cgroup: Path, prefix: str) -> int:
    """Return the size of the cgroup's page cache, which is reported as used although the kernel can free it."""
    return sum(read_number(cgroup / "memory.stat", prefix + key) for key in ("inactive_file", "active_file"))
