"""Has a Lightning fit continue at the right sample after a *resize*, a change of the global batch between attempts.

Say that an epoch has 1,600 samples, and that the job has saved after step 40, with a global batch of 16. It resumes on
half as many ranks, with a global batch of 8:

                                        at the save   after the resize
    trained samples                     640           640
    trained batches of the epoch        40            80
    `global_step`                       40            40     saves are ordered by it, so it stays
    last step, as the script plans it   100           200
    real last step                      100           160

The *shift* is the real step minus the step in the script's new plan, here 40 - 80 = -40. It is stored in later saves,
so it also applies after an ordinary restart.

`Resizer` does this arithmetic, and this module applies it to Lightning. `Resizer.saved` is the position in the save
(batch 40), or None without a save. `Resizer.position` is the same place at the present size (batch 80).
"""

import math
from dataclasses import replace
from typing import Any

from torch.utils.data import DataLoader, DistributedSampler, SequentialSampler

from zrun.integrations.lightning import progress
from zrun.integrations.lightning.data_position import DataPosition
from zrun.state.data.loader_parts import length_of
from zrun.state.resize import dealing
from zrun.state.resize.arithmetic import Batching
from zrun.state.resize.resizer import Resizer
from zrun.watch.rank.context import current_rank


class FitResize:
    """Moves the batch counters, the last step and the loader of one call of `fit`. driver.py calls, in this order:

    expect_checkpoint   if Lightning is about to load its own checkpoint, and not zrun's state
    note_schedulers     before the schedulers' state is loaded
    plan                once the loader exists
    begin               after the restore
    before_read         before each batch
    record              at each save
    close               when `fit` ends
    """

    def __init__(self, trainer: Any, data: DataPosition) -> None:
        self.resizer = Resizer(current_rank())
        self.from_checkpoint = False
        """Lightning has loaded its own checkpoint, and the loader is not at its position yet."""
        self._trainer = trainer
        self._data = data
        self._max_steps_shift = 0
        """How much zrun has added to the script's `max_steps`. It may be negative."""
        self._planned_steps: int | None = None
        """The length of the training as the script computes it, without the shift. None if it has no end."""
        self._epoch: int | None = None
        """The epoch of the last batch, or None before the first batch."""
        self._step_before_batch = 0
        """The step before that batch."""
        self._described_for: tuple[Any, ...] = ()
        """The epoch and the accumulation for which the resizer was last given the batching."""

    def expect_checkpoint(self, record: dict[str, Any] | None) -> None:
        """Load the position that was recorded with this checkpoint. `record` is None if zrun has recorded none."""
        if record is not None:
            self.from_checkpoint = True
            self.resizer.load(record, record["step"])

    def note_schedulers(self) -> None:
        """Give the resizer the schedulers that count steps, which it must fit to the new number of steps."""
        if self.resizer.saved is not None:
            configs = self._trainer.lr_scheduler_configs
            self.resizer.note_schedulers(config.scheduler for config in configs if config.interval == "step")

    def plan(self) -> None:
        """Find the position and the last step. Call once the loader exists, and again if it may have changed."""
        trainer = self._trainer
        # Undo an earlier call, so that Lightning's estimate is the script's own plan.
        self._set_max_steps_shift(0)
        total = trainer.estimated_stepping_batches
        self._planned_steps = int(total) if 0 < total < math.inf else None
        # If `max_steps` ends the training, it must move by the shift. A number of epochs needs no change.
        step_limit = self._planned_steps if total == trainer.max_steps else None

        batching = self._describe_batching()
        if self.from_checkpoint and not self._can_move_loader():
            # The loader will not continue at the saved sample, so the resizer must not count on its order.
            # "" marks the order as unknown, and `padding` applies only to an order that zrun controls.
            batching = replace(batching, order="", padding=0)

        shift = self.resizer.plan(batching, step_limit).shift
        if step_limit is not None:
            self._set_max_steps_shift(shift)
        if shift and self._planned_steps is not None:
            # zrun's progress reports show this real last step in the place of Lightning's estimate.
            progress.resized_totals[id(trainer)] = self._planned_steps + shift

    def _set_max_steps_shift(self, steps: int) -> None:
        """Set `max_steps` to the script's own value plus `steps`."""
        self._trainer.fit_loop.epoch_loop.max_steps += steps - self._max_steps_shift
        self._max_steps_shift = steps

    def _describe_batching(self) -> Batching:
        """Describe how an epoch's samples are divided among ranks, batches and steps."""
        trainer = self._trainer
        loaders = self._data.loaders
        loader = loaders[0] if len(loaders) == 1 else None
        length = None if math.isinf(trainer.num_training_batches) else int(trainer.num_training_batches)
        replicas = (trainer.distributed_sampler_kwargs or {}).get("num_replicas", trainer.world_size)

        batching = dealing.describe(loader, replicas, trainer.accumulate_grad_batches, length)
        if isinstance(trainer.limit_train_batches, int) and length != length_of(loader):
            # The epoch is a fixed number of batches, whose samples depend on the size. "" marks an unknown order.
            return replace(batching, order="")
        return batching

    def _can_move_loader(self) -> bool:
        """Return whether there is one plain loader with a sampler of torch's. A script may restore any other itself."""
        loader, *others = self._data.loaders
        if others or type(loader) is not DataLoader or loader.batch_size is None:
            return False
        return type(loader.sampler) in (DistributedSampler, SequentialSampler)

    def begin(self) -> None:
        """Move the epoch's counters to the resized position. Call once the counters and the schedulers are restored."""
        self.plan()
        self.resizer.begin(self._data.loaders, self._planned_steps)
        saved = self.resizer.saved
        if saved is None or not self.resizer.is_resized:
            return

        position = self.resizer.position
        counters = self._trainer.fit_loop.epoch_loop.batch_progress.current
        batches = position.batches
        # A save at an epoch's end is recorded as batch 0 of the next epoch, while Lightning still counts the old one.
        is_saved_at_epoch_end = counters.processed and not saved.batches
        if is_saved_at_epoch_end:  # Lightning had not reset its counters yet, so they must show a whole epoch
            batches = position.batching.length or counters.processed

        # Lightning counts a batch as `ready` once it is read, as `processed` once it is trained, and as `completed`
        # after `on_train_batch_end`. In a checkpoint from within that hook they differ, so all move by the same amount:
        # 40, 40 and 39 become 80, 80 and 79.
        difference = batches - counters.processed
        for name in vars(counters):
            vars(counters)[name] += difference

    def before_read(self, *, has_callback: bool) -> None:
        """Note where the loop is. Before the first batch after Lightning's own checkpoint, also move the loader.

        `has_callback` says whether the script uses ZrunCallback.
        """
        trainer = self._trainer
        self._epoch = trainer.current_epoch
        self._step_before_batch = trainer.global_step
        if not self.from_checkpoint:
            return
        self.from_checkpoint = False

        if not self._needs_loader_restart(has_callback=has_callback):
            return

        position = self.resizer.position
        batches = trainer.fit_loop.epoch_loop.batch_progress.current.ready
        # Leave the loader alone unless Lightning's own counters say that the loop continues at that position.
        if (self._epoch, batches) == (position.epoch, position.batches) and self._can_move_loader():
            self._data.restart_at(batches)

    def _needs_loader_restart(self, *, has_callback: bool) -> bool:
        """Return whether to move the loader, which begins its epoch again after Lightning's own checkpoint."""
        position = self.resizer.position
        # If the trained samples fill no whole number of new steps, zrun may rotate the epoch's order by an `offset`.
        if self.resizer.is_resized or position.offset:
            return True  # only zrun knows the new place, and the rotated order
        if has_callback:
            return False  # ZrunCallback skips the batches
        if position.shift:
            return True  # an earlier attempt was resized
        # No resize is in effect. Restart the loader only at the start of an epoch. Within one, do as without zrun,
        # because the script's dataset may find its place by itself.
        return position.batches == 0

    def record(self) -> dict[str, Any] | None:
        """Return the position for a save of this moment, which may be inside any hook, or None if it is unknown."""
        trainer = self._trainer
        # A batch adds a step per optimizer. More steps mean that zrun has given up saving its own state, after which
        # driver.py no longer calls `before_read`.
        has_missed_reads = trainer.global_step > self._step_before_batch + len(trainer.optimizers)
        if self._epoch is None or has_missed_reads:
            return None

        epoch_and_accumulation = (self._epoch, trainer.accumulate_grad_batches)
        # The loader or the accumulation may change between epochs, and the resizer must count with the present ones.
        if epoch_and_accumulation != self._described_for:
            self._described_for = epoch_and_accumulation
            self.resizer.follow(self._describe_batching())

        # The position is an epoch and its trained batches. The end of an epoch is recorded as the start of the next.
        batch_progress = trainer.fit_loop.epoch_loop.batch_progress
        if batch_progress.is_last_batch or trainer.current_epoch > self._epoch:
            record = self.resizer.record(self._epoch + 1, 0)
        else:
            record = self.resizer.record(self._epoch, batch_progress.current.processed)
        return None if record is None else record | {"step": trainer.global_step}

    def close(self) -> None:
        progress.resized_totals.pop(id(self._trainer), None)
        self.resizer.close()
