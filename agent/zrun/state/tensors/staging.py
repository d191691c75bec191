"""Copies a rank's shards to host memory, so that training can continue while they are written.

The buffers are reused, so only the first save pays for page faults. For a GPU, they are pinned at the third save.
"""

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, NamedTuple

import torch

from zrun.core import env
from zrun.core.errors import CheckpointError
from zrun.core.ipc.heartbeat import RankMemory
from zrun.restart.models.byte_view import aligned, dense
from zrun.state.tensors import allowance
from zrun.watch.objects.devices import accelerators, synchronize
from zrun.watch.objects.host_memory import HostBuffer, allocate_host, copy_to_host
from zrun.watch.objects.shards import Shard

_PIECE_BYTES: Final = 16 << 20
"""Large tensors are copied in pieces of this many bytes, so that threads share them evenly."""
_MIN_THREADED_BYTES: Final = 64 << 20
_MAX_THREADS: Final = 4
"""A few cores saturate the memory bandwidth."""
_UNPINNED_COPIES: Final = 2
"""Pinning takes longer than it saves in one copy, and a short job makes only two: its initial and final checkpoint."""

Pair = tuple[torch.Tensor, torch.Tensor]
"""The (target, source) of one copy."""
Spread = Callable[[Callable[[Any], Any], Iterable[Any]], Iterable[Any]]
"""A `map` that may use several threads."""


