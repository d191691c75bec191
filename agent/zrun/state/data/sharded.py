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
        self._first_indices = [0, *accumulate(self.lengths)]
        """The first index of each shard, and then the total. The lengths [3, 2] give [0, 3, 5]."""

    def __len__(self) -> int:
        return self._first_indices[-1]

    def read_samples(self, indices: list[int]) -> Iterator[Any]:
        """Yield the samples in order, with one `read` for each run of consecutive indices in a shard.

        With shards of 3 and 2 samples, the indices [1, 2, 3] take `read(0, 1, 2)` and `read(1, 0, 1)`.
        """
        position = 0
        while position < len(indices):
            shard = bisect_right(self._first_indices, indices[position]) - 1
            count = 1
            while (
                position + count < len(indices)
                and indices[position + count] == indices[position] + count
                and indices[position + count] < self._first_indices[shard + 1]
            ):
                count += 1

            start_in_shard = indices[position] - self._first_indices[shard]
            yielded = 0
            for sample in self._dataset.read(shard, start_in_shard, count):
                yielded += 1
                yield sample
                if yielded == count:
                    break
            if yielded < count:
                raise UsageError(
                    f"read({shard}, {start_in_shard}, {count}) returned {yielded} samples",
                    f"make it agree with shards(), which reports {self.lengths[shard]} samples for shard {shard}",
                )
            position += count
