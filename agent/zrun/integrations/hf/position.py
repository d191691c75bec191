"""Where a Trainer is in its data: as it trains, as a save stores that, and as a resume reads it back.

A position is an epoch and a count of batches. That count is wrong after a *resize*, a change of the global batch. So a
save also has the *resizer's* record of the trained samples, which resize.py converts to batches of the new size.
"""

import math
import time
from typing import Any

from zrun.integrations.hf.plan import Plan
from zrun.integrations.hf.resize import TrainerResize
from zrun.restart.resume.source import Saved
from zrun.state.loaders.reading import EpochReader


class TrainerPosition:
    """The position of one call of `train`. driver.py keeps the fields up to date."""

    def __init__(self, trainer: Any, resize: TrainerResize, reader: EpochReader) -> None:
        self._trainer = trainer
        self._resize = resize
        self._resizer = resize.resizer
        self.plan = Plan(epochs=0, steps_per_epoch=0, max_steps=0)

        self.has_entered_epoch = False
        self.epoch = -1
        """The current epoch, or the one before the first that this call runs."""
        self.step_before_epoch = 0
        """Trainer's step when this call entered the current epoch."""
        self.batches_to_skip = 0
        """How many batches of the epoch were trained before this call. It is 0 in all but a resumed epoch."""
        self.reader = reader
        """Counts the epoch's `batches` on this rank, the skipped ones included."""

        self.began_at: float | None = None
        """The monotonic time at which the training began, if it has."""
        self.earlier_s = 0.0
        """The time that earlier attempts took for the restored steps."""

    # Saving

    def record(self, *, stopped: bool) -> dict[str, Any]:
        """Return the position that zrun's state stores. `stopped` says that the training has ended early."""
        assert self.began_at is not None
        return {
            "epoch": self.epoch,
            "batches": self.reader.batches,
            "batching": self._batching(),
            "samples": self._resizer.record(self.epoch, self.reader.batches),
            "stopped": stopped,
            "seconds": self.earlier_s + time.monotonic() - self.began_at,
        }

    def _batching(self) -> list[int]:
        """Return the settings that must stay the same for a saved count of batches to apply."""
        args = self._trainer.args
        per_epoch = self.plan.steps_per_epoch
        # For a stream without a length, Trainer takes max_steps as the epoch's length. That may change, so store 0.
        length = 0 if per_epoch == args.max_steps else per_epoch
        return [args.world_size, args.train_batch_size, args.gradient_accumulation_steps, length]

    def locate(self) -> tuple[dict[str, Any], bool]:
        """Return the position after a step, and whether Trainer has written a checkpoint of that step."""
        return self.record(stopped=False), self._was_saved(self._trainer.state.global_step)

    def _was_saved(self, step: int) -> bool:
        """Return whether Trainer has saved `step`. This goes by the schedule, which is equal on all ranks."""
        state = self._trainer.state
        strategy = self._trainer.args.save_strategy
        if strategy == "steps":
            return bool(state.save_steps and step % state.save_steps == 0)
        if strategy == "best":
            return bool(step == state.best_global_step)
        # The reader's count returns to 0 when an epoch ends.
        return bool(strategy == "epoch" and not self.reader.batches)

    def locate_checkpoint(self) -> dict[str, Any] | None:
        """Return the resizer's record for a checkpoint that Trainer writes now."""
        # Go by the steps, because the reader stops counting if zrun gives up saving its own state.
        step = self._trainer.state.global_step
        new_batches = (step - self.step_before_epoch) * self._trainer.args.gradient_accumulation_steps
        samples_record = self._resizer.record(self.epoch, self.batches_to_skip + new_batches)
        if samples_record is None or not self.has_entered_epoch:
            return None
        return samples_record | {"step": step}

    # Resuming. `saved.position` is what `record` has returned.

    def stub_step_for(self, saved: Saved) -> int:
        """Return the *stub step*: the step number from which Trainer derives the saved epoch and batch."""
        # Usually resize.py has computed it from the saved samples.
        if self._resize.stub_step is not None:
            return self._resize.stub_step

        if self.fits_current_batches(saved):  # an earlier release has saved only the batches
            steps_into_epoch = math.ceil(saved.position["batches"] / self._trainer.args.gradient_accumulation_steps)
            return int(saved.position["epoch"] * self.plan.steps_per_epoch + steps_into_epoch)

        # Only the saved step is left to go by. Earlier resizes have put it `shift` steps off the step that Trainer
        # would compute for the same position.
        return saved.step - self._resizer.position.shift

    def fits_current_batches(self, saved: Saved) -> bool:
        """Return whether the saved position applies to the present batches."""
        return self._resize.stub_step is not None or bool(saved.position["batching"] == self._batching())
