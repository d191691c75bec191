"""Measures the memory, files and shared memory of a job's ranks and their children, and the limits on them.

The samples go to the leak detector in decisions/growth/. A rank's *family* is its process and the descendants of
that, such as loader workers.

A `Holder` is one part of a family: the rank's own process, its loader workers, or its other children. A `Reading` has a
resource's use, its limit, and the *room* that is left. Host memory and /dev/shm get one reading for the node, with each
holder's part in `shares`. Open files, address space and mappings get one per holder, and GPU memory one per rank.

zrun's own memory is no leak, and is subtracted: its snapshots, and the *staged* copy from which a checkpoint is
written.
"""

import os
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from zrun.agent.decisions.growth.samples import Holder, Reading, Sample
from zrun.agent.host import mappings
from zrun.agent.host.vitals import SHM
from zrun.core.diagnosis.growth import Resource, Role
from zrun.core.host.memory import read_memory, slurm_allocation
from zrun.core.host.procfs import PROC, descendants, read_number, read_or_empty, read_proc
from zrun.core.ipc.heartbeat import GpuMemory
from zrun.wire.usage import NodeUsage, RankUsage

_SIZES: Final = re.compile(rb"^(VmSize|VmRSS|RssAnon|RssShmem):\s+(\d+)", re.MULTILINE)
_LIMITS: Final = re.compile(rb"^Max (open files|address space) +(\d+)", re.MULTILINE)
_LOADER_NAME: Final = b"Name:\tpt_data_worker"
_PROBES_PER_SAMPLE: Final = 2
"""How many of the known children get a new _Probe in each sample. A new child always gets one."""
_USABLE_GPU_SHARE: Final = 0.95
"""The CUDA context, NCCL and fragmentation take about the rest."""


class LiveRank(NamedTuple):
    """A rank's process, and what its heartbeat says."""

    rank: int
    pid: int
    staged_bytes: int = 0
    gpu: GpuMemory | None = None


class ZrunMemory(NamedTuple):
    """What zrun holds on the node and would give up, and the part of it that is in /dev/shm."""

    total: int = 0
    in_shm: int = 0


class _Probe(NamedTuple):
    """What is too costly to read for every child in every sample."""

    at: float
    inherited: int
    """The bytes of the child's private memory that it still shares with its parent."""
    mapped: mappings.Mappings


@dataclass(slots=True)
class _Process:
    holder: Holder
    pid: int
    private: int
    """Its resident anonymous memory, in bytes."""
    shared: int
    """Its resident shared memory, in bytes."""
    address_space: int
    open_files: int
    open_files_limit: int
    address_space_limit: int
    """0 if there is none."""
    mapped: mappings.Mappings = field(default_factory=mappings.Mappings)
    zrun_address_space: int = 0
    """The part of its address space that holds zrun's snapshots and staging buffers."""


