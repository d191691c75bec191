"""The position in the training data of a Lightning fit. Lightning has no public API for it."""

# ruff: noqa: SLF001

from collections.abc import Callable, Collection
from types import SimpleNamespace
from typing import Any, Final

from zrun.integrations.lightning.replay import FetcherReplay, ReplayTarget
from zrun.integrations.lightning.stream_offsets import StreamOffsets, upcoming_batch
from zrun.restart.verify.results import Risk
from zrun.state.components import rng
from zrun.state.data.loader_parts import length_of
from zrun.state.data.sampler_state import has_state_dict
from zrun.state.loaders.batch_seeding import get_seeder
from zrun.state.loaders.cursor import Cursor
from zrun.state.loaders.loader_workers import OtherLoaders
from zrun.state.loaders.reading import EpochReader
from zrun.state.loaders.worker_pools import get_follower
from zrun.state.resume import checkpoint_positions
from zrun.state.resume.managed_state import ManagedTraining
from zrun.watch.objects.global_states import preserve_states
from zrun.watch.rank.context import current_rank

_DEFAULT_EPOCHS: Final = 1000
"""Lightning sets this limit if the script sets none."""


class DataPosition:
    """Follows the reads of the training's loaders, so that their position is saved with the model.

    Lightning reads the loaders through its *fetcher*, which may be one batch ahead. Each epoch gets an `EpochReader`,
    which counts the batches, and returns to a saved count by skipping or rereading them. Its `Cursor` seeks in streams
    and stateful loaders, and lasts as long as the loaders do.

    A resume from zrun's state calls `load_state_dict`, `fit_to_epoch` and `replay`. A resume from Lightning's own
    checkpoint uses `seek_from_checkpoint` for a stream, and `restart_at` for a plain DataLoader.
    """

    def __init__(self, trainer: Any, managed: ManagedTraining) -> None:
        self.resuming = False
        """driver.py sets this once zrun's state is restored. Until `replay`, the fetcher then keeps its iterator."""
        self._trainer = trainer
        self._managed = managed
        self._guard = managed.guard
        # Install the hooks on loader workers now: the sanity check may start some before the training's loader exists.
        get_follower()
        self._other_loaders = OtherLoaders(self._validation_loaders)
        self._reader = EpochReader(self._guard, loader=None)
        self._generators_at_first_read: dict[str, Any] | None = None
        """The generators' states at the epoch's first read.

        A sampler may shuffle only then, and in epoch 0 hooks run between `__iter__` and that read.
        """
        self._offsets = StreamOffsets([])
        self._replaying = False
        self._saved: dict[str, Any] = {}
        """The loaded `state_dict`, until `replay` has returned to it."""
        self._moved_to: int | None = None
        """The batch to continue at, if that is not the saved one."""

    @property
    def _fetcher(self) -> Any:
        return self._trainer.fit_loop._data_fetcher

    @property
    def loaders(self) -> list[Any]:
        return list(self._trainer.fit_loop._combined_loader.flattened)

    def _validation_loaders(self, needed: Collection[str]) -> dict[str, Any]:
        """Return the validation loaders by their number.

        A resume passes the numbers of those whose workers it must restore as `needed`. Lightning may not have created
        them yet, and is then made to do so now.
        """
        trainer = self._trainer
        loop = trainer.fit_loop.epoch_loop.val_loop
        if needed and loop._combined_loader is None:
            # `setup_data` records this epoch as that of the last reload. Undo that, or later reloads would shift.
            last_reload_epoch = loop._last_val_dl_reload_epoch
            trainer.validating = True
            loop.setup_data()
            trainer.training = True
            loop._last_val_dl_reload_epoch = last_reload_epoch
        return {str(number): loader for number, loader in enumerate(getattr(loop._combined_loader, "flattened", ()))}

    # Following the reads

    def should_handle_fetcher(self, fetcher: Any) -> bool:
        """Return whether the hooks should pass this fetcher's calls here. The reads of `replay` bypass them."""
        return not self._replaying and fetcher is getattr(self._trainer.fit_loop, "_data_fetcher", None)

    def _new_reader(self) -> EpochReader:
        loaders = self.loaders
        # The reader takes one object, so several loaders are wrapped in one.
        source = loaders[0] if len(loaders) == 1 else SimpleNamespace(loaders=loaders)
        cursor = self._reader.cursor
        cursor.end_pass()
        # Lightning may have created new loaders for this epoch, which need a new cursor.
        if list(map(id, cursor.loaders)) != list(map(id, loaders)):
            cursor = Cursor(loaders, self._guard.wrap(self._managed.gather), ends_training=self._ends_with_stream())
            self._offsets = StreamOffsets(loaders)
        self._offsets.begin_epoch(upcoming=None)
        return EpochReader(self._guard, source, self._other_loaders, cursor)

    def _ends_with_stream(self) -> bool:
        """Return whether the training lasts for a number of whole passes over the stream."""
        trainer = self._trainer
        # Lightning has not yet computed the epoch's length. It writes "no limit" as -1, or as the fraction 1.0.
        has_length = all(length_of(loader) is not None for loader in self.loaders)
        has_step_limit = trainer.max_steps != -1 or isinstance(trainer.limit_train_batches, int) or has_length
        has_epoch_limit = trainer.max_epochs not in (-1, _DEFAULT_EPOCHS)
        return has_epoch_limit and not has_step_limit

    def end_pass(self) -> None:
        """Let the streams begin their next pass as if no seek had been made."""
        self._reader.cursor.end_pass()

    def begin_epoch(self, original: Callable[[], Any]) -> Any:
        """Wrap the fetcher's `__iter__`."""
        if self.resuming and self._fetcher.iterator is not None:
            return self._fetcher  # `replay` is about to begin this epoch, at the saved position
        with self._guard:
            self._reader = self._new_reader()
            self._generators_at_first_read = None
            self._reader.begin_epoch()
        iterator = original()
        with self._guard:
            if self._reader.cursor.is_used:
                self._offsets.begin_epoch(upcoming_batch(self._fetcher))
        return iterator

    def read(self, original: Callable[[], Any]) -> Any:
        """Wrap the fetcher's `__next__`."""
        if not self._reader.batches:  # the epoch's first read
            with self._guard:
                self._generators_at_first_read = rng.capture(devices=False)
        indices: list[int] = []

        def fetch() -> Any:
            """Split the fetcher's `(batch, batch_idx, dataloader_idx)`, and return the batch.

            The reader must compare only the batch, because skipping does not advance the indices.
            """
            fetched = original()
            indices[:] = fetched[1:]
            return fetched[0]

        return self._reader.read(fetch), *indices

    # Saving

    def state_dict(self) -> dict[str, Any]:
        loop = self._trainer.fit_loop
        offsets = self._offsets.state_dict(upcoming_batch(self._fetcher)) if self._reader.cursor.is_used else None
        return {
            "reader": self._reader.state_dict(),
            "at_first_read": self._generators_at_first_read,
            "fetched": [self._fetcher.fetched, self._fetcher.done],
            "batching": [self._trainer.world_size, loop.max_batches],
            "reloaded": loop._last_train_dl_reload_epoch,
            "stream_offsets": offsets,
        }

    def keep_for_checkpoint(self) -> None:
        """Keep the position for the checkpoint that Lightning is about to write, if only zrun can return to it."""
        trainer = self._trainer
        # There is no position to keep without a stream to seek in, before the training, or at the end of an epoch.
        if not self._reader.cursor.is_used or self._fetcher is None or self._fetcher.done:
            return
        # Lightning's checkpoint already has the position of a loader with a `state_dict` of its own.
        if not any(map(has_state_dict, self.loaders)):
            self._offsets.note_checkpoint(self._reader.batches, upcoming_batch(self._fetcher))
            position = self.state_dict() | {"place": self._epoch_and_batch()}
            checkpoint_positions.save(self._managed, trainer.global_step, position)

    def _epoch_and_batch(self) -> list[int]:
        """Return the epoch, and the number of its batches that are trained, which Lightning calls `processed`."""
        loop = self._trainer.fit_loop
        return [self._trainer.current_epoch, loop.epoch_loop.batch_progress.current.processed]

    # Resuming from zrun's state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._saved = state

    def fit_to_epoch(self, *, is_resized: bool) -> None:
        """Adapt the saved position to the present length of the epoch. Call after restoring Lightning's counters.

        Usually the length is the same. If the global batch `is_resized`, resize.py has moved the counters, and the
        position follows them. Otherwise go to the same fraction of the epoch: batch 30 of 100 becomes batch 60 of 200.
        """
        trainer = self._trainer
        saved = self._saved
        loop = self._trainer.fit_loop
        loop._last_train_dl_reload_epoch = saved["reloaded"]
        counters = loop.epoch_loop.batch_progress.current  # `ready` counts the batches that have been read
        if is_resized:
            self._moved_to = counters.ready
            return
        if saved["batching"] == [trainer.world_size, loop.max_batches]:
            return

        _saved_ranks, saved_length = saved["batching"]
        batches_done = 0
        if max(saved_length, loop.max_batches) < float("inf"):  # an epoch without a length begins again
            batches_done = counters.ready * loop.max_batches // saved_length
        batches_done -= batches_done % trainer.accumulate_grad_batches  # round down to a whole step
        # Set all of Lightning's counters of the epoch's batches, from `ready` to `completed`.
        vars(counters).update(dict.fromkeys(vars(counters), batches_done))
        self._moved_to = batches_done
        current_rank().report_risk(
            Risk.INEXACT_RESUME,
            f"the number of ranks or of batches has changed, so epoch {trainer.current_epoch} continues at batch "
            f"{batches_done} and may repeat or omit samples",
            "Keep the number of ranks and the batch size for an exact resume.",
        )

    def replay(self, *, seeded: bool, may_have_moved: bool = False) -> None:
        """Return the loaders to the saved position. An error that a loader raises is passed on to the script.

        `seeded` says that the script uses ZrunCallback, which seeds each read itself. The script `may_have_moved` its
        stream if it knows of a checkpoint.
        """
        self._reader = self._new_reader()
        target = ReplayTarget.from_state(self._saved)
        # A seek finds its position wherever the script has moved the stream.
        can_seek = all(stream.get("mark") for stream in target.reader_state.get("streams") or ())
        if self._moved_to is not None:
            target.move_to(self._moved_to)
        elif not can_seek:
            self._offsets.restore(self._saved.get("stream_offsets"), may_have_moved=may_have_moved)
            target.stream_offsets = self._offsets
        self._saved = {}
        self._moved_to = None

        self._generators_at_first_read = target.generators_at_first_read
        replay = FetcherReplay(self._trainer, self._reader, target, seeded=seeded)
        replay.return_to_epoch_start()

        self.resuming = False
        self._replaying = True
        try:
            replay.advance_to_batch()
        finally:
            self._replaying = False

    # Resuming from Lightning's checkpoint

    def seek_from_checkpoint(self, *, seeded: bool) -> None:
        """Return to the position that `keep_for_checkpoint` has kept. All ranks must call this.

        Left alone, Lightning would read the stream from its beginning again.
        """
        trainer = self._trainer
        position = None
        with self._guard:
            position = checkpoint_positions.load(self._managed, trainer.global_step)
        if position is None or position["place"] != self._epoch_and_batch():
            return  # none was kept for the epoch and batch at which Lightning has resumed
        if trainer.datamodule is not None and trainer.datamodule.state_dict():  # the script may seek by itself
            return
        self._saved = position
        with preserve_states():  # the replay must leave the global random generators as they are
            self.replay(seeded=seeded, may_have_moved=True)

    def restart_at(self, batches: int) -> None:
        """Begin the pass of a plain DataLoader again at that batch, after a resume from Lightning's checkpoint.

        Even batch 0 needs this, because Lightning has started the workers before it told the sampler the epoch.
        """
        seeder = get_seeder()
        if seeder is None:  # the hook that can skip batches is off, so the loader resumes as it would without zrun
            return
        if batches == 0 and not self.loaders[0].num_workers:
            return  # there is nothing to skip, and no worker has begun with the wrong epoch
        with seeder.skipping(batches):
            # `iter` makes the fetcher create its loader's iterator, which here passes over the first batches unread.
            iter(self._fetcher)
        self._fetcher.fetched = batches
        self._reader.batches = batches
