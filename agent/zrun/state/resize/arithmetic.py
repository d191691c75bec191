"""Computes where a training continues after a change of its ranks, batch size or accumulation. Pure.

A loader deals one order of the epoch's samples out to the ranks, so the trained samples are the front of that order.
Say that 10 steps of 32 samples have trained 320, and the new global batch is 48. No step of the new size begins at
sample 320, so the training continues in one of two ways:

- As after 6 steps, at sample 288. This repeats 32 samples.
- As after 7 steps, at sample 336. The order is rotated by an `offset` of 16: its last 16 samples move to the front, so
  that the first untrained sample moves from 320 to 336. The 16 are not lost if the epoch has that much *padding*, with
  which a loader fills up its end by repeating the front of the order. This way is taken if the padding allows it.

Either way, the repeats and the padding together are less than one global batch.

Steps keep their numbers, because saves are named and ordered by them. But the script plans its steps as if it had
always had the new size. The `shift` is the real step minus the step in that plan: here 10 - 6 = 4, or 10 - 7 = 3.
"""

import math
from dataclasses import dataclass, replace
from typing import Final

_LEAST_ROUNDING: Final = 0.01
_MOST_ROUNDING: Final = 0.1
"""The bounds of the tolerance in `limit_follows_size`, as shares of all samples up to the limit."""


@dataclass(frozen=True, slots=True)
class Batching:
    """How a training divides its data. The fields are stored in checkpoints."""

    ranks: int
    batch: int
    """The samples in one batch of every rank together. If the loader has no batch size, each batch counts as one."""
    accumulation: int = 1
    length: int | None = None
    """The batches of one rank in an epoch."""
    padding: int = 0
    """How many samples from the front of the order are repeated at its end, if zrun can rotate that order."""
    order: str = ""
    """Equal for two loaders that deal out the same order. Empty if that is unknown."""
    counts_samples: bool = True
    """False if the loader's batch size is unknown, so that `batch` counts batches."""

    @property
    def global_batch(self) -> int:
        return self.batch * self.accumulation

    def steps_for(self, batches: int) -> int:
        return math.ceil(batches / self.accumulation)

    def has_size_of(self, other: "Batching") -> bool:
        return (self.ranks, self.batch, self.accumulation) == (other.ranks, other.batch, other.accumulation)


@dataclass(frozen=True, slots=True)
class SamplePosition:
    """Where a training is between two steps. The fields are stored in checkpoints."""

    batching: Batching
    limit: int | None = None
    """The script's `max_steps`. None if its epochs end the training."""
    step: int = 0
    epoch: int = 0
    batches: int = 0
    """How many batches of this epoch each rank has trained on."""
    offset: int = 0
    """By how many samples this epoch's order is rotated."""
    shift: int = 0
    """How far `step` is ahead of the step in the script's plan."""

    @property
    def planned_step(self) -> int:
        return self.step - self.shift

    @property
    def samples(self) -> int:
        """How many samples of the epoch have been trained."""
        return self.batches * self.batching.batch - self.offset

    @property
    def ends_epoch(self) -> bool:
        return self.batching.length is not None and self.batches >= self.batching.length

    @property
    def step_in_data(self) -> int | None:
        """The step at which a training that has always had this size is here. None if the data has no length."""
        batching = self.batching
        if batching.length is None:
            return None
        return self.epoch * batching.steps_for(batching.length) + batching.steps_for(self.batches)


def carry_over(saved: SamplePosition, batching: Batching, limit: int | None) -> SamplePosition:
    """Return the `saved` position in a training with this batching and limit."""
    position = replace(saved, batching=batching, limit=limit)
    if not batching.has_size_of(saved.batching):
        batches, offset = _find_batch(saved, batching)
        position = replace(position, batches=batches, offset=offset)
        # If the training ends after a number of epochs or of samples, the script plans its steps for the new size.
        if limit is None or limit_follows_size(saved, batching, limit):
            return replace(position, shift=saved.step - _find_planned_step(saved, position))
    elif batching != saved.batching:
        # The size is the same, but the data has changed, so the old order's rotation does not apply.
        position = replace(position, offset=0)

    # If the user has raised `max_steps` from 300 to 500, the training must end at the real step 500, so the shift is
    # dropped. With an unchanged limit, or none, the saved shift stays.
    if limit not in (None, saved.limit):
        return replace(position, shift=0)
    return position


