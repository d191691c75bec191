"""Tracks the steps and phases of Lightning's Trainer, through a callback that is inserted before the trainer's own.

With several optimizers, Lightning's step number counts each of them.
"""

import math
from functools import partial
from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.core.ipc.heartbeat import Phase
from zrun.integrations.lightning import skipped_steps
from zrun.integrations.logged import LoggedValues
from zrun.integrations.observers import Observers
from zrun.training.sources.framework import framework_steps_of
from zrun.worker.rank.context import RankContext, current_rank

restoring: set[int] = set()
"""The ids of the trainers whose step is not restored yet. Their driver calls `report_training` once it is."""
_metrics: list[LoggedValues] = []
"""Empty while the feature lightning-metrics is off."""


def report_training(trainer: Any) -> None:
    framework_steps_of(current_rank()).on_train_begin(trainer.global_step, _total(trainer))


def install(patches: Patches, rank: RankContext) -> None:
    observers = Observers(patches, rank)
    callback = _callback(patches.module.Callback, observers)
    observers.observe("Trainer.__init__", after=lambda trainer, *_, **__: trainer.callbacks.insert(0, callback()))
    observers.as_phase("Trainer.save_checkpoint", Phase.SAVE)

    def before_read(loop: Any, *_: Any, **__: Any) -> None:
        observers.framework.on_step_begin(loop.trainer.global_step + 1)

    # driver.py is installed later, so the previous step's safe point comes first.
    observers.observe("_TrainingEpochLoop.advance", before=before_read)


def _callback(base: Any, observers: Observers) -> Any:
    rank = observers.rank
    steps = observers.framework
    guard = observers.guard

    class FollowedByZrun(base):  # type: ignore[misc]
        """Reports steps and phases to zrun's watchdog."""

        def __init__(self) -> None:
            super().__init__()
            self._before: list[tuple[Phase, str]] = []  # a sanity check runs a validation

        def __reduce__(self) -> Any:
            return base, ()  # another process has no heartbeat

        def on_train_start(self, trainer: Any, *_: Any) -> None:
            if id(trainer) not in restoring:
                observers.call_guarded(report_training, trainer)
            for values in _metrics:
                values.begin(trainer.world_size, partial(skipped_steps.find_obstacle, trainer))

        @guard.wrap
        def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
            steps.on_step_begin(trainer.global_step + 1)

        def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
            for values in _metrics:
                values.check_step(trainer.global_step)
            observers.call_guarded(steps.on_step_end, trainer.global_step)

        @guard.wrap
        def on_train_end(self, *_: Any) -> None:
            steps.on_train_end()

        @guard.wrap
        def _enter(self, *_: Any) -> None:
            self._before.append(rank.phase())
            if observers.training.in_training_thread():
                rank.enter_phase(Phase.EVAL)

        @guard.wrap
        def _leave(self, *_: Any) -> None:
            before = self._before.pop()
            if observers.training.in_training_thread():
                rank.enter_phase(*before)

        on_sanity_check_start = on_validation_start = on_test_start = on_predict_start = _enter
        on_sanity_check_end = on_validation_end = on_test_end = on_predict_end = _leave

    return FollowedByZrun


def _total(trainer: Any) -> int | None:
    """Return the total number of steps, or None if training is unbounded or has several optimizers."""
    if len(trainer.optimizers) != 1:
        return None
    total = trainer.estimated_stepping_batches
    return int(total) if math.isfinite(total) and total > 0 else None


def install_metrics(patches: Patches, rank: RankContext) -> None:
    """Record what Lightning passes to its loggers, even if it has none, and watch the loss of each step."""
    values = LoggedValues(patches, rank)

    def logged(connector: Any, metrics: Any, *_: Any, **__: Any) -> None:
        values.log(connector.trainer.global_step, metrics)

    values.observers.observe("_LoggerConnector.log_metrics", after=logged)
    values.observers.observe("_LoggerConnector.teardown", after=values.finish)
    values.watch_steps("Strategy.training_step", lambda strategy: strategy.lightning_module.global_step)
    _metrics[:] = [values]
    if rank.settings.on_bad_loss != "off":
        skipped_steps.install(patches, values.bad_losses)
