"""Adds up the losses of a plain loop's backward passes, and records one metric for each update of the weights.

The metric's name says where it is from:

    backward_loss           The first update of a step.
    backward_loss_2, ...    Further updates of the step that have backward passes of their own, as in a GAN.
    scaled_backward_loss    A loss scaler is in use and zrun has not seen the unscaled loss, so this includes the scale.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from zrun.formats.metrics.losses import BACKWARD_LOSS
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.metrics import recorder_of

SCALED_LOSS: Final = f"scaled_{BACKWARD_LOSS}"


@dataclass(slots=True)
class SessionLosses:
    """What the losses of a Session need beyond those of a plain loop."""

    has_finite_weights: Callable[[], bool]
    """Waits for the device, so it is called only after a loss that is not finite."""
    last_recorded_step: int | None = None
    """Set once the loop has reported a training loss. That is its curve, so later steps are only checked."""


class LossSums:
    """Receives the losses in order, once the device has computed them, which may be some steps later.

    A sentinel follows the losses of each update. Only the sentinel carries the step:

        deliver(0, {"backward_loss": 0.4})
        deliver(0, {"backward_loss": 0.3})
        deliver(7, {})                        records 0.7 for step 7
    """

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._recorder = recorder_of(rank)
        self.session: SessionLosses | None = None
        self._sum = 0.0
        self._sum_is_scaled = False
        self._recorded_step = 0
        self._updates_in_step = 0
        self._bad_step = 0
        """A Session's newest step with an update whose loss was not finite."""

    def deliver(self, step: int, values: dict[str, float]) -> None:
        """Add a scalar to the sum. At a sentinel, which has no values, record the sum for `step`."""
        if values:
            self._sum += sum(values.values())
            self._sum_is_scaled |= SCALED_LOSS in values
            return

        # A scaler routinely overflows and then lowers its scale, so an infinite scaled loss is no sign of divergence.
        may_have_overflowed = self._sum_is_scaled and math.isinf(self._sum)
        # A sentinel has step 0 if its update came before the first counted step.
        if step and not may_have_overflowed:
            self._record(step, SCALED_LOSS if self._sum_is_scaled else BACKWARD_LOSS, self._sum)
        self._sum = 0.0
        self._sum_is_scaled = False

    def is_training_finite(self, step: int) -> bool:
        """Whether a Session's losses from `step` on, including the open sum, and its weights are finite."""
        has_finite_losses = self._bad_step < step and math.isfinite(self._sum)
        return has_finite_losses and self.session is not None and self.session.has_finite_weights()

    def _record(self, step: int, name: str, value: float) -> None:
        if name == BACKWARD_LOSS:
            for listener in self._recorder.loss_listeners:
                listener(step, value)
        if step == self._recorded_step:
            self._updates_in_step += 1
            name = f"{name}_{self._updates_in_step}"
        else:
            self._recorded_step = step
            self._updates_in_step = 1

        values = {name: value}
        session = self.session
        if session is None:
            self._recorder.record_later(step, values)
            self._recorder.watch(step, values)  # looks for a loss that is not finite
            return

        if session.last_recorded_step is None or step <= session.last_recorded_step:
            self._recorder.record_later(step, values)
            if self._rank.drill_tracer is not None:
                self._rank.drill_tracer.record_losses(step, values)
        is_discarded = False
        if not math.isfinite(value):
            self._bad_step = step
            is_discarded = session.has_finite_weights()
        self._recorder.watch_update(step, name, value, is_discarded=is_discarded)
