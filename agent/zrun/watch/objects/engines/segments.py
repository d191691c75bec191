"""Converts ranges of flattened parameters to rectangular shards.

DeepSpeed and FSDP1 give each rank such a range, its *segment*. After the conversion, checkpoints hold every tensor in
its original shape, and load at any world size and under any other strategy.

For example, elements 2 to 9 of a 3 x 4 parameter become the three shards a, b and c:

    . . a a
    b b b b
    c c . .
"""

import math
from collections.abc import Iterator, Sequence

import torch

from zrun.core.errors import CheckpointError
from zrun.watch.objects.engines.adapter import Segment
from zrun.watch.objects.shards import Replication, Shard

Box = tuple[tuple[int, ...], tuple[int, ...]]
"""A rectangular part of a tensor: its offset and its size along each axis."""


def shards_of(name: str, tensor: torch.Tensor, segment: Segment) -> list[Shard]:
    """Return views of the segment's elements in `tensor`. An empty segment gives one empty shard."""
    shape = tuple(segment.shape)
    plain = tensor.detach()
    if not segment.length:
        return [Shard(name, shape, (0,) * len(shape), plain.new_empty([0] * max(1, len(shape))), Replication.OWN)]
    # The segment begins at `start` in the flattened parameter, and at `offset` in `tensor`. It must fit into both.
    for first, size in ((segment.start, math.prod(shape)), (segment.offset, plain.numel())):
        if not 0 <= first < first + segment.length <= size:
            raise CheckpointError(f"{name}: a segment of {segment.length} elements at {first} exceeds the size {size}")

    # A segment counts elements in memory order, which differs from the axes' order in a channels_last tensor. So cut
    # the boxes in memory order, and then restore the axes.
    flat = plain.permute(_memory_order(plain.stride())).view(-1)
    order = _memory_order(segment.strides) if segment.strides else list(range(len(shape)))
    inverse_order = [order.index(axis) for axis in range(len(shape))]

    shards = []
    position = segment.offset
    for offsets, sizes in _boxes(tuple(shape[axis] for axis in order), segment.start, segment.start + segment.length):
        local = flat.narrow(0, position, math.prod(sizes)).view(sizes).permute(inverse_order)
        shards.append(Shard(name, shape, tuple(offsets[axis] for axis in inverse_order), local, Replication.OWN))
        position += local.numel()
    return shards


def _memory_order(strides: Sequence[int]) -> list[int]:
    """Return the axes from the outermost in memory to the innermost."""
    return sorted(range(len(strides)), key=lambda axis: -strides[axis])


def _boxes(shape: tuple[int, ...], start: int, stop: int) -> Iterator[Box]:
    """Cover the row-major range [start, stop) in order: the end of a row, whole rows, and the start of a row."""
    if not shape:
        yield (), ()
        return

    inner = shape[1:]
    width = math.prod(inner)
    while start < stop:
        row, column = divmod(start, width)
        if not column and (rows := (stop - start) // width):
            # Whole rows form one box, like b in the example.
            yield (row, *(0 for _ in inner)), (rows, *inner)
            start += rows * width
        else:
            # A part of one row, like a or c, is a range in a tensor with one axis fewer.
            count = min(stop - start, width - column)
            for offsets, sizes in _boxes(inner, column, column + count):
                yield (row, *offsets), (1, *sizes)
            start += count
