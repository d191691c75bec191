"""The position in the training data of a Lightning fit. Lightning has no public API for it."""

# ruff: noqa: SLF001

from collections.abc import Callable, Collection, Iterator
from itertools import repeat
from types import SimpleNamespace
from typing import Any, Final

from torch.utils.data import DataLoader, IterableDataset

from zrun.restart.verify.results import Risk
from zrun.state.components import rng
from zrun.state.data.sampler_state import has_state_dict
from zrun.state.loaders.batch_seeding import get_seeder
from zrun.state.loaders.cursor import Cursor
from zrun.state.loaders.loader_workers import OtherLoaders, undescribed
from zrun.state.loaders.reading import EpochReader
from zrun.state.loaders.worker_pools import get_follower
from zrun.state.resume import checkpoint_positions
from zrun.state.resume.managed_state import ManagedTraining
from zrun.watch.objects.global_states import preserve_states
from zrun.watch.rank.context import current_rank

_ALWAYS_REREAD: Final = 3
"""EpochReader reads this many batches before the saved position again, so it can skip only if more were trained."""
_DEFAULT_EPOCHS: Final = 1000
"""Lightning sets this limit if the script sets none."""


class DataPosition:
    """Follows the reads of the training's loaders, so that their position is saved with the model.

    Lightning reads the loaders through its *fetcher*, which may be one batch ahead. Each epoch gets an `EpochReader`,
    which counts the batches, and returns to a saved count by skipping or rereading them. Its `Cursor` seeks in streams
    and stateful loaders, and lasts as long as the loaders do. The calls are:

        in each epoch                           begin_epoch wraps the fetcher's `__iter__`, and read its `__next__`
        at a save of zrun's state               state_dict
        at a checkpoint of Lightning's          keep_for_checkpoint
        in a resume from zrun's state           load_state_dict (which only keeps it), fit_to_epoch, replay
        in a resume from Lightning's own file   seek_from_checkpoint, or restart_at after a change of the batch size

    The argument `seeded` says that the script uses ZrunCallback, which seeds each read itself.
    """

    def __init__(self, trainer: Any, managed: ManagedTraining) -> None:
        self.resuming = False
        """A resume is under way, so `begin_epoch` keeps the present iterator, and `replay` creates the next."""
        self._trainer = trainer
        self._managed = managed
        self._guard = managed.guard
        # Install the hooks on loader workers now: the sanity check may start some before the training's loader exists.
        get_follower()
        self._other_loaders = OtherLoaders(self._validation_loaders)
        self._reader = EpochReader(self._guard, loader=None)
        self._at_first_read: dict[str, Any] | None = None
        """The generators' states at the epoch's first read.

        A sampler may shuffle only then, and in epoch 0 hooks run between `__iter__` and that read.
        """
        self._replaying = False
        self._saved: dict[str, Any] = {}
        """The position to return to, until `replay` has done that. Its keys are:

            reader          the state of the EpochReader
            at_first_read   the generators' states at the epoch's first read
            fetched         the fetcher's `fetched` and `done`, or None if the position has moved
            batching        the number of ranks, and the number of batches in an epoch
            reloaded        the epoch in which Lightning last created the loaders
            moved           set by `fit_to_epoch`: the batch to continue at, if that is not the saved one
            own             only from releases up to 0.5.0: the loaders' own states
        """

    @property
    def _fetcher(self) -> Any:
        return self._trainer.fit_loop._data_fetcher

    @property
    def loaders(self) -> list[Any]:
        return list(self._trainer.fit_loop._combined_loader.flattened)

    def _validation_loaders(self, needed: Collection[str]) -> dict[str, Any]:
        """Return the validation loaders by their number. If some are `needed`, have Lightning create them now."""
        trainer = self._trainer
        loop = trainer.fit_loop.epoch_loop.val_loop
        if needed and loop._combined_loader is None:
            last_reload_epoch = loop._last_val_dl_reload_epoch
            trainer.validating = True
            loop.setup_data()
            trainer.training = True
            loop._last_val_dl_reload_epoch = last_reload_epoch
        return {str(number): loader for number, loader in enumerate(getattr(loop._combined_loader, "flattened", ()))}

    def owns(self, fetcher: Any) -> bool:
        """Return whether the hooks should pass this fetcher's calls here. The reads of `replay` bypass them."""
        return not self._replaying and fetcher is getattr(self._trainer.fit_loop, "_data_fetcher", None)

    def _new_reader(self) -> EpochReader:
        loaders = self.loaders
        source = loaders[0] if len(loaders) == 1 else SimpleNamespace(loaders=loaders)
        cursor = self._reader.cursor
        cursor.end_pass()
        if list(map(id, cursor.loaders)) != list(map(id, loaders)):
            cursor = Cursor(loaders, self._guard.wrap(self._managed.gather))
        return EpochReader(self._guard, source, self._other_loaders, cursor)

    def end_pass(self) -> None:
        """Let the streams begin their next pass as if no seek had been made."""
        self._reader.cursor.end_pass()

    def begin_epoch(self, original: Callable[[], Any]) -> Any:
        if self.resuming and self._fetcher.iterator is not None:
            return self._fetcher
        with self._guard:
            self._reader = self._new_reader()
            self._at_first_read = None
            self._reader.begin_epoch()
        return original()

    def read(self, original: Callable[[], Any]) -> Any:
        if not self._reader.batches:
            with self._guard:
                self._at_first_read = rng.capture(devices=False)
        indices: list[int] = []

        def fetch() -> Any:
            """Split the fetcher's `(batch, batch_idx, dataloader_idx)`, and return the batch.

            The reader must compare only the batch, because skipping does not advance the indices.
            """
            fetched = original()
            indices[:] = fetched[1:]
            return fetched[0]

        return self._reader.read(fetch), *indices

    def state_dict(self) -> dict[str, Any]:
        loop = self._trainer.fit_loop
        return {
            "reader": self._reader.state_dict(),
            "at_first_read": self._at_first_read,
            "fetched": [self._fetcher.fetched, self._fetcher.done],
            "batching": [self._trainer.world_size, loop.max_batches],
            "reloaded": loop._last_train_dl_reload_epoch,
        }

    def keep_for_checkpoint(self) -> None:
        """Keep the position for the checkpoint that Lightning is about to write, if only zrun can seek to it."""
        trainer = self._trainer
        if not self._reader.cursor.is_used or self._fetcher is None or self._fetcher.done:
            return
        position = self.state_dict()
        # A stream's "mark" is the saved state from which the cursor can seek.
        can_seek = all(stream.get("mark") for stream in position["reader"]["streams"])
        if can_seek and not any(map(has_state_dict, self.loaders)):
            checkpoint_positions.save(self._managed, trainer.global_step, position | {"place": self._place()})

    def _place(self) -> list[int]:
        """Return the epoch, and the number of its batches that are trained."""
        loop = self._trainer.fit_loop
        return [self._trainer.current_epoch, loop.epoch_loop.batch_progress.current.processed]

    def seek_from_checkpoint(self, *, seeded: bool) -> None:
        """Return to the position of Lightning's checkpoint, at which a stream would begin again. Collective."""
        trainer = self._trainer
        position = None
        with self._guard:
            position = checkpoint_positions.load(self._managed, trainer.global_step)
        if position is None or position["place"] != self._place():
            return
        if trainer.datamodule is not None and trainer.datamodule.state_dict():  # the script may seek by itself
            return
        self._saved = position
        with preserve_states():
            self.replay(seeded=seeded)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._saved = state
        if "validation_workers" in state:  # of an earlier release
            running = [str(number) for number, started in enumerate(state["validation_workers"]) if started]
            state["reader"]["others"] = {"named": dict.fromkeys(running, undescribed(running=True)), "unknown": []}

    def restart_at(self, batches: int) -> None:
        """Begin the pass of a plain DataLoader again at that batch, after a resume from Lightning's checkpoint.

        Even batch 0 needs this, because Lightning has started the workers before it told the sampler the epoch.
        """
        seeder = get_seeder()
        if seeder is None or not (batches or self.loaders[0].num_workers):
            return
        with seeder.skipping(batches):
            # `iter` makes the fetcher create its loader's iterator, which here passes over the first batches unread.
            iter(self._fetcher)
        self._fetcher.fetched = batches
        self._reader.batches = batches

    def fit_to_epoch(self, *, is_resized: bool) -> None:
        """Adapt the saved position to the present length of the epoch. Call after restoring Lightning's counters.

        Usually the length is the same. If the global batch `is_resized`, resize.py has moved the counters, and the
        position follows them. Otherwise go to the same fraction of the epoch: batch 30 of 100 becomes batch 60 of 200.
        """
        trainer = self._trainer
        saved = self._saved
        loop = self._trainer.fit_loop
        loop._last_train_dl_reload_epoch = saved["reloaded"]
        if is_resized:
            saved |= {"moved": loop.epoch_loop.batch_progress.current.ready, "own": None, "fetched": None}
            return
        if saved["batching"] == [trainer.world_size, loop.max_batches]:
            return

        counters = loop.epoch_loop.batch_progress.current
        saved_length = saved["batching"][1]
        batches_done = 0
        if max(saved_length, loop.max_batches) < float("inf"):  # an epoch without a length begins again
            batches_done = counters.ready * loop.max_batches // saved_length
        batches_done -= batches_done % trainer.accumulate_grad_batches
        # Set all of Lightning's counters of the epoch's batches, from `ready` to `completed`.
        vars(counters).update(dict.fromkeys(vars(counters), batches_done))
        saved |= {"moved": batches_done, "own": None, "fetched": None}
        current_rank().report_risk(
            Risk.INEXACT_RESUME,
            f"the number of ranks or of batches has changed, so epoch {trainer.current_epoch} continues at batch "
            f"{batches_done} and may repeat or omit samples",
            "Keep the number of ranks and the batch size for an exact resume.",
        )

    def replay(self, *, seeded: bool) -> None:
        """Return to the saved position. Errors of the loaders are the script's. After a save at batch 100:

        1. A new reader's `prepare` and `begin_epoch` set the workers and the generators as at the epoch's start.
        2. Its `seek` moves a stream past batch 97, if the stream has a state. A map-style loader skips those by index.
        3. Its `replay` reads the rest, up to batch 100, from `_batches`, and compares the last with the saved digest.
        4. The fetcher gets its saved count back, because it has not seen the skipped batches.
        """
        saved = self._saved
        fetcher = self._fetcher
        self._saved = {}

        self._reader = self._new_reader()
        self._at_first_read = saved["at_first_read"]
        self._reader.load_state_dict(saved["reader"])
        if "moved" in saved:
            self._reader.move_to(saved["moved"])
        self._reader.prepare(self._trainer.current_epoch, seeded=seeded)
        self._reader.begin_epoch()

        self.resuming = False
        self._replaying = True
        try:
            if saved.get("own") is not None:
                self._load_own_states(saved["own"], saved["reader"]["batches"], seeded=seeded)
            else:
                self._return_to_batch(saved["reader"]["batches"])
        finally:
            self._replaying = False

        if saved["fetched"]:
            fetcher.fetched, fetcher.done = saved["fetched"]
        else:  # the position has moved; the fetcher also counts the batches that it has read ahead
            fetcher.fetched = self._reader.batches + len(fetcher.batches)
            fetcher.done = False

    def _return_to_batch(self, batches: int) -> None:
        self._reader.seek()
        if self._is_indexed() and batches > _ALWAYS_REREAD:
            self._reader.replay(self._lazy_batches(), by_index=True)
        else:
            # With `may_give_up`, the reader stops rereading once it sees that the stream has another order now.
            self._reader.replay(self._batches(), by_index=False, may_give_up=not self._ends_with_stream())

    def _ends_with_stream(self) -> bool:
        """Whether only the stream's end limits the training, so that each batch left unread would add a step."""
        trainer = self._trainer
        has_step_limit = trainer.max_steps != -1 or trainer.fit_loop.max_batches != float("inf")
        return not has_step_limit and trainer.max_epochs not in (-1, _DEFAULT_EPOCHS)

    def _load_own_states(self, own: dict[str, Any], batches: int, *, seeded: bool) -> None:
        """Releases up to 0.5.0 saved the loaders' states, and the batch that the fetcher had read ahead."""
        has_workers = any(getattr(loader, "num_workers", 0) for loader in self.loaders)
        if batches and has_workers and not seeded and self._trainer.is_global_zero:
            current_rank().warn("a loader with state_dict() does not restore the random numbers that its workers draw")
        self._reader.cursor.load_unchecked(own["loaders"], batches + len(own["ahead"]))
        iter(self._fetcher)
        self._fetcher.batches[:0] = own["ahead"]
        self._reader.forget()
        self._reader.batches = batches

    def _is_indexed(self) -> bool:
        """Return whether there is one plain loader of a map-style dataset, whose sampler can skip without reading."""
        first, *others = self.loaders
        has_plain_iter = isinstance(first, DataLoader) and type(first).__iter__ is DataLoader.__iter__
        is_plain = type(first) is DataLoader or (has_plain_iter and self._reader.knows_workers)
        return not others and is_plain and not isinstance(first.dataset, IterableDataset)

    def _lazy_batches(self) -> Iterator[Any]:
        """Like `_batches`, but start the epoch at the first read: the reader's skipping is in force only then."""
        yield from self._batches()

    def _batches(self) -> Iterator[Any]:
        """Start the epoch now, and return its batches without their indices."""
        # A `for` loop over the fetcher would call `iter` again, and so start the epoch twice. Hence `map(next, ...)`.
        fetcher = iter(self._fetcher)
        if self._at_first_read is not None and not self._reader.batches:
            rng.apply(self._at_first_read)
        return (batch for batch, *_ in map(next, repeat(fetcher)))