class UsageMeter:
    """Takes the samples of one attempt. Reading /proc can block, so it belongs on a thread of its own.

    A sample costs the same for any amount of memory, because it reads the kernel's counters. Those count a page in
    each forked child that has it. A child is therefore charged only for what it has not inherited, and that part is
    estimated from a few of its pages, for a few children at a time.
    """

    def __init__(self) -> None:
        self._probes: dict[int, _Probe] = {}
        self._allocation = slurm_allocation()
        """The bytes of memory that Slurm has granted, or 0."""
        self._node_bytes = read_number(PROC / "meminfo", "MemTotal:") << 10
        self._max_mappings = int(read_or_empty(PROC / "sys/vm/max_map_count") or 0)

    def measure(
        self, ranks: Sequence[LiveRank], zrun_memory: ZrunMemory, step: int, now: float
    ) -> tuple[Sample, NodeUsage]:
        """Return a sample for the leak detector, and a summary for the node's report."""
        rank_pids = {rank.pid for rank in ranks}
        families = {rank: family for rank in ranks if (family := _read_family(rank, rank_pids))}
        processes = [process for family in families.values() for process in family]
        if not processes:
            return Sample(now, step, []), NodeUsage()

        self._discount_inherited([process for process in processes if process.holder.role is not Role.RANK], now)
        by_holder: dict[Holder, list[_Process]] = defaultdict(list)
        for process in processes:
            by_holder[process.holder].append(process)

        shm = _read_shm(by_holder, zrun_memory)
        readings = [self._read_host_memory(list(families.values()), shm.used, zrun_memory), shm]
        for holder, group in by_holder.items():
            readings += self._read_process_limits(holder, group)
        readings += [_read_gpu(rank.rank, rank.gpu) for rank in families if rank.gpu is not None]

        largest_pids = {
            holder: max(group, key=lambda process: process.private).pid for holder, group in by_holder.items()
        }
        rank_usages = tuple(_summarize(rank, family) for rank, family in families.items())
        # A resource without a limit, as under `ulimit -v unlimited`, cannot run out, so the detector does not get it.
        sample = Sample(now, step, [reading for reading in readings if reading.limit], largest_pids)
        return sample, NodeUsage(rank_usages, shm.used, shm.limit)

    def _discount_inherited(self, children: Sequence[_Process], now: float) -> None:
        """Subtract from each child's private memory what it still shares with its parent."""
        known = self._probes
        oldest = sorted((child.pid for child in children if child.pid in known), key=lambda pid: known[pid].at)
        due = oldest[:_PROBES_PER_SAMPLE]
        self._probes = {}
        for child in children:
            probe = known.get(child.pid)
            if probe is None or child.pid in due:
                probe = _probe(child, probe, now)
            self._probes[child.pid] = probe
            child.private = max(0, child.private - probe.inherited)
            child.mapped = probe.mapped

    def _read_host_memory(self, families: Sequence[list[_Process]], in_shm: int, zrun_memory: ZrunMemory) -> Reading:
        """Return the node's reading. `in_shm` is the number of bytes in /dev/shm, without zrun's own."""
        bytes_by_holder: dict[Holder, int] = defaultdict(int)
        private = 0
        shared = 0
        for family in families:
            for process in family:
                bytes_by_holder[process.holder] += process.private
                private += process.private
            # A rank and its workers mostly map the same shared pages, so only the process with the most counts.
            largest = max(family, key=lambda process: process.shared)
            bytes_by_holder[largest.holder] += largest.shared
            shared += largest.shared
        used = private + max(shared, in_shm)  # a file in /dev/shm takes memory even if no rank has mapped it

        # Ranks may be in different cgroups. Ask one rank of each, and take the cgroup with the least free memory.
        one_per_cgroup = {read_proc(rank_process.pid, "cgroup"): rank_process.pid for rank_process, *_ in families}
        free, limit = min(read_memory(pid=pid) for pid in one_per_cgroup.values())
        # zrun would free its own memory before the job runs out, so that counts as room.
        room = free + zrun_memory.total

        limit_name = "the node's memory" if limit == self._node_bytes else "its cgroup"
        if 0 < self._allocation <= limit:
            limit_name = "Slurm's --mem"
        # If Slurm has granted less than the kernel allows, the kernel's free memory overstates the room. With
        # --mem=64G and ranks that use 50 GB, at most 14 GB are left, however much the node has free.
        if 0 < self._allocation < limit:
            limit = self._allocation
            largest_shared = max(process.shared for family in families for process in family)
            room = min(room, max(0, limit - private - largest_shared))
        return Reading(Resource.HOST_MEMORY, used, room, limit, limit_name, shares=bytes_by_holder)

    def _read_process_limits(self, holder: Holder, group: Sequence[_Process]) -> Iterator[Reading]:
        """Yield a reading for each limit per process, taken from the holder's process that is nearest to that limit."""
        nearest = _nearest_to_file_limit(group)
        room = nearest.open_files_limit - nearest.open_files
        yield Reading(Resource.OPEN_FILES, nearest.open_files, room, nearest.open_files_limit, "ulimit -n", holder)

        nearest = min(group, key=lambda process: process.address_space_limit - process.address_space)
        room = nearest.address_space_limit - nearest.address_space
        used = nearest.address_space - nearest.zrun_address_space
        yield Reading(Resource.ADDRESS_SPACE, used, room, nearest.address_space_limit, "ulimit -v", holder)

        used = max(process.mapped.number for process in group)
        room = self._max_mappings - used
        yield Reading(Resource.MAPPINGS, used, room, self._max_mappings, "vm.max_map_count", holder)


