"""Gives new random samples to the DataLoader passes that a resumed script begins before its first update.

A pass draws its workers' seeds and its sampler's numbers at its start, so the new seeds of resume_seeds.py come too
late for it. It gets new ones here, except for an order without replacement, through which the script may skip to the
batch at which it had stopped. If it has skipped nothing by its first update, the rest of that order is shuffled again.

The global generators advance exactly as they would without this, because the set-up may go on with a random split.
A new seed follows from their state and the attempt, so loaders that were equal on all ranks stay equal.
"""

import copy
import hashlib
import sys
import weakref
from collections.abc import Callable, Iterator
from itertools import chain, islice
from typing import Any, Final

from zrun.core.guard import Guard
from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches
from zrun.formats.batches.step_seeds import derive_seeds

_AT_PASS: Final = -1
"""The step number from which the new seeds are derived."""
READ_AHEAD: Final = 1
"""A prefetcher, such as Accelerate's, takes so many batches more than the loop has trained on."""


class ResumeLoaders:
    """`is_due` tells whether a pass that begins now would repeat the numbers of the job's start."""

    def __init__(self, attempt: int, is_due: Callable[[], bool], guard: Guard) -> None:
        self._attempt = attempt
        self._is_due = is_due
        self._guard = guard
        self._shuffled_passes: weakref.WeakSet[Any] = weakref.WeakSet()
        """The iterators whose order comes from torch's global generator."""

    def install(self, hooks: Patches) -> None:
        hooks.observe("dataloader._BaseDataLoaderIter.__init__", self._seed_workers, self._guard)
        hooks.around("RandomSampler.__iter__", self._sample)
        hooks.around("WeightedRandomSampler.__iter__", self._sample)

    def _seed_workers(self, iterator: Any, loader: Any, *_: Any, **__: Any) -> Observation:
        """Replace the seed that the base class has drawn, before its subclass starts the workers."""
        _result, error = yield
        if error is None and _is_plain_shuffle(loader):
            self._shuffled_passes.add(iterator)
        if error is None and loader.num_workers and loader.generator is None and self._is_due():
            iterator._base_seed = self._derive(iterator._base_seed)  # noqa: SLF001 - no public name

    def shuffle_again(self, backward_passes: int) -> None:
        """Call before an update. The batches that a loader's workers have been sent for already stay."""
        if not self._shuffled_passes or not self._is_due():
            return
        seed = self._derive(sys.modules["torch"].initial_seed())
        for iterator in list(self._shuffled_passes):
            if iterator._num_yielded <= max(backward_passes, 1) + READ_AHEAD:  # noqa: SLF001 - no public name
                is_batched = iterator._auto_collation  # noqa: SLF001 - as above
                iterator._sampler_iter = _shuffle(iterator._sampler_iter, seed, is_batched=is_batched)  # noqa: SLF001
        self._shuffled_passes.clear()

    def _sample(self, original: Callable[[Any], Iterator[int]], sampler: Any) -> Iterator[int]:
        twin = self._guard.call(self._copy_with_generator, sampler)
        return original(sampler) if twin is None else self._draw_anew(original, sampler, twin)

    def _copy_with_generator(self, sampler: Any) -> Any:
        """Return a copy of the sampler with a generator of its own, or None if the sampler is to be left alone."""
        if not (sampler.replacement and sampler.generator is None and self._is_due()):
            return None
        torch = sys.modules["torch"]
        state = hashlib.blake2b(bytes(torch.default_generator.get_state().tolist()), digest_size=8).digest()
        is_weighted = isinstance(sampler, torch.utils.data.WeightedRandomSampler)
        twin = copy.copy(sampler)
        twin.generator = torch.Generator(sampler.weights.device if is_weighted else "cpu")
        twin.generator.manual_seed(self._derive(int.from_bytes(state, "little")))
        return twin

    @staticmethod
    def _draw_anew(original: Callable[[Any], Iterator[int]], sampler: Any, twin: Any) -> Iterator[int]:
        next(original(sampler), None)  # both samplers use the global generator only for their first index
        yield from original(twin)

    def _derive(self, seed: int) -> int:
        """Return a seed of 63 bits, like those that a DataLoader draws."""
        return derive_seeds(seed, self._attempt, _AT_PASS).torch >> 1


def _is_plain_shuffle(loader: Any) -> bool:
    """Any other sampler may skip batches itself, or give its order a meaning."""
    data = sys.modules["torch"].utils.data
    sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    if type(sampler) is data.BatchSampler:
        sampler = sampler.sampler
    is_permutation = type(sampler) is data.RandomSampler and not sampler.replacement
    return (is_permutation or type(sampler) is data.SubsetRandomSampler) and sampler.generator is None


def _shuffle(rest: Iterator[Any], seed: int, *, is_batched: bool) -> Iterator[Any]:
    """Yield the same indices in another order, and in batches of the same sizes. It runs on the thread that reads."""
    torch = sys.modules["torch"]
    batches = list(rest)
    indices = list(chain.from_iterable(batches)) if is_batched else batches
    order = torch.randperm(len(indices), generator=torch.Generator("cpu").manual_seed(seed), device="cpu")
    shuffled = map(indices.__getitem__, order.tolist())
    if is_batched:
        for batch in batches:
            yield list(islice(shuffled, len(batch)))
    else:
        yield from shuffled