def has_same_order(old: Batching, new: Batching) -> bool:
    return bool(new.order) and new.order == old.order


def _find_batch(saved: SamplePosition, new: Batching) -> tuple[int, int]:
    """Return the number of batches that count as trained, and the offset."""
    old = saved.batching
    if saved.ends_epoch and new.length is not None:
        return new.length, 0

    if old.length and new.length and not has_same_order(old, new):
        # Samples cannot be matched between two orders. Keep the same share of the epoch, rounded down to a step.
        batches = saved.batches * new.length // old.length
        return batches - batches % new.accumulation, 0

    # With 320 samples and a global batch of 48, `steps` is 6, `repeated` is 32, and `offset` is 16.
    steps, repeated = divmod(saved.samples, new.global_batch)
    if new.length is not None:
        # At least one step of the epoch must remain.
        most_steps = max(0, new.steps_for(new.length) - 1)
        offset = new.global_batch - repeated
        if offset <= new.padding and steps < most_steps:
            return (steps + 1) * new.accumulation, offset
        # With drop_last, the epoch may have no step of the new size after the trained samples. Repeat its last one.
        steps = min(steps, most_steps)
    return steps * new.accumulation, 0


def limit_follows_size(saved: SamplePosition, new: Batching, limit: int) -> bool:
    """Return whether the new limit stands for as many samples as the old one, apart from rounding in each epoch.

    That is so if the script computes `max_steps` from its global batch: 300 steps of 32 become 200 steps of 48.
    """
    if saved.limit is None or saved.limit == limit:
        return False

    old = saved.batching
    old_samples = saved.limit * old.global_batch
    # Count the epochs up to the old limit. If their length is unknown, count those that have begun.
    epochs = saved.epoch + 1
    if old.length and new.length:
        epochs = math.ceil(saved.limit / old.steps_for(old.length))
        # Both limits are exactly the same number of whole epochs.
        if (saved.limit, limit) == (epochs * old.steps_for(old.length), epochs * new.steps_for(new.length)):
            return True

    # Each epoch may be rounded by one global batch.
    tolerance = max(epochs * max(old.global_batch, new.global_batch), _LEAST_ROUNDING * old_samples)
    tolerance = min(tolerance, _MOST_ROUNDING * old_samples)
    return abs(limit * new.global_batch - old_samples) <= tolerance


def _find_planned_step(saved: SamplePosition, position: SamplePosition) -> int:
    """Return the step that a training which had always had the new size would have reached at `position`."""
    # Ordinarily, the planned step follows from the epoch and the batch. If it did at the save, it does now.
    if position.step_in_data is not None and saved.step_in_data == saved.planned_step:
        return position.step_in_data
    # The step does not follow from the place in the data: that has no length, or the script has left an epoch early.
    # So scale it by the ratio of the global batches.
    return saved.planned_step * saved.batching.global_batch // position.batching.global_batch


def count_uncertain(saved: SamplePosition, position: SamplePosition) -> int:
    """Return the most samples that the epoch may train twice because its order has changed. It may omit as many.

    The rest of the new order may hold any of the trained samples. After 300 of 1,000 samples, all 300 may come again.
    After 800, only 200 can, because no more are left to train.
    """
    new = position.batching
    if saved.ends_epoch or has_same_order(saved.batching, new):
        return 0

    trained = max(saved.samples, position.samples)
    if new.length is None:
        return trained
    return min(trained, new.length * new.batch - position.samples)
