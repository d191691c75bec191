"""Names the batches of every rank where Accelerate has rank 0 read for all.

The other ranks receive their batches on the device, where zrun does not look. But before each round, rank 0 sends them
a pickled description of its tensors. The names travel as one more attribute of that description, in built-in types. So
they need no collective of their own, and a rank without these hooks ignores them.

A *round* is one call of `DataLoaderDispatcher._fetch_batches`. In it, rank 0 normally reads one batch per rank and
concatenates them. Each rank later gets a slice, its *share*. A batch's *name* is the id by which a fault is blamed on
it.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, is_dataclass
from typing import Any, Final

import torch

from zrun.core.batches.batch_id import BatchId
from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches
from zrun.core.ipc.heartbeat import Phase
from zrun.formats.batches.records import StreamBatch
from zrun.watch.observers import Observers
from zrun.watch.pytorch.batch_names import NamedBatch
from zrun.watch.pytorch.received_batches import ReceivedBatches
from zrun.watch.rank.context import RankContext

_NAMES: Final = "_zrun_batches"
"""The attribute of Accelerate's description that carries the (name, samples, stream position) of each batch."""


@dataclass(slots=True)
class _Pass:
    fetched_rounds: int = 0
    shares: dict[int, list[NamedBatch]] = field(default_factory=dict)
    """This rank's batches in the last two rounds, by the round's index. The dispatcher is one round ahead."""
    name: str = ""
    """The name of the pass in the record of batches. It is empty until the first round is handed out."""


class DispatchNamer:
    """Follows the passes of the DataLoaderDispatchers.

    In a round, `fetch` collects the names of rank 0's reads, `describe` attaches them, and `fetch` takes each rank's
    share of them out again. Once the script receives the round, `iterate` publishes that share as the current batch.
    """

    def __init__(self, observers: Observers) -> None:
        self._observers = observers
        self._rank = observers.rank
        self._received = observers.rank.part(ReceivedBatches)
        self._active_pass: _Pass | None = None

    def iterate(self, original: Callable[[Any], Iterator[Any]], loader: Any) -> Iterator[Any]:
        """Wrap the dispatcher's `__iter__`. `_active_pass` tells `fetch` which pass it is being called for."""
        batches = original(loader)
        if self._rank.session_sets_batch_ids or not self._observers.training.in_training_thread():
            yield from batches
            return

        current = _Pass()
        self._active_pass = current
        for count, batch in enumerate(batches):
            self._observers.guard.call(self._hand_out, loader, current, count)
            yield batch
            # The script may have read from another dispatcher meanwhile, as for an evaluation.
            self._active_pass = current

    def _hand_out(self, loader: Any, current: _Pass, count: int) -> None:
        """Publish and record this rank's share of the round that the script receives, after `count` earlier ones."""
        if not self._observers.training.in_training_thread():
            return
        if not current.name:
            current.name = self._received.name_pass(loader.dataset)

        # After a resume, the dispatcher fetches its first `skip_batches` rounds without yielding them.
        share = current.shares.get(loader.skip_batches + count, [])
        is_evaluation = not torch.is_grad_enabled() or self._rank.phase()[0] is Phase.EVAL
        # A resume replays batches only to return the loader to its position, and does not train on them.
        self._received.add(share, current.name, training=not (is_evaluation or self._rank.is_replaying_batches))

    def fetch(self, loader: Any, *_: Any, **__: Any) -> Observation:
        """Surround `_fetch_batches`, which runs at the `yield`. Meanwhile, `diverted_batches` collects its reads."""
        current = self._active_pass
        if current is None or self._rank.session_sets_batch_ids or not self._observers.training.in_training_thread():
            return
        self._rank.show_batch(None)
        self._received.diverted_batches = []
        result, error = yield
        self._received.diverted_batches = None
        if error is not None:
            return

        _batch, (structure, *_rest) = result
        share = _share_of(loader, _first_description(structure))
        for batch in share:
            if batch.samples and self._rank.batch_record is not None:
                self._rank.batch_record.write(batch.name, samples=batch.samples)
        current.shares[current.fetched_rounds] = share
        current.shares.pop(current.fetched_rounds - 2, None)
        current.fetched_rounds += 1

    def describe(self, *_: Any, **__: Any) -> Observation:
        """On rank 0, attach the names to the description that Accelerate's `get_data_structure` returns."""
        batches = self._received.diverted_batches
        if not batches or not self._observers.training.in_training_thread():
            return
        structure, _error = yield
        if (description := _first_description(structure)) is not None:
            setattr(description, _NAMES, [(batch.name, batch.samples, tuple(batch.stream or ())) for batch in batches])


def _first_description(structure: Any) -> Any:
    """Return the first of Accelerate's TensorInformation objects in a nested structure, or None."""
    if isinstance(structure, Mapping):
        structure = list(structure.values())
    if not isinstance(structure, (list, tuple)):
        return structure if is_dataclass(structure) else None
    return next(filter(None, map(_first_description, structure)), None)


def _share_of(loader: Any, description: Any) -> list[NamedBatch]:
    """Return this rank's batch of a round.

    If the slices may differ from the batches that were read, as in an epoch's short last round, return all batches.
    """
    names = getattr(description, _NAMES, [])
    ranks = loader.state.num_processes
    if len(names) == ranks:
        # Each rank's slice is exactly one of the batches that were read only if all of those are full.
        are_full = loader.batch_size is None or description.shape[:1] == (ranks * loader.batch_size,)
        if are_full:
            names = [names[loader.state.process_index]]
    return [
        NamedBatch(BatchId.parse(name), name, samples, StreamBatch(*stream) if stream else None)
        for name, samples, stream in names
    ]


def install(patches: Patches, rank: RankContext) -> None:
    observers = Observers(patches, rank)
    namer = DispatchNamer(observers)
    patches.around("DataLoaderDispatcher.__iter__", namer.iterate)
    observers.attach("DataLoaderDispatcher._fetch_batches", namer.fetch)
    observers.attach("get_data_structure", namer.describe)
