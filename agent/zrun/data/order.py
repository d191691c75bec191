"""A vectorized implementation of the shuffled order in zrun.core.batches.order."""

from typing import Final

import torch

from zrun.core.batches.order import Order

_BLOCK_SIZE: Final = 4096
"""The number of positions computed together."""


def compute_samples(order: Order, start: int, count: int) -> list[int]:
    """Return the same as `order.samples`, much faster for a large `count`."""
    if start < 0 or count < 0 or start + count > order.size:
        raise IndexError(f"positions {start}..{start + count} are not in an epoch of {order.size} samples")
    at = order.permute(torch.arange(start, start + count, dtype=torch.int64, device="cpu"))
    outside = at >= order.size
    while bool(outside.any()):
        at[outside] = order.permute(at[outside])
        outside = at >= order.size
    found: list[int] = at.tolist()
    return found


class CachedShuffle:
    """A shuffled order that computes and caches a block of positions at a time."""

    def __init__(self, size: int, seed: int) -> None:
        self.size = size
        self._seed = seed
        self._block: tuple[int, int, list[int]] = (-1, 0, [])

    def samples(self, epoch: int, start: int, count: int) -> list[int]:
        of, first, block = self._block
        if of != epoch or not (first <= start and start + count <= first + len(block)):
            length = min(max(_BLOCK_SIZE, count), self.size - start)
            first, block = start, compute_samples(Order(self.size, self._seed, epoch), start, length)
            self._block = (epoch, first, block)
        return block[start - first : start - first + count]
