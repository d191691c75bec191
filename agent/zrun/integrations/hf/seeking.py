"""Brings a resumed Trainer's loader to the batch at which the training continues.

Trainer would skip the trained batches with Accelerate's `skip_first_batches`, which restores no sampler, worker or
stream. zrun's `EpochReader` does, so it skips in Trainer's place. After a save at batch 30 of an epoch:

1. `prepare_from_state` or `prepare_from_checkpoint` replaces `skip_first_batches`.
2. Trainer enters the epoch and asks to skip 30 batches, but gets the whole loader back.
3. At Trainer's first read, `return_to_batch` has the reader advance the iterator by 30 batches.

After a *resize*, a change of the global batch, the `Resizer` has converted those 30 to batches of the new size.
"""

from collections.abc import Callable, Iterator
from enum import Enum, auto
from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.integrations.hf.deviations import describe_deviation
from zrun.integrations.hf.namespaces import namespaces_with
from zrun.integrations.hf.position import TrainerPosition
from zrun.restart.resume.source import Saved
from zrun.restart.verify.results import Risk
from zrun.state.loaders.sources import is_stream
from zrun.state.resize.resizer import Resizer
from zrun.watch.rank.context import current_rank


class _SeekTarget(Enum):
    """What zrun knows of the place to return to."""

    STATE = auto()
    """zrun's own state has the reader's position."""
    KEPT_POSITION = auto()
    """zrun has kept the reader's position for Trainer's checkpoint."""
    BATCH_COUNT = auto()
    """Only the number of trained batches is known, so they are read and dropped."""


