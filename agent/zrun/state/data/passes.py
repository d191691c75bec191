"""Reads one epoch of a script's own DataLoader for a Session, starting at any batch.

To resume at batch 500, `IndexedPass` draws the sampler's order, and gives the loader only the indices from that batch
on. Each read is seeded by its position, so batch 500 gets the same random numbers as if all before it had been read.
"""

import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import count, islice, tee
from typing import Any, Final

from zrun.core.diagnosis.script_errors import calls_script
from zrun.core.errors import UsageError
from zrun.core.hooks.patches import require
from zrun.state.data.generators import find_seeders
from zrun.state.data.loader_parts import length_of, sampler_attribute, unwrap, wrapper_chain_of
from zrun.state.data.sampler_swap import sampling_with
from zrun.state.data.seeding import GlobalSeeds, PrivateRng, SeededRequest, seed_sample
from zrun.watch.objects.digests import sampled_digest

END: Final = object()
"""Returned instead of a batch at the end of the epoch."""
_MAX_DRAWN_BATCHES: Final = 1_000_000
"""A longer sampler is treated as endless, and drawn in chunks."""
_CHUNK: Final = 64
"""The number of batches that are drawn at a time from an endless sampler."""
_UNWRAP_HINT: Final = "pass the DataLoader itself, and do the wrapper's work in the loop"


@dataclass(frozen=True, slots=True)
class EpochPlan:
    """Says where a pass starts, what it skips and how it is seeded. Positions count the epoch's batches from 0."""

    start: int
    quarantined: frozenset[int]
    """The positions to skip, because their batches have made the job fail."""
    seed: Callable[[int], int]
    """The seed for reading a position of a map-style dataset."""
    order_seeds: GlobalSeeds
    """For streams and samplers, which may need the same random numbers on all ranks."""
    on_order: Callable[[bool], None]
    """Called before the first read, with whether the order of the whole epoch has been drawn."""
    on_pass: Callable[[int, Any], None]
    """Called for each position, even if it is skipped, with its indices or, for a stream, its batch."""
    digest: Callable[[Any], int | None] = sampled_digest
    """Returns the digest of such indices or such a batch, or None if it cannot be taken."""

    def identify(self, upcoming: tuple[int, Any] | None) -> list[int] | None:
        """Given the next position and what is there, return that position and its digest, if both are known."""
        if upcoming is None:
            return None
        position, content = upcoming
        digest = self.digest(content)
        return None if digest is None else [position, digest]


class _LookAhead:
    """Knows which batch the script gets next, however far the loader has prefetched.

    It splits one sequence of (position, indices) into two copies. The loader takes one at its own pace, and the other
    advances with the script's reads.
    """

    def __init__(self) -> None:
        self.upcoming: tuple[int, Any] | None = None
        """The position and indices of the script's next batch. None before `split` and at the end."""
        self.current_indices: Any = None
        self.lock = threading.RLock()
        """Guards both copies. `tee` is not thread-safe, and a wrapper may read in a thread."""
        self._script_copy: Iterator[tuple[int, Any]] = iter(())

    def split(self, sequence: Iterator[tuple[int, Any]]) -> Iterator[tuple[int, Any]]:
        """Return the loader's copy."""
        for_loader, self._script_copy = tee(sequence)
        self.upcoming = next(self._script_copy, None)
        return for_loader

    def begin_read(self) -> None:
        if self.upcoming is None:
            self.current_indices = None
        else:
            _, self.current_indices = self.upcoming

    def end_read(self) -> None:
        with self.lock:
            self.upcoming = next(self._script_copy, None)