def _read_family(rank: LiveRank, rank_pids: set[int]) -> list[_Process]:
    """Return the rank's process followed by its descendants other than ranks, or nothing if it is gone."""
    main = _read_process(rank.rank, rank.pid, is_rank=True)
    if main is None:
        return []
    main.mapped = mappings.summarize(mappings.read_maps(rank.pid))
    main.private = max(0, main.private - rank.staged_bytes)
    main.shared = max(0, main.shared - main.mapped.snapshot_bytes)
    main.zrun_address_space = main.mapped.snapshot_bytes + rank.staged_bytes
    children = (_read_process(rank.rank, pid, is_rank=False) for pid in descendants(rank.pid, rank_pids))
    return [main, *filter(None, children)]


def _read_process(rank: int, pid: int, *, is_rank: bool) -> _Process | None:
    status = read_proc(pid, "status")
    sizes = {name: int(size) << 10 for name, size in _SIZES.findall(status)}
    open_files = _count_open_files(pid)
    if b"VmRSS" not in sizes or open_files is None:
        return None  # it is exiting, or another user's

    limits = {name: int(limit) for name, limit in _LIMITS.findall(read_proc(pid, "limits"))}
    role_of_child = Role.LOADER if status.startswith(_LOADER_NAME) else Role.CHILD
    return _Process(
        holder=Holder(rank, Role.RANK if is_rank else role_of_child),
        pid=pid,
        private=sizes.get(b"RssAnon", sizes[b"VmRSS"]),  # gVisor has only the total
        shared=sizes.get(b"RssShmem", 0),
        address_space=sizes.get(b"VmSize", 0),
        open_files=open_files,
        open_files_limit=limits.get(b"open files", 0),
        address_space_limit=limits.get(b"address space", 0),
    )


def _count_open_files(pid: int) -> int | None:
    folder = PROC / str(pid) / "fd"
    try:
        return folder.stat().st_size or len(os.listdir(folder))  # noqa: PTH208 - the size is the count since Linux 6.2
    except OSError:
        return None


def _probe(child: _Process, before: _Probe | None, now: float) -> _Probe:
    """Estimate what a child shares with its parent. If the kernel hides that, assume all it had when first seen."""
    maps = mappings.read_maps(child.pid)
    inherited_fraction = mappings.inherited_share(child.pid, maps)
    if inherited_fraction is not None:
        inherited = int(inherited_fraction * child.private)
    else:
        inherited = child.private if before is None else before.inherited
    return _Probe(now, inherited, mappings.summarize(maps))


def _nearest_to_file_limit(processes: Sequence[_Process]) -> _Process:
    return min(processes, key=lambda process: process.open_files_limit - process.open_files)


def _read_shm(by_holder: dict[Holder, list[_Process]], zrun_memory: ZrunMemory) -> Reading:
    size = 0
    free = 0
    with suppress(OSError):
        disk = os.statvfs(SHM)
        size = disk.f_blocks * disk.f_frsize
        free = disk.f_bavail * disk.f_frsize
    shares = {holder: max(process.mapped.shm_bytes for process in group) for holder, group in by_holder.items()}
    return Reading(Resource.SHM, max(0, size - free - zrun_memory.in_shm), free, size, "its size", shares=shares)


def _read_gpu(rank: int, gpu: GpuMemory) -> Reading:
    room = max(0, int(_USABLE_GPU_SHARE * gpu.limit) - gpu.peak)
    return Reading(Resource.GPU_MEMORY, gpu.allocated, room, gpu.limit, "its GPU", Holder(rank))


def _summarize(rank: LiveRank, family: Sequence[_Process]) -> RankUsage:
    in_workers = sum(child.private for child in family[1:])
    nearest = _nearest_to_file_limit(family)
    return RankUsage(
        rank=rank.rank,
        host_bytes=family[0].private + in_workers + max(process.shared for process in family),
        workers_bytes=in_workers,
        open_files=nearest.open_files,
        open_files_limit=nearest.open_files_limit,
        gpu_bytes=rank.gpu.allocated if rank.gpu is not None else None,
    )
