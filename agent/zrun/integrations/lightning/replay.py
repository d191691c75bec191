"""Returns the loaders of a resumed Lightning fit to the saved batch of an epoch.

Lightning reads the loaders through its *fetcher*, which may be one batch ahead. zrun's `EpochReader` has saved the
state of the loaders, and does the skipping. After a save at batch 100:

1. The reader sets the workers and the generators as at the epoch's start.
2. It moves a stream past batch 97, if the stream has a state. A map-style loader skips those batches by index.
3. It reads the rest through the fetcher, and compares batch 100 with the saved digest.
4. The fetcher gets its saved count back, because it has not seen the skipped batches.
"""

# ruff: noqa: SLF001

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import repeat
from typing import Any, Final

from torch.utils.data import DataLoader, IterableDataset

from zrun.integrations.lightning.stream_offsets import StreamOffsets, upcoming_batch
from zrun.state.components import rng
from zrun.state.loaders.reading import EpochReader
from zrun.state.upgrade import upgrade_validation_workers
from zrun.watch.rank.context import current_rank

_ALWAYS_REREAD: Final = 3
"""EpochReader reads this many batches before the saved position again, so it can skip only if more were trained."""


@dataclass
class ReplayTarget:
    """The position to return to."""

    reader_state: dict[str, Any]
    generators_at_first_read: dict[str, Any] | None
    fetcher_counters: list[Any] | None
    """The fetcher's `fetched` and `done`."""
    legacy_loader_states: dict[str, Any] | None
    """Releases up to 0.5.0 saved the states of the "loaders", and the batches that the fetcher had read "ahead"."""
    moved_to: int | None = None
    """The number of batches to skip instead of the saved number, after `move_to`."""
    stream_offsets: StreamOffsets | None = None
    """Tells how many batches the script has skipped itself, in streams that cannot seek."""

    @classmethod
    def from_state(cls, state: dict[str, Any]) -> "ReplayTarget":
        """Read what `DataPosition.state_dict` has returned, in any release."""
        if "validation_workers" in state:
            upgrade_validation_workers(state)
        return cls(state["reader"], state["at_first_read"], state["fetched"], state.get("own"))

    def move_to(self, batches: int) -> None:
        """Aim at another batch than the saved one, because the epoch has another length now."""
        self.moved_to = batches
        self.fetcher_counters = None
        self.legacy_loader_states = None


class FetcherReplay:
    """One return to the `target`, with a new `reader`. `seeded` says that ZrunCallback seeds each read."""

    def __init__(self, trainer: Any, reader: EpochReader, target: ReplayTarget, *, seeded: bool) -> None:
        self._trainer = trainer
        self._fetcher = trainer.fit_loop._data_fetcher
        self._loaders = list(trainer.fit_loop._combined_loader.flattened)
        self._reader = reader
        self._target = target
        self._seeded = seeded

    def return_to_epoch_start(self) -> None:
        self._reader.load_state_dict(self._target.reader_state)
        if self._target.moved_to is not None:
            self._reader.move_to(self._target.moved_to)
        self._reader.prepare(self._trainer.current_epoch, seeded=self._seeded)
        self._reader.begin_epoch()

    def advance_to_batch(self) -> None:
        target = self._target
        batches = target.reader_state["batches"] if target.moved_to is None else target.moved_to
        if target.legacy_loader_states is None:
            self._skip(batches)
        else:
            self._load_legacy_states(target.legacy_loader_states, batches)

        fetcher = self._fetcher
        if target.fetcher_counters:
            fetcher.fetched, fetcher.done = target.fetcher_counters
        else:  # the position has moved; the fetcher also counts the batches that it has read ahead
            fetcher.fetched = self._reader.batches + len(fetcher.batches)
            fetcher.done = False

    def _skip(self, batches: int) -> None:
        self._reader.seek()
        if self._can_skip_by_index() and batches > _ALWAYS_REREAD:
            self._reader.replay(self._lazy_batches(), by_index=True)
            return

        iterator = self._batches()
        offsets = self._target.stream_offsets
        if offsets is not None and (offset := offsets.find(batches, upcoming_batch(self._fetcher))):
            self._reader.assume_read(offset)
        self._reader.replay(iterator, by_index=False)

    def _can_skip_by_index(self) -> bool:
        """Return whether there is one plain loader of a map-style dataset, whose sampler can skip without reading."""
        loader, *others = self._loaders
        if others or not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
            return False
        if type(loader) is DataLoader:
            return True
        # A subclass must iterate as DataLoader does, and the reader must have its workers' states at the target.
        return type(loader).__iter__ is DataLoader.__iter__ and self._reader.knows_workers

    def _batches(self) -> Iterator[Any]:
        """Start the epoch now, and return its batches without their indices."""
        fetcher = iter(self._fetcher)
        # A sampler may shuffle only at the epoch's first read, so that read needs the generators that it had before.
        # If `seek` has passed over batches, the next read is not the first.
        if self._target.generators_at_first_read is not None and not self._reader.batches:
            rng.apply(self._target.generators_at_first_read)
        # A `for` loop over the fetcher would call `iter` again, and so start the epoch twice. Hence `map(next, ...)`.
        return (batch for batch, *_ in map(next, repeat(fetcher)))

    def _lazy_batches(self) -> Iterator[Any]:
        """Like `_batches`, but start the epoch at the first read: the reader's skipping is in force only then."""
        yield from self._batches()

    def _load_legacy_states(self, states: dict[str, Any], batches: int) -> None:
        """Resume from a save of release 0.5.0 or earlier: load the loaders' own states, and reread nothing."""
        has_workers = any(getattr(loader, "num_workers", 0) for loader in self._loaders)
        if batches and has_workers and not self._seeded and self._trainer.is_global_zero:
            current_rank().warn("a loader with state_dict() does not restore the random numbers that its workers draw")

        self._reader.cursor.load_unchecked(states["loaders"], batches + len(states["ahead"]))
        iter(self._fetcher)  # starts the epoch
        self._fetcher.batches[:0] = states["ahead"]  # these were read before the save, but not trained on
        self._reader.forget()
        self._reader.batches = batches
