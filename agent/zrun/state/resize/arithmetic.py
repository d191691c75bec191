"""Computes where a training continues after a change of its ranks, batch size or accumulation. Pure.

A loader deals one order of the epoch's samples out to the ranks, so the trained samples are the front of that order.
The training continues at the step of the new size that begins there. Usually no step does:

- It takes the next step if the epoch's padding has room for the samples in between. Padding repeats the front of the
  order, so the order is rotated by an `offset`, which puts untrained samples there.
- Otherwise it takes the previous step, which repeats a few samples.

Either way, the repeats and the padding together are less than one global batch.

Steps keep their numbers, because saves are named and ordered by them. But the script plans its steps as if it had
always had the new size. The `shift` is the real step minus the step in that plan.

For example, 10 steps of 32 samples have trained 320, and the new global batch is 48:

    padding      continues as after     offset   repeats   shift
    16 or more   7 steps, 336 samples   16       none      3
    less         6 steps, 288 samples   0        32        4
"""

import math
from dataclasses import dataclass, replace
from typing import Final

_LEAST_ROUNDING: Final = 0.01
_MOST_ROUNDING: Final = 0.1
"""The shares of the samples by which a limit that was scaled to a new size may be off."""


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
    shift: int = 0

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
        # The script's end is set by epochs or by samples, so it plans its steps for the new size.
        if limit is None or limit_follows_size(saved, batching, limit):
            return replace(position, shift=saved.step - _find_planned_step(saved, position))
    elif batching != saved.batching:  # other data
        position = replace(position, offset=0)

    if limit not in (None, saved.limit):  # the user has chosen a new last step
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

    steps, repeated = divmod(saved.samples, new.global_batch)
    if new.length is not None:
        # At least one step of the epoch must remain.
        most_steps = max(0, new.steps_for(new.length) - 1)
        offset = new.global_batch - repeated
        if offset <= new.padding and steps < most_steps:
            return (steps + 1) * new.accumulation, offset
        steps = min(steps, most_steps)  # the loader may now drop all that is left
    return steps * new.accumulation, 0


def limit_follows_size(saved: SamplePosition, new: Batching, limit: int) -> bool:
    """Return whether the new limit stands for as many samples as the old one, apart from rounding in each epoch."""
    if saved.limit is None or saved.limit == limit:
        return False

    old = saved.batching
    old_samples = saved.limit * old.global_batch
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
    if position.step_in_data is not None and saved.step_in_data == saved.planned_step:
        return position.step_in_data
    # The data has no length, or the script has left an epoch early.
    return saved.planned_step * saved.batching.global_batch // position.batching.global_batch


def count_uncertain(saved: SamplePosition, position: SamplePosition) -> int:
    """Return how many samples the epoch may repeat, and how many it may omit, because its order has changed."""
    new = position.batching
    if saved.ends_epoch or has_same_order(saved.batching, new):
        return 0

    trained = max(saved.samples, position.samples)
    if new.length is None:
        return trained
    return min(trained, new.length * new.batch - position.samples)
