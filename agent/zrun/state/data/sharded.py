"""Adapts a dataset with `shards()` and `read(shard, start, count)` to indices that run across all shards."""

from bisect import bisect_right
from collections.abc import Iterator
from itertools import accumulate
from typing import Any

from zrun.core.errors import UsageError


def is_sharded(dataset: Any) -> bool:
    return callable(getattr(dataset, "shards", None)) and callable(getattr(dataset, "read", None))


class ShardedDataset:
    """Wraps a dataset whose `shards()` returns the shard lengths, and whose `read` yields consecutive samples."""

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset
        self.lengths = [int(length) for length in dataset.shards()]
        if any(length < 0 for length in self.lengths):
            raise UsageError("shards() returned a negative shard length")
        self._first = [0, *accumulate(self.lengths)]

    def __len__(self) -> int:
        return self._first[-1]

    def runs(self, indices: list[int]) -> Iterator[Any]:
        """Yield the samples in order, with one `read` for each run of consecutive indices in a shard."""
        at = 0
        while at < len(indices):
            shard = bisect_right(self._first, indices[at]) - 1
            count = 1
            while (
                at + count < len(indices)
                and indices[at + count] == indices[at] + count
                and indices[at + count] < self._first[shard + 1]
            ):
                count += 1
            given = 0
            for sample in self._dataset.read(shard, indices[at] - self._first[shard], count):
                given += 1
                yield sample
                if given == count:
                    break
            if given < count:
                raise UsageError(
                    f"read({shard}, {indices[at] - self._first[shard]}, {count}) returned {given} samples",
                    f"make it agree with shards(), which reports {self.lengths[shard]} samples for shard {shard}",
                )
            at += count
