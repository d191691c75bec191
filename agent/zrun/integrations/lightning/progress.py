"""Tracks the steps and phases of Lightning's Trainer, just before Lightning calls the callbacks' hooks.

Lightning's step number counts the updates of every optimizer. In a GAN, it therefore advances by two for each batch.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from zrun.core.hooks.patches import Patches
from zrun.core.ipc.heartbeat import Phase
from zrun.integrations.lightning import skipped_steps
from zrun.integrations.logged import LoggedValues
from zrun.watch.observers import Observers
from zrun.watch.rank.context import RankContext, current_rank
from zrun.watch.steps.framework import framework_steps_of

_EVALUATIONS: Final = ("sanity_check", "validation", "test", "predict")

restoring: set[int] = set()
"""The ids of the trainers whose step zrun has yet to restore. The restore then calls `report_training` itself."""
resized_totals: dict[int, int] = {}
"""By the id of a trainer whose global batch has changed: its last step, which Lightning's estimate misses."""
_metrics: list[LoggedValues] = []
"""Holds the one recorder of metrics and losses, which `install_metrics` adds. It is empty if that feature is off."""


def report_training(trainer: Any) -> None:
    steps = framework_steps_of(current_rank())
    steps.on_train_begin(trainer.global_step, _total_steps(trainer))
    steps.follow_device(trainer.lightning_module)


def install(patches: Patches, rank: RankContext) -> None:
    """Report Lightning's steps, evaluations and saves."""
    observers = Observers(patches, rank)
    observers.framework_steps.guard = observers.guard
    is_optional = rank.settings.on_bad_loss == "off"  # otherwise it also checks the loss, on all ranks together
    patches.around("call._call_callback_hooks", _Progress(observers).dispatch, optional=is_optional)
    observers.as_phase("Trainer.save_checkpoint", Phase.SAVE)

    def before_read(loop: Any, *_: Any, **__: Any) -> None:
        observers.framework_steps.on_step_begin(loop.trainer.global_step + 1)

    # driver_hooks.py wraps this later, and so runs first: it ends the previous step before this begins the next.
    observers.observe("_TrainingEpochLoop.advance", before=before_read)


class _Progress:
    """Follows the hooks as the first callback would, but is not in `trainer.callbacks`, which belongs to the script.

    Lightning's tuner, such as its learning rate finder, runs trial steps from inside a callback's hook. Those are not
    reported. They are recognized by the other list of callbacks that the tuner gives the trainer meanwhile.
    """

    def __init__(self, observers: Observers) -> None:
        self._observers = observers
        self._earlier_phases: list[tuple[Phase, str]] = []
        """The phase before each evaluation in progress. They nest, because a sanity check runs a validation."""
        self._callbacks: dict[int, Any] = {}
        """By the id of each trainer that is inside a hook: its list of callbacks when the outermost hook began."""

        # The guard would turn an error into a warning. `_begin_training` and `_end_batch` use it only for their reports
        # of progress, because their checks of the loss must be able to raise.
        guard = observers.guard
        self._handlers: dict[str, Callable[[Any], None]] = {
            "on_train_start": self._begin_training,
            "on_train_batch_start": guard.wrap(self._begin_batch),
            "on_train_batch_end": self._end_batch,
            "on_train_end": guard.wrap(lambda _: observers.framework_steps.on_train_end()),
            **{f"on_{kind}_start": guard.wrap(self._begin_evaluation) for kind in _EVALUATIONS},
            **{f"on_{kind}_end": guard.wrap(self._end_evaluation) for kind in _EVALUATIONS},
        }

    def dispatch(self, original: Callable[..., Any], /, trainer: Any, hook_name: str, *args: Any, **kwargs: Any) -> Any:
        """Wrap the function by which Lightning calls a hook of all callbacks, and run zrun's handler first."""
        is_outermost = id(trainer) not in self._callbacks
        original_callbacks = self._callbacks.setdefault(id(trainer), trainer.callbacks)
        is_trial = trainer.callbacks is not original_callbacks
        try:
            if not is_trial and hook_name in self._handlers:
                self._handlers[hook_name](trainer)
            return original(trainer, hook_name, *args, **kwargs)
        finally:
            if is_outermost:
                self._callbacks.pop(id(trainer), None)

    def _begin_training(self, trainer: Any) -> None:
        if id(trainer) not in restoring:
            self._observers.guard.call(report_training, trainer)
        for logged_values in _metrics:
            # zrun may have to skip a bad step. `find_obstacle` says why this trainer cannot, if so.
            logged_values.begin(trainer.world_size, partial(skipped_steps.find_obstacle, trainer))

    def _begin_batch(self, trainer: Any) -> None:
        self._observers.framework_steps.on_step_begin(trainer.global_step + 1)

    def _end_batch(self, trainer: Any) -> None:
        for logged_values in _metrics:
            # This applies `data.on_bad_loss`, and raises before a callback can save a bad step.
            logged_values.check_step(trainer.global_step)
        self._observers.guard.call(self._observers.framework_steps.on_step_end, trainer.global_step)

    def _begin_evaluation(self, _trainer: Any) -> None:
        rank = self._observers.rank
        self._earlier_phases.append(rank.phase())
        # An evaluation in another thread leaves the rank's phase alone, because the training goes on meanwhile.
        if self._observers.training.in_training_thread():
            rank.enter_phase(Phase.EVAL)

    def _end_evaluation(self, _trainer: Any) -> None:
        previous_phase = self._earlier_phases.pop()
        if self._observers.training.in_training_thread():
            self._observers.rank.enter_phase(*previous_phase)


def _total_steps(trainer: Any) -> int | None:
    """Return the total number of steps, or None if training is unbounded or has several optimizers."""
    if len(trainer.optimizers) != 1:
        return None
    total = resized_totals.get(id(trainer)) or trainer.estimated_stepping_batches
    return int(total) if math.isfinite(total) and total > 0 else None


def install_metrics(patches: Patches, rank: RankContext) -> None:
    """Record what Lightning passes to its loggers, even if it has none, and watch the loss of each step."""
    logged_values = LoggedValues(patches, rank)

    def logged(connector: Any, metrics: Any, *_: Any, **__: Any) -> None:
        logged_values.log(connector.trainer.global_step, metrics)

    logged_values.observers.observe("_LoggerConnector.log_metrics", after=logged)
    logged_values.observers.observe("_LoggerConnector.teardown", after=logged_values.finish)
    logged_values.watch_steps("Strategy.training_step", lambda strategy: strategy.lightning_module.global_step)
    _metrics[:] = [logged_values]
    skipped_steps.install(patches, rank)
