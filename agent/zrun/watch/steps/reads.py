"""Wraps two methods of torch's DataLoader iterator, and calls the features that listen to them (read_listener.py).

    a request   `_next_index` takes one batch's indices from the sampler. With workers, requests run ahead of the reads.
    a read      `__next__` hands one batch to the script.

A listener may `prepare` a request and change its indices (`request`). It may `observe` a read, `serve` a batch in its
place, or hear that it has `failed`.

Each method is wrapped once for all features, so that they run in a fixed order, and share one record of each pass
over the loader. This module changes no batch itself, and imports none of its listeners.
"""

import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import torch
from torch.utils.data import IterableDataset

from zrun.core.guard import Guard
from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches
from zrun.core.ipc.heartbeat import Phase
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.read_listener import ORDER, OwnRequests, PassRecord, ReadListener
from zrun.watch.steps.training import Training, training_of

_READ: Final = "_BaseDataLoaderIter.__next__"
_REQUEST: Final = "_BaseDataLoaderIter._next_index"
_Outcome = tuple[Any, BaseException | None]
"""The batch or the exception of a read."""


class Reads:
    """Calls the listeners. There is one per process, because it patches a class of torch.

    The loops over the listeners run for every batch. They therefore use `try` and `guard.absorbs`, which has the effect
    of `with guard` without its two calls: an exception switches that listener off, and the read goes on.
    """

    def __init__(self) -> None:
        self._listeners: dict[ReadListener, tuple[Patches, RankContext]] = {}
        self._wrappers: dict[str, Patches] = {}
        """The patch that is in place on `_READ` and on `_REQUEST`, by that name."""
        self._records: weakref.WeakKeyDictionary[Any, PassRecord] = weakref.WeakKeyDictionary()
        self._training: Training | None = None
        self._guard = Guard("following a loader's reads", print)

        # The listeners' functions by kind. `_arrange` builds these lists, so that a read need not sort or filter.
        self._preparing: list[tuple[Guard, Callable[..., None]]] = []
        self._requesting: list[tuple[Guard, Callable[..., Any]]] = []
        self._observing: list[tuple[Guard, Callable[..., Observation]]] = []
        self._serving: list[Callable[..., Any]] = []
        self._failing: list[tuple[Guard, Callable[..., None]]] = []

    # Adding and removing listeners

    def listen(self, patches: Patches, rank: RankContext, listener: ReadListener) -> None:
        """Call `listener` until the feature's `patches` are removed."""
        self._listeners[listener] = patches, rank
        patches.on_remove(partial(self._forget, listener))
        self._arrange()

    def _forget(self, listener: ReadListener) -> None:
        del self._listeners[listener]
        self._arrange()

    def _arrange(self) -> None:
        """Rebuild the wrappers and the lists of functions, after a listener has come or gone."""
        # Use the newest listener's RankContext, because a forked worker installs its features with a new context.
        ranks = [rank for _, rank in self._listeners.values()]
        if ranks and self._training is not training_of(ranks[-1]):
            self._training = training_of(ranks[-1])
            self._guard = Guard(self._guard.name, ranks[-1].warn)

        readers = self._attach(_READ, self._read)
        requesters = self._attach(_REQUEST, self._request)
        self._preparing = [(listener.guard, listener.prepare) for listener in requesters if listener.prepare]
        self._requesting = [(listener.guard, listener.request) for listener in reversed(requesters) if listener.request]
        self._observing = [(listener.guard, listener.observe) for listener in readers if listener.observe]
        # `_read` wraps these from the inside out, so the first in ORDER ends up outermost and is called first.
        self._serving = [listener.serve for listener in reversed(readers) if listener.serve]
        self._failing = [(listener.guard, listener.failed) for listener in reversed(readers) if listener.failed]

    def _attach(self, target: str, wrapper: Callable[..., Any]) -> list[ReadListener]:
        """Return the listeners that use a method, in order. Wrap it if there are any, and otherwise unwrap it."""
        # A feature's `targets` are the methods that it declares in the hook table (core/hooks/table.py).
        patches_by_listener = {
            listener: patches for listener, (patches, _) in self._listeners.items() if target in patches.targets()
        }
        if patches_by_listener and target not in self._wrappers:
            # The wrapper gets its own Patches, because it must stay for the other listeners if the first is removed.
            first = next(iter(patches_by_listener.values()))
            self._wrappers[target] = Patches(first.feature, first.module)
            self._wrappers[target].around(target, wrapper)
        elif not patches_by_listener and target in self._wrappers:
            self._wrappers.pop(target).remove()
        return sorted(patches_by_listener, key=lambda listener: ORDER.index(patches_by_listener[listener].feature.name))

    def passes_being_read(self) -> list[PassRecord]:
        """Return the passes in which a thread is waiting for a batch. Any thread may call this."""
        records = (self._records.get(iterator) for key in self._records.keyrefs() if (iterator := key()) is not None)
        return [record for record in records if record is not None and record.is_being_read]

    # Following a pass. `_request` and `_read` are the two wrappers, and `original` is torch's method.

    def _begin_pass(self, iterator: Any) -> PassRecord:
        is_stream = isinstance(getattr(iterator, "_dataset", None), IterableDataset)
        record = PassRecord(is_stream, isinstance(getattr(iterator, "_index_sampler", None), OwnRequests))
        self._records[iterator] = record
        self._classify(record)
        return record

    def _classify(self, record: PassRecord) -> None:
        """Decide what the pass is read for. After an error, nothing counts as training data."""
        record.in_training_thread = False
        record.is_evaluation = True
        if self._training is None or self._guard.disabled:
            return
        try:
            record.is_evaluation = not torch.is_grad_enabled() or self._training.rank.phase()[0] is Phase.EVAL
            record.in_training_thread = self._training.in_training_thread()
        except Exception as failure:
            if not self._guard.absorbs(failure):
                raise

    def _request(self, original: Callable[[Any], Any], iterator: Any) -> Any:
        """Take one batch's indices from the sampler of `iterator`, and let the listeners change them."""
        record = self._records.get(iterator)
        # With persistent workers, torch reuses the iterator, so a new pass shows only in its counters being 0 again.
        was_reset = getattr(iterator, "_send_idx", None) == 0 and not getattr(iterator, "_num_yielded", 0)
        if record is None or was_reset:
            record = self._begin_pass(iterator)
        if record.is_ignored:  # zrun reads this loader for itself
            return original(iterator)

        # Through the record, `prepare` may have batches skipped, or end the pass.
        record.batches_to_skip = 0
        for guard, prepare in self._preparing:
            try:
                if not guard.disabled:
                    prepare(iterator, record)
            except Exception as failure:
                if not guard.absorbs(failure):
                    raise

        if record.is_empty:
            raise StopIteration
        for _ in range(record.batches_to_skip):
            original(iterator)
        indices = original(iterator)
        # Only `_end_read` removes noted indices, so they would pile up unless reads are wrapped too.
        if not record.is_stream and _READ in self._wrappers:
            record.note_request(iterator, indices)

        for guard, change_indices in self._requesting:
            try:
                if not guard.disabled:
                    indices = change_indices(iterator, record, indices)
            except Exception as failure:
                if not guard.absorbs(failure):
                    raise
        return indices

    def _read(self, original: Callable[[Any], Any], iterator: Any) -> Any:
        """Read one batch through all `serve` functions. Each may call the next, or return a batch of its own.

        With the functions a and b, the calls nest as a -> b -> `_observe` -> torch's `__next__`.
        """
        read = partial(self._observe, original)
        for serve in self._serving:
            read = partial(serve, read)
        return read(iterator)

    def _observe(self, original: Callable[[Any], Any], iterator: Any) -> Any:
        """Read one batch. Each observer runs up to its `yield` before the read, and to its end afterwards."""
        record = self._records.get(iterator) or self._begin_pass(iterator)
        if record.is_ignored:
            return original(iterator)

        self._classify(record)
        # Workers normally deliver in order, so this read will return request number `_rcvd_idx`. With `in_order=False`
        # the indices stay unknown until `_end_read`. Without workers, `_request` sets them during the read.
        in_order = getattr(iterator, "_in_order", True)
        record.indices = record.indices_in_workers.get(getattr(iterator, "_rcvd_idx", -1)) if in_order else None

        paused: list[tuple[Guard, Observation]] = []
        outcome: _Outcome = (None, None)
        try:
            for guard, observe in self._observing:
                try:
                    if guard.disabled:
                        continue
                    observation = observe(iterator, record)
                    has_returned = next(observation, True)  # None if the observer has paused at its `yield`
                    if not has_returned:
                        paused.append((guard, observation))
                except Exception as failure:
                    if not guard.absorbs(failure):
                        raise
            record.is_being_read = True
            outcome = (original(iterator), None)
            return outcome[0]
        except BaseException as error:
            outcome = (None, error)
            raise
        finally:
            record.is_being_read = False
            try:
                self._end_read(iterator, record, paused, outcome)
            finally:
                del outcome  # the exception's traceback refers to this frame

    def _end_read(
        self, iterator: Any, record: PassRecord, paused: list[tuple[Guard, Observation]], outcome: _Outcome
    ) -> None:
        """Find which batch the workers have delivered, and finish the observations."""
        # torch keeps a request in `_task_info` until it hands out the batch. So if requests 4, 5 and 6 were noted, and
        # only 5 and 6 are left there, this read has delivered batch 4.
        outstanding = getattr(iterator, "_task_info", ())
        for number in list(record.indices_in_workers):
            if number not in outstanding:
                record.indices = record.indices_in_workers.pop(number)

        _batch, error = outcome
        if error is not None:
            for guard, failed in self._failing:
                guard.wrap(failed)(iterator, record, error)
        for guard, observation in reversed(paused):
            try:
                observation.send(outcome)
            except StopIteration:
                pass
            except Exception as failure:
                if not guard.absorbs(failure):
                    raise


_reads: Final = Reads()
listen: Final = _reads.listen
passes_being_read: Final = _reads.passes_being_read
