"""Finds the length of a DataLoader without calling a sampler of the script's, whose `__len__` may shuffle the data.

A verdict on ranks that have taken different paths gives these lengths. For a stream or an unknown length, it gives the
batches read so far. It has no figures for a node whose ranks have all exited with 0.
"""

import weakref
from contextlib import suppress
from typing import Any

from torch.utils.data import BatchSampler, DistributedSampler, RandomSampler, SequentialSampler, SubsetRandomSampler

from zrun.core.hooks.dynamo import Observation


class LoaderLengths:
    """Knows the length if the sampler is torch's own, or if the script or its framework has called `len(loader)`."""

    def __init__(self) -> None:
        self._by_sampler: dict[int, int] = {}
        """By id, because a sampler need not be hashable."""

    def observe_len(self, loader: Any) -> Observation:
        length, error = yield
        if error is not None:
            return
        with suppress(TypeError, AttributeError):  # a list has no weak references, and a subclass may have no sampler
            sampler = loader._index_sampler  # noqa: SLF001
            if id(sampler) not in self._by_sampler:
                weakref.finalize(sampler, self._by_sampler.pop, id(sampler), None)
            self._by_sampler[id(sampler)] = length

    def of_pass(self, iterator: Any) -> int | None:
        sampler: Any = getattr(iterator, "_index_sampler", None)
        source = sampler.sampler if type(sampler) is BatchSampler else sampler
        if type(source) in {DistributedSampler, RandomSampler, SequentialSampler, SubsetRandomSampler, list, range}:
            return len(sampler)
        return self._by_sampler.get(id(sampler))