def cores_per_rank(world_size: int) -> int:
    """Return the number of usable cores per rank on this node, rounded down, possibly to 0."""
    local_ranks = int(env.of_rank("LOCAL_WORLD_SIZE") or world_size)
    cores = len(os.sched_getaffinity(0))
    # Under srun, each task counts as a node. Slurm may not have bound the tasks on one host to CPUs of their own.
    if (nodes := allowance.nodes_on_host()) > 1:
        cores = min(cores, int(env.get("SLURM_CPUS_ON_NODE") or cores) // nodes)
    return cores // max(1, local_ranks)


def staging_limit() -> float:
    """How many bytes this node's ranks may allocate for copies, within the memory budget."""
    return allowance.allowed_bytes(RankMemory.STAGING)


def copy_threads(cores: int) -> int:
    """How many threads should share a copy in host memory."""
    return max(1, min(_MAX_THREADS, cores))


class _ShardId(NamedTuple):
    """Identifies a shard from one copy to the next."""

    key: str
    size: int


class StagingBuffers:
    """Reusable host buffers, filled by up to `cores` threads. Each copy overwrites the previous one."""

    def __init__(self, cores: int = 1, unpinned_copies: int = _UNPINNED_COPIES) -> None:
        self._threads = copy_threads(cores)
        self._unpinned_copies = unpinned_copies
        self._copy_count = 0
        """How often the buffers have been filled. They are pinned once this exceeds `_unpinned_copies`."""
        self._unpinned: list[torch.Tensor] = []
        self._pinned: list[HostBuffer] = []
        """The buffers that have moved here from `_unpinned`. Creating a HostBuffer pins its memory for a GPU."""
        self._ranges: dict[_ShardId, torch.Tensor] = {}
        """The bytes of a buffer that belong to each shard."""
        self.bytes = 0
        """The amount of host memory allocated."""

    def copy(self, shards: Mapping[int, Shard]) -> dict[int, torch.Tensor]:
        """Return contiguous CPU copies of the shards, under the same indices.

        Raises CheckpointError if a tensor cannot be saved or memory runs out.
        """
        sources = {index: dense(shard.local) for index, shard in shards.items()}
        try:
            targets = self._host_tensors(shards)
            copy_pairs([(targets[index], source) for index, source in sources.items()], self._threads)
        except (MemoryError, OSError, OverflowError, RuntimeError) as error:
            self.release()
            wanted = sum(shard.bytes for shard in shards.values())
            raise CheckpointError(
                f"cannot copy this rank's {wanted} bytes to host memory: {str(error).splitlines()[0]}"
            ) from error
        return targets

    def release(self) -> None:
        """Free the buffers."""
        self._ranges = {}
        self._unpinned = []
        self._pinned = []
        self._copy_count = 0
        self.bytes = 0
        allowance.report_staged(0)

    def _host_tensors(self, shards: Mapping[int, Shard]) -> dict[int, torch.Tensor]:
        """Return a host tensor for each shard. Buffers are reused, unless they are over twice as large as needed."""
        shard_ids = {index: _ShardId(shard.key, shard.bytes) for index, shard in shards.items() if shard.bytes}
        if self.bytes > 2 * sum(aligned(shard_id.size) for shard_id in shard_ids.values()):
            self.release()

        new_ids = [shard_id for shard_id in dict.fromkeys(shard_ids.values()) if shard_id not in self._ranges]
        if new_ids:
            self._add_buffer(new_ids)

        self._copy_count += 1
        while self._unpinned and self._copy_count > self._unpinned_copies:
            devices = accelerators(shard.local for shard in shards.values())
            self._pinned.append(HostBuffer(self._unpinned.pop(), devices))
        allowance.report_staged(self.bytes)

        tensors = {}
        for index, shard in shards.items():
            if index in shard_ids:
                tensors[index] = self._ranges[shard_ids[index]].view(shard.local.dtype).view(shard.local.shape)
            else:  # it has no elements
                tensors[index] = torch.empty(shard.local.shape, dtype=shard.local.dtype, device="cpu")
        return tensors

    def _add_buffer(self, shard_ids: list[_ShardId]) -> None:
        """Allocate one buffer, and divide it among these shards."""
        size = sum(aligned(shard_id.size) for shard_id in shard_ids)
        buffer = allocate_host(size)
        self._unpinned.append(buffer)
        self.bytes += size

        offset = 0
        for shard_id in shard_ids:
            self._ranges[shard_id] = buffer[offset : offset + shard_id.size]
            offset += aligned(shard_id.size)


def copy_pairs(pairs: Sequence[Pair], threads: int) -> None:
    """Copy each (target, detached source) and wait until all copies are complete.

    Device copies are issued by the calling thread, because the current stream is per thread.
    """
    on_device = [(target, source) for target, source in pairs if not source.is_cpu]
    for target, source in on_device:
        copy_to_host(target, source)
    _copy_on_host([(target, source) for target, source in pairs if source.is_cpu], threads)
    synchronize(accelerators(source for _, source in on_device))


def _copy_on_host(pairs: list[Pair], threads: int) -> None:
    if threads == 1 or sum(target.nbytes for target, _ in pairs) < _MIN_THREADED_BYTES:
        _copy_all(pairs)
        return

    pieces = [piece for target, source in pairs for piece in _pieces(target, source)]
    pieces_by_thread: list[list[Pair]] = [[] for _ in range(threads)]
    bytes_by_thread = [0] * threads
    for piece in pieces:
        least_loaded = bytes_by_thread.index(min(bytes_by_thread))
        pieces_by_thread[least_loaded].append(piece)
        bytes_by_thread[least_loaded] += piece[0].nbytes
    with ThreadPoolExecutor(threads, "zrun-copy") as pool:
        for future in [pool.submit(_copy_all, thread_pieces) for thread_pieces in pieces_by_thread]:
            future.result()


def _pieces(target: torch.Tensor, source: torch.Tensor) -> Sequence[Pair]:
    if target.nbytes <= _PIECE_BYTES or not source.is_contiguous():
        return [(target, source)]
    piece_elements = _PIECE_BYTES // target.element_size()
    return list(
        zip(torch.split(target.view(-1), piece_elements), torch.split(source.view(-1), piece_elements), strict=True)
    )


def _copy_all(pairs: list[Pair]) -> None:
    for target, source in pairs:
        target.copy_(source, non_blocking=True)