class IndexedPass:
    """One pass over a map-style dataset. It filters the sampler's indices, so skipped samples are not loaded.

    The first `read` sets up this chain, through which the DataLoader pulls the indices of each batch:

        the sampler -> _draw_remaining (skips) -> _feed_indices (seeds) -> the DataLoader -> read

    The script may pass a *wrapper* around its DataLoader, such as a prefetcher. That may read ahead, also in a thread,
    but must yield one batch for each that it reads.
    """

    def __init__(self, loader: Any, plan: EpochPlan) -> None:
        self._loader = loader
        self._dataloader = unwrap(loader)
        self._plan = plan
        self._sampler = getattr(self._dataloader, sampler_attribute(self._dataloader))
        self._batches: Iterator[Any] | None = None
        self._look_ahead = _LookAhead()
        self._training_thread = threading.get_ident()

        # These matter only with a wrapper.
        self._wrapper_name = type(loader).__name__ if len(wrapper_chain_of(loader)) > 1 else ""
        """The class name of the wrapper around the DataLoader, or "" if there is none."""
        self._undelivered: deque[int] = deque()
        """The positions of the batches that the DataLoader has begun to read, and the wrapper has yet to receive."""
        self._is_feeding = False
        """The loader has begun to take its indices from `_feed_indices`."""

    @property
    def current(self) -> Any:
        """The indices of the batch that was read last, or that could not be read."""
        return self._look_ahead.current_indices

    @calls_script
    def read(self) -> Any:
        """Return the next batch, or END. Raises UsageError if a wrapper drops batches or starts no new pass."""
        self._look_ahead.begin_read()
        if not self._wrapper_name:
            batch = self._start_and_read() if self._batches is None else next(self._batches, END)
            # If the loader ends while the sampler has batches left, the epoch would silently be cut short.
            if batch is END and self._look_ahead.upcoming is not None:
                raise RuntimeError("the dataset or collate_fn raised StopIteration")
            self._look_ahead.end_read()
            return batch

        # With a wrapper, hook torch's iterator during this read, to see each batch that the wrapper takes from it.
        delivery_hook = require("session-loader")  # raises UsageError if the user has disabled that hook
        delivery_hook.around("_BaseDataLoaderIter.__next__", self._seed_for_wrapper)
        try:
            batch = self._start_and_read() if self._batches is None else next(self._batches, END)
        finally:
            delivery_hook.remove()

        if not self._is_feeding:  # as with a wrapper that has called iter(loader) in its constructor
            raise UsageError(
                f"{self._wrapper_name} does not start a new pass over its DataLoader in __iter__", _UNWRAP_HINT
            )
        if batch is END and self._look_ahead.upcoming is not None:
            raise UsageError(f"{self._wrapper_name} yields fewer batches than its DataLoader", _UNWRAP_HINT)
        self._look_ahead.end_read()
        return batch

    def _start_and_read(self) -> Any:
        """Start the loader with `_feed_indices` in the place of its sampler, and return the first batch or END."""
        attribute = sampler_attribute(self._dataloader)
        with sampling_with(self._dataloader, attribute, lambda: self._feed_indices(iter(self._sampler))):
            self._batches = iter(self._loader)
            return next(self._batches, END)  # Accelerate starts iterating only now

    def has_next(self) -> bool:
        """Return whether a batch is left. If not, exhaust the loader, and raise UsageError if a wrapper has more."""
        if self._look_ahead.upcoming is None and self._batches is not None:
            extra = next(self._batches, END)  # the loader stops its workers and counts the epoch
            if extra is not END and self._wrapper_name:
                raise UsageError(f"{self._wrapper_name} yields more batches than its DataLoader", _UNWRAP_HINT)
        return self._look_ahead.upcoming is not None

    def state_dict(self) -> dict[str, Any]:
        """Identify the next batch by its position and a digest of its indices."""
        return {"next": self._plan.identify(self._look_ahead.upcoming)}

    def close(self) -> None:
        self._batches = None

    def _feed_indices(self, order: Iterator[Any]) -> Iterator[Any]:
        """Yield the indices of each batch to the loader, and seed whichever process will read them."""
        requests = self._look_ahead.split(self._draw_remaining(order))
        seeders = find_seeders(self._dataloader.dataset, self._dataloader.collate_fn)
        self._is_feeding = True
        self._undelivered.clear()
        self._look_ahead.begin_read()  # the first read is under way, and only now are its indices known

        while True:
            with self._look_ahead.lock:
                request = next(requests, None)
            if request is None:
                return

            position, indices = request
            if self._wrapper_name and self._is_training_thread():
                self._undelivered.append(position)
            if self._dataloader.num_workers:
                # `own` also seeds the generators that belong to the worker's dataset and collate_fn.
                yield SeededRequest(indices, self._plan.seed(position), own=True)
            else:
                # Without workers, the DataLoader loads the batch in this thread, as soon as it has the indices.
                if self._is_training_thread():
                    seed_sample(self._plan.seed(position), seeders)
                yield indices

    def _draw_remaining(self, order: Iterator[Any]) -> Iterator[tuple[int, Any]]:
        """Yield the position and the indices of each batch that is not skipped.

        The whole order is drawn at once, so that it depends neither on prefetching nor on the steps in between. An
        endless sampler is drawn in chunks instead, with random numbers that are separate from the script's.
        """
        plan = self._plan
        length = length_of(self._sampler)
        # For a sampler of 1000 batches, ask for 1064. Getting fewer than that proves that the whole order is drawn.
        limit = _CHUNK + (length if length is not None and length <= _MAX_DRAWN_BATCHES else 0)
        # Copy each list, because a batch sampler may refill the same one for its next batch.
        order = (list(indices) if type(indices) is list else indices for indices in order)
        drawn = deque(islice(order, limit))
        plan.on_order(len(drawn) < limit)

        generators = PrivateRng(plan.order_seeds)
        for position in count():
            if not drawn:
                # Draw an endless sampler's next chunk. A finite sampler yields nothing here, which ends the pass.
                with generators.use() if self._is_training_thread() else nullcontext():
                    drawn.extend(islice(order, _CHUNK))
                if not drawn:
                    return
            indices = drawn.popleft()
            plan.on_pass(position, indices)
            if position >= plan.start and position not in plan.quarantined:
                yield position, indices

    def _seed_for_wrapper(self, original: Callable[[Any], Any], batches: Any) -> Any:
        """Wrap `__next__` of torch's iterator, to seed again as the wrapper receives a batch.

        The wrapper may augment the batch, and the result must not depend on how far it has read ahead.
        """
        batch = original(batches)
        # The hook sees the iterators of all DataLoaders, so ignore those over another dataset.
        if self._is_training_thread() and batches._dataset is self._dataloader.dataset and self._undelivered:  # noqa: SLF001
            # The negative position gives a seed that differs from those of the dataset's reads.
            seed_sample(self._plan.seed(-1 - self._undelivered.popleft()))
        return batch

    def _is_training_thread(self) -> bool:
        """Only that thread may seed. Another would change the script's generators in the middle of a step."""
        return threading.get_ident() == self._training_thread


def start_workers(loader: Any) -> None:
    """Start persistent workers without reading anything."""
    base = unwrap(loader)
    with sampling_with(base, sampler_attribute(base), lambda: iter(())):
        iter(base)
