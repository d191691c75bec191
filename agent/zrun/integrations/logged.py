"""Passes what a framework logs, and the loss of each of its steps, to the rank's recorder.

A tensor on an accelerator is read once the device has computed it, so the host need not wait.

The recorder does two things with a value: `record` stores it among the job's metrics, and `watch` checks it for a loss
that is not finite. The losses also go to `BadLosses`, which applies `data.on_bad_loss`.
"""

import math
from collections.abc import Callable, Mapping
from functools import partial
from numbers import Real
from typing import Any, Final

import torch

from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches
from zrun.formats.metrics.losses import LOSS
from zrun.integrations.bad_losses import bad_losses_of
from zrun.integrations.bad_steps import bad_steps_of
from zrun.watch.observers import Observers
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.metrics import recorder_of
from zrun.watch.rank.reports import Reports, is_readable

_IS_PARTIAL: Final = "is_partial"


class LoggedValues:
    """Receives a framework's log entries in `log`, and its losses through the hook of `watch_steps`.

    Frameworks log only every so many steps, so the loss is watched where a step returns it. Until a step has returned
    one, the logged values are watched instead.

    With `hides_bad_loss`, the framework logs something else in place of a non-finite loss, as Trainer logs the average
    of the earlier ones. The real loss is then recorded too.
    """

    def __init__(self, patches: Patches, rank: RankContext, *, hides_bad_loss: bool = False) -> None:
        self.observers = Observers(patches, rank)
        self.bad_losses = bad_losses_of(rank)
        self._rank = rank
        self._recorder = recorder_of(rank)
        self._logs = Reports(self._deliver_log)
        self._losses = Reports(self._deliver_loss)
        """Like `_logs`, a queue that calls its function once the device has computed the values."""
        self._recorder.loss_flushes.append(partial(self._losses.flush, wait=True))
        self._hides_bad_loss = hides_bad_loss
        self._has_step_losses = False
        """A step has returned a loss, so the logged values need no watching."""
        self._partial_sum = (0, 0.0)
        """A step, and the sum of its partial losses so far."""

    def log(self, global_step: int, values: Mapping[str, Any], *, source: int = 0) -> None:
        """Record one log entry. As with the framework's own loggers, only one rank counts, which is `source`."""
        if self._rank.rank == source and self.observers.training.in_training_thread():
            scalars = {str(name): value for name, value in values.items() if _is_scalar(value)}
            self._logs.add(self._step(global_step), scalars)
            self._flush(wait=False)

    def watch_steps(
        self, target: str, global_step: Callable[[Any], int], is_partial: Callable[[Any], bool] | None = None
    ) -> None:
        """Watch the loss that the method `target` returns. Both functions are called with its object.

        `is_partial` says that the step's loss is a sum, to which the next call adds.
        """

        def watch(owner: Any, /, *_: Any, **__: Any) -> Observation:
            completed_steps = global_step(owner)  # with manual optimization, the call advances it
            result, _error = yield  # the watched method runs here
            self._add_loss(completed_steps, result, is_partial=is_partial is not None and is_partial(owner))

        self.observers.attach(target, watch)

    def begin(self, world_size: int, find_obstacle: Callable[[], str | None]) -> None:
        """Start applying the rules for bad steps and losses to a training. See `BadSteps.begin`."""
        # A tuner's trials may have left losses in the queue. Deliver them now, so that they do not count for step 1.
        self.observers.guard.call(self._flush, wait=self._rank.settings.on_bad_loss != "off")
        self.observers.guard.call(bad_steps_of(self._rank).begin, world_size, find_obstacle)
        if self._rank.settings.on_bad_loss != "off":  # the job has asked for it, so it has no guard
            self.bad_losses.begin(world_size)

    def check_step(self, global_step: int) -> None:
        """Apply `data.on_bad_loss`, if it is set. Only then does the host wait. Raises BadLossError on every rank."""
        if self.bad_losses.active:
            self.bad_losses.check(global_step, partial(self.observers.guard.call, self.finish))

    def finish(self, *_: Any, **__: Any) -> None:
        """Deliver the last values. Call it when a loop has ended."""
        if self.observers.training.in_training_thread():
            self._flush(wait=True)

    def _add_loss(self, global_step: int, result: Any, *, is_partial: bool) -> None:
        loss = result.get(LOSS) if isinstance(result, Mapping) else result
        if isinstance(loss, torch.Tensor) and is_readable(loss) and self.observers.training.in_training_thread():
            self._has_step_losses = True
            # The loss belongs to the step after the completed ones. `submit` queues it, and delivers all ready losses.
            self._losses.submit(self._step(global_step) + 1, {LOSS: loss.detach(), _IS_PARTIAL: is_partial})
            self._logs.flush(wait=False)

    def _step(self, global_step: int) -> int:
        """Return the job's step for the framework's `global_step`.

        zrun's count goes on through several trainings, but is 0 until a resumed one has made a step.
        """
        heartbeat = self._rank.heartbeat
        return max(global_step, heartbeat.completed_step() if heartbeat is not None else 0)

    def _flush(self, *, wait: bool) -> None:
        self._losses.flush(wait=wait)
        self._logs.flush(wait=wait)

    def _deliver_log(self, step: int, values: dict[str, Any]) -> None:
        self._recorder.record(step, values)
        if not self._has_step_losses:
            self._recorder.watch(step, values)

    def _deliver_loss(self, step: int, values: dict[str, Any]) -> None:
        self.bad_losses.add(values[LOSS])
        summed_step, total = self._partial_sum
        total = values[LOSS] + (total if step == summed_step else 0.0)
        if values.pop(_IS_PARTIAL):
            self._partial_sum = (step, total)
        else:
            self._partial_sum = (step, 0.0)
            for listener in self._recorder.loss_listeners:
                listener(step, total)
        # An active BadLosses raises an error for a bad loss, so the recorder need not announce it too.
        self._recorder.watch(step, values, announce=not self.bad_losses.active)
        if self._hides_bad_loss and not math.isfinite(values[LOSS]):
            self._recorder.record(step, values)


def _is_scalar(value: Any) -> bool:
    """Images, tables and histograms are left to the framework's own loggers."""
    if isinstance(value, torch.Tensor):
        return is_readable(value)
    return isinstance(value, Real | str)
