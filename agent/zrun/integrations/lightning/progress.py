"""Tracks the steps and phases of Lightning's Trainer, through a callback that is inserted before the trainer's own.

With several optimizers, Lightning's step number counts each of them.
"""

import math
from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.core.ipc.heartbeat import Phase
from zrun.integrations.logged import LoggedValues
from zrun.integrations.observers import Observers
from zrun.training.sources.optimizers import StepCounter, counter_of
from zrun.worker.guard import Guard
from zrun.worker.rank.context import RankContext, current_rank

restoring: set[int] = set()
"""The ids of the trainers whose step is not restored yet. Their driver calls `report_training` once it is."""


def report_training(trainer: Any) -> None:
    counter_of(current_rank()).training(trainer.global_step, _total(trainer))


def install(patches: Patches, rank: RankContext) -> None:
    observers = Observers(patches, rank)
    callback = _callback(patches.module.Callback, rank, observers.steps, observers.guard)
    observers.observe("Trainer.__init__", after=lambda trainer, *_, **__: trainer.callbacks.insert(0, callback()))
    observers.as_phase("Trainer.save_checkpoint", Phase.SAVE)


def _callback(base: Any, rank: RankContext, steps: StepCounter, guard: Guard) -> Any:
    class FollowedByZrun(base):  # type: ignore[misc]
        """Reports steps and phases to zrun's watchdog."""

        def __init__(self) -> None:
            super().__init__()
            self._before: list[tuple[Phase, str]] = []  # a sanity check runs a validation

        def __reduce__(self) -> Any:
            return base, ()  # another process has no heartbeat

        @guard.wrap
        def on_train_start(self, trainer: Any, *_: Any) -> None:
            if id(trainer) not in restoring:
                steps.training(trainer.global_step, _total(trainer))

        @guard.wrap
        def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
            steps.begun(trainer.global_step + 1)

        @guard.wrap
        def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
            steps.completed(trainer.global_step)

        @guard.wrap
        def on_train_end(self, *_: Any) -> None:
            steps.trained()

        @guard.wrap
        def _enter(self, *_: Any) -> None:
            self._before.append(rank.phase())
            if steps.in_training_thread():
                rank.enter_phase(Phase.EVAL)

        @guard.wrap
        def _leave(self, *_: Any) -> None:
            before = self._before.pop()
            if steps.in_training_thread():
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
