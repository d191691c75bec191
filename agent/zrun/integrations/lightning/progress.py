"""The Lightning integration: exports ZrunCallback, and tracks the steps and phases of Trainer and Fabric.

Both `lightning` and `pytorch_lightning` are supported. A tracking callback is inserted before the trainer's own. With
several optimizers, Lightning's step number counts each of them.
"""

import math
from types import ModuleType
from typing import Any

from zrun.core.ipc.heartbeat import Phase
from zrun.integrations.lightning import auto_resume
from zrun.integrations.methods import MethodHooks
from zrun.worker.guard import Guard
from zrun.worker.rank.context import RankContext
from zrun.worker.rank.step_count import StepCounter


def follow(module: ModuleType, rank: RankContext, steps: StepCounter) -> None:
    methods = MethodHooks(rank, steps, "Lightning tracking")
    if module.__name__.endswith("fabric.fabric"):
        methods.as_phase(module.Fabric, "save", Phase.SAVE)
        return
    callback = _callback(module.Callback, rank, steps, methods.guard)
    methods.observe(module.Trainer, "__init__", after=lambda trainer, *_, **__: trainer.callbacks.insert(0, callback()))
    methods.as_phase(module.Trainer, "save_checkpoint", Phase.SAVE)
    methods.around(module.Trainer, "save_checkpoint", auto_resume.save_checkpoint)
    methods.around(module.Trainer, "fit", auto_resume.fit)
    methods.around(module._FitLoop, "on_run_start", auto_resume.on_run_start)  # noqa: SLF001
    methods.around(module._CheckpointConnector, "_restore_modules_and_callbacks", auto_resume.restore)  # noqa: SLF001


def _callback(plain: Any, rank: RankContext, steps: StepCounter, guard: Guard) -> Any:
    class FollowedByZrun(plain):  # type: ignore[misc]
        """Reports steps and phases to zrun's watchdog."""

        def __init__(self) -> None:
            super().__init__()
            self._before: list[tuple[Phase, str]] = []  # a sanity check runs a validation

        def __reduce__(self) -> Any:
            return plain, ()  # another process has no heartbeat

        @guard.wrap
        def on_train_start(self, trainer: Any, *_: Any) -> None:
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