class BatchSeek:
    """The seek of one call of `train`. driver.py removes its `patches` once the first batches are read."""

    def __init__(self, trainer: Any, position: TrainerPosition, resizer: Resizer, patches: Patches) -> None:
        self.target: _SeekTarget | None = None
        """Set while the next read must first `return_to_batch`."""
        self.patches = patches
        self._trainer = trainer
        self._position = position
        self._resizer = resizer
        self._kept_position: dict[str, Any] | None = None
        self._awaited_function: str | None = None
        """Detects a subclass that has replaced Trainer's loop.

        Stage 1 sets it to the name of a function that the standard loop calls before its first read, such as
        "skip_first_batches". zrun's stand-in for that function clears it. If it is still set in stage 3, the loop is a
        custom one.
        """

    # 1. Before the training, in a resume from zrun's state

    def expect_state(self) -> None:
        """Call before Trainer begins to load."""
        self.target = _SeekTarget.STATE
        self.patches.around("Trainer._load_rng_state", self._load_no_rng_state, on=self._trainer)

    def prepare_from_state(self, saved: Saved) -> None:
        """Take the skipping over from Trainer, if the saved position applies. Call once the reader is restored."""
        position = self._position
        saved_batches = saved.position["batches"]
        if self._resizer.is_resized:
            saved_batches = self._resizer.position.batches
            self._move_reader(saved_batches)
        # Until Trainer enters the resumed epoch, `position.epoch` is the one before it.
        resumed_epoch = position.epoch + 1
        position.reader.prepare(resumed_epoch)  # restores the loader's workers, datasets and own generators

        # zrun skips if the data is batched as before (or the Resizer has converted the position), the save lies inside
        # an epoch, and Trainer wants to skip at least as far. Trainer counts in whole steps, so it wants more if a
        # stream has ended in the middle of a step. With `ignore_data_skip`, it wants to skip nothing.
        if position.fits_current_batches(saved) and 0 < saved_batches <= position.batches_to_skip:
            self._take_over_skipping()
        else:
            self._leave_skipping_to_trainer(saved)

    def _move_reader(self, batches: int) -> None:
        """After a resize, aim the reader at another batch. Keep the samplers' saved state if the order is the same."""
        self._position.reader.move_to(batches)
        if self._resizer.keeps_order:
            self._position.reader.share_order()

    def _take_over_skipping(self) -> None:
        self._awaited_function = "skip_first_batches"
        for namespace in namespaces_with("skip_first_batches", self._trainer):
            self.patches.around("skip_first_batches", self._skip_nothing, on=namespace)

    def _leave_skipping_to_trainer(self, saved: Saved) -> None:
        if self._position.batches_to_skip:
            self._awaited_function = None  # the loop does the skipping, whether it is custom or not
        else:
            # With nothing to skip, the standard loop does not call `skip_first_batches`, but it does call this.
            self._awaited_function = "_load_rng_state"
        self._position.reader.forget()  # its `seek` and `replay` then do nothing
        self._warn_of_other_samples(saved)

    def _warn_of_other_samples(self, saved: Saved) -> None:
        rank = current_rank()
        if rank.rank != 0:
            return
        if not self._position.fits_current_batches(saved):
            rank.warn(
                "the number of ranks, the batch size or the length of the data has changed: Trainer decides which "
                "samples come next, and losses will differ from an uninterrupted run"
            )
        elif self._trainer.args.ignore_data_skip:
            rank.warn("ignore_data_skip=True: a resumed epoch restarts at its first batch")

    # Or in a resume from Trainer's checkpoint

    def prepare_from_checkpoint(self, kept: dict[str, Any] | None) -> None:
        """Take the skipping over if zrun has recorded the checkpoint's position, or if the loader is a stream.

        `kept` is that record: the "epoch" and the state of the "reader" when Trainer wrote the checkpoint.
        """
        position = self._position
        reader = position.reader
        resumed_epoch = position.epoch + 1
        if not position.batches_to_skip:
            self._restore_datasets_between_epochs(kept)
            return

        if kept is not None and self._agrees_with_trainer(kept, resumed_epoch):
            self.target = _SeekTarget.KEPT_POSITION
            self._kept_position = kept["reader"]
            self._take_over_skipping()
        elif reader.cursor.is_used and is_stream(self._trainer.callback_handler.train_dataloader):
            # Trainer would reread the stream without showing any progress. It would also use a copy of the loader,
            # whereas the reader's cursor, which records the stream's position for later saves, follows the original.
            self.target = _SeekTarget.BATCH_COUNT
            self._take_over_skipping()

    def _restore_datasets_between_epochs(self, kept: dict[str, Any] | None) -> None:
        """Restore the datasets' own state for a checkpoint from an epoch's end, which leaves no batch to skip."""
        finished_epoch = self._position.epoch
        if kept is not None and kept["epoch"] == finished_epoch:
            # "now" selects their state at the save, and not that at the start of its epoch.
            self._position.reader.datasets.restore(kept["reader"]["datasets"], "now")

    def _agrees_with_trainer(self, kept: dict[str, Any], resumed_epoch: int) -> bool:
        """Whether the kept position is where Trainer resumes. After a resize, the batch counts cannot be compared."""
        if kept["epoch"] != resumed_epoch:
            return False
        return bool(self._resizer.is_resized or kept["reader"]["batches"] == self._position.batches_to_skip)

    # 2. When Trainer enters the epoch

    def _skip_nothing(self, _original: Callable[..., Any], dataloader: Any, *_: Any, **__: Any) -> Any:
        """Stand in for `skip_first_batches`."""
        self._awaited_function = None
        # A kept position is loaded only now, when it is certain that the loop does not seek by itself.
        if self._kept_position is not None:
            reader = self._position.reader
            reader.load_state_dict(self._kept_position)
            self._kept_position = None
            if self._resizer.is_resized:
                self._move_reader(self._position.batches_to_skip)
            reader.prepare(self._position.epoch)  # by now, this is the resumed epoch
            reader.begin_epoch()
        return dataloader

    def _load_no_rng_state(self, *_: Any, **__: Any) -> None:
        """Stand in for `_load_rng_state`, because zrun restores the generators itself."""
        if not self._position.batches_to_skip:  # only then is this the awaited function
            self._awaited_function = None

    # 3. At the first read

    def return_to_batch(self, iterator: Iterator[Any]) -> None:
        """Advance the resumed epoch's iterator to the batch at which the training continues."""
        reader = self._position.reader
        target = self.target
        self.target = None

        is_custom_loop = self._awaited_function is not None
        if is_custom_loop:
            self._leave_to_custom_loop(target)
        elif target is _SeekTarget.BATCH_COUNT:
            reader.read_and_discard(iterator, self._position.batches_to_skip)
        else:
            loader = self._trainer.callback_handler.train_dataloader
            reader.seek()  # in a stream, this skips most batches, and `replay` the rest
            # With `by_index`, batches are skipped without being loaded. That needs one draw from the sampler for each
            # batch, which does not hold for Accelerate's DataLoaderDispatcher: there, rank 0 reads for all ranks.
            is_dispatcher = "Dispatcher" in type(loader).__name__
            reader.replay(iterator, by_index=not is_dispatcher)

    def _leave_to_custom_loop(self, target: _SeekTarget | None) -> None:
        """Skip nothing, because a subclass has replaced Trainer's loop, and may have skipped in its own way."""
        reader = self._position.reader
        reader.forget()
        reader.batches = self._position.batches_to_skip
        reader.cursor.end_pass()
        # From Trainer's own checkpoint, the loop resumes as it would without zrun, which needs no report.
        if target is _SeekTarget.STATE:
            self._report_unknown_position()

    def _report_unknown_position(self) -> None:
        difference = f"resumes without {self._awaited_function}, so zrun does not know which batches come next"
        current_rank().report_risk(
            Risk.INEXACT_RESUME,
            describe_deviation(self._trainer, difference),
            "The order of the data is as exact as in a resume from Trainer's own checkpoint.",
        )
