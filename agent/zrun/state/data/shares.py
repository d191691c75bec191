"""Computes each rank's share of a global batch, and its division into micro-batches."""

from dataclasses import dataclass, field
from typing import Any

from zrun.core.batches.batch_id import BatchId


@dataclass(frozen=True, slots=True)
class Share:
    """One rank's share of one global batch."""

    batch_id: BatchId
    data: Any
    """What the script gets: the list `parts` if the Loader has a `micro_batch`, and otherwise the only part."""
    parts: list[Any]
    """The micro-batches."""
    part_weights: list[float]
    """The factor for each micro-batch's mean loss, so that the gradient is that of the mean over the global batch."""
    samples: int
    weight: float
    """The sum of `part_weights`."""
    skipped: list[BatchId] = field(default_factory=list)
    """The quarantined batches just before this one."""
    indices: Any = None
    """The dataset indices of this rank's samples, unless the data is a stream."""


@dataclass(frozen=True, slots=True)
class Cut:
    """One rank's micro-batches. Every rank has the same number, and some may be empty.

    `ranges` are [start, stop) positions in the global batch. If each mean loss is multiplied by its weight, gradients
    averaged over ranks equal those of the mean over the global batch.
    """

    ranges: list[tuple[int, int]]
    weights: list[float]

    @property
    def samples(self) -> int:
        return sum(stop - start for start, stop in self.ranges)


def share_of(size: int, rank: int, world_size: int) -> tuple[int, int]:
    """[start, stop) of one rank's contiguous share; the first `size % world_size` ranks have one sample more."""
    base, remainder = divmod(size, world_size)
    start = rank * base + min(rank, remainder)
    return start, start + base + (rank < remainder)


def split_global_batch(size: int, rank: int, world_size: int, micro_batch: int | None) -> Cut:
    """One rank's share of a batch of `size`, in micro-batches of at most `micro_batch` samples (None: just one).

    With 5 samples, 2 ranks and micro-batches of 2:

        rank 0    ranges (0, 2) and (2, 3)    weights 0.8 and 0.4
        rank 1    ranges (3, 5) and (5, 5)    weights 0.8 and 0.0
    """
    start, stop = share_of(size, rank, world_size)
    # `-(-a // b)` rounds up. The largest share sets the number of micro-batches for all ranks.
    largest = -(-size // world_size)
    part_size = micro_batch or largest
    ranges: list[tuple[int, int]] = []
    for number in range(-(-largest // part_size)):
        first = min(start + number * part_size, stop)
        ranges.append((first, min(first + part_size, stop)))
    return Cut(ranges, [(last - first) * world_size / size for first, last in ranges])
