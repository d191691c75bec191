"""Finds and copies what a stored chunk of a tensor has in common with the shard that a rank wants.

If the chunk has the elements 2 to 5 of a vector and the shard 4 to 7, their overlap is `[(4, 6)]`. The chunk's last two
elements then become the shard's first two.
"""

import torch

from zrun.formats.checkpoint.manifest import Chunk
from zrun.watch.objects.shards import Shard

Bounds = list[tuple[int, int]]
"""A part of a tensor: its [begin, end) along each axis, counted in the whole tensor."""


def find_overlap(chunk: Chunk, shard: Shard) -> Bounds | None:
    """Return the part of the tensor that both have, or None if they share nothing."""
    if 0 in chunk.shape:
        return None
    shared: Bounds = []
    for chunk_start, chunk_size, shard_start, shard_size in zip(
        chunk.offsets, chunk.shape, shard.offsets, shard.local.shape, strict=True
    ):
        begin = max(chunk_start, shard_start)
        end = min(chunk_start + chunk_size, shard_start + shard_size)
        if begin >= end:
            return None
        shared.append((begin, end))
    return shared


def part_of_shard(shard: Shard, overlap: Bounds) -> torch.Tensor:
    """Return a view of the shard's elements within `overlap`."""
    part = shard.local.detach()
    for axis, (begin, end) in enumerate(overlap):
        part = part.narrow(axis, begin - shard.offsets[axis], end - begin)
    return part


def copy_overlap(chunk: Chunk, dtype: torch.dtype, shard: Shard, overlap: Bounds, data: torch.Tensor) -> None:
    """Copy the `overlap` into the shard from `data`, which has the bytes of the whole chunk."""
    source = data.view(dtype).view(chunk.shape)
    target = shard.local.detach()
    for axis, (begin, end) in enumerate(overlap):
        source = source.narrow(axis, begin - chunk.offsets[axis], end - begin)
        target = target.narrow(axis, begin - shard.offsets[axis], end - begin)
    for axis, stride in enumerate(target.stride()):
        # After `expand`, all elements on an axis share their memory. `copy_` refuses that, so copy only the first.
        if stride == 0 and target.shape[axis] > 1:
            source = source.narrow(axis, 0, 1)
            target = target.narrow(axis, 0, 1)
    with torch.no_grad():
        target.copy_(source)
