"""Plans which samples of a map-style dataset this rank reads for each batch."""

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

import torch

from zrun.core.batches.batch_id import BatchId
from zrun.formats.batches.order import Order
from zrun.state.data.sampling import Key
from zrun.state.data.shares import Cut
from zrun.watch.objects.indices import KeyedIndices

_BLOCK_SIZE: Final = 4096
"""The number of shuffled positions computed together."""


@dataclass(frozen=True, slots=True)
class BatchPlan:
    """An unread global batch: its id, the batches skipped before it, and this rank's share."""

    batch_id: BatchId
    skipped: list[BatchId]
    cut: Cut
    """The positions of this rank's micro-batches in the global batch, and the weights of their losses."""
    keys: list[list[Key]]
    """The sample keys of each of this rank's micro-batches."""


class Plans:
    """The batch sampler: makes plans as far ahead as DataLoader prefetches, and remembers them until data arrives."""

    def __init__(self, plan: Callable[[int], BatchPlan | None], ordinal_done: int) -> None:
        """An *ordinal* is a batch's number, from 1. With an `ordinal_done` of 40, reading continues after batch 40.

        The function `plan` returns the next batch after an ordinal, or None if the data is exhausted.
        """
        self._make_plan_after = plan
        self._last_ordinal = ordinal_done
        self._in_flight: deque[BatchPlan] = deque()
        """The plans that DataLoader has asked for, and whose data has not arrived yet."""
        self._unrequested: BatchPlan | None = None
        """The next plan, if it was made before DataLoader has asked for it."""

    def _next_plan(self) -> BatchPlan | None:
        if self._unrequested is None:
            self._unrequested = self._make_plan_after(self._last_ordinal)
            if self._unrequested is not None:
                self._last_ordinal = self._unrequested.batch_id.ordinal
        return self._unrequested

    def __iter__(self) -> Iterator[list[list[Key]]]:
        while (plan := self._next_plan()) is not None:
            self._unrequested = None
            self._in_flight.append(plan)
            yield KeyedIndices(plan.keys)

    def peek_next(self) -> BatchPlan | None:
        return self._in_flight[0] if self._in_flight else self._next_plan()

    def pop_oldest(self) -> BatchPlan:
        return self._in_flight.popleft()


def compute_samples(order: Order, start: int, count: int) -> list[int]:
    """A vectorized `order.samples`, which is much faster for a large `count`."""
    if start < 0 or count < 0 or start + count > order.size:
        raise IndexError(f"positions {start}..{start + count} are not in an epoch of {order.size} samples")

    indices = order.permute(torch.arange(start, start + count, dtype=torch.int64, device="cpu"))
    # The permutation covers more than the epoch, so it is applied again until each index lies inside.
    outside = indices >= order.size
    while bool(outside.any()):
        indices[outside] = order.permute(indices[outside])
        outside = indices >= order.size
    samples: list[int] = indices.tolist()
    return samples


class CachedShuffle:
    """A shuffled order that computes and caches a block of positions at a time."""

    def __init__(self, size: int, seed: int) -> None:
        self.size = size
        self._seed = seed
        self._block: tuple[int, int, list[int]] = (-1, 0, [])
        """The epoch, the first position and the samples of the cached block."""

    def samples(self, epoch: int, start: int, count: int) -> list[int]:
        cached_epoch, first, block = self._block
        is_cached = cached_epoch == epoch and first <= start and start + count <= first + len(block)
        if not is_cached:
            length = min(max(_BLOCK_SIZE, count), self.size - start)
            first = start
            block = compute_samples(Order(self.size, self._seed, epoch), start, length)
            self._block = (epoch, first, block)
        return block[start - first : start - first + count]
