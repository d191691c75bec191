"""Reports the steps, phases and losses of torchtitan's Trainer. torchtitan_saves.py has it save on request."""

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from typing import Any

from zrun.core.hooks.layers import Layer, layers_in_use
from zrun.core.hooks.patches import Patches
from zrun.core.ipc.heartbeat import Phase
from zrun.integrations.logged import LoggedValues
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.program import ProgramSteps

_AfterStep = Callable[[int, Callable[[], bool]], bool]
"""Gets the completed step, and a function that lets torchtitan save if that is due."""


def install(patches: Patches, rank: RankContext) -> None:
    patches.around("Trainer.train", _TitanHooks(patches, rank).train)


class _TitanHooks:
    """Hooks a training in two stages, because its first step is known only once its checkpoint is loaded."""

    def __init__(self, patches: Patches, rank: RankContext) -> None:
        self._rank = rank
        self._values = LoggedValues(patches, rank)
        self._guard = self._values.observers.guard
        self._in_evaluation = partial(self._values.observers.in_phase, Phase.EVAL, "")
        self._patches = Patches(patches.feature, patches.module)
        """The hooks on the objects of the current training."""

    def train(self, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Wrap `Trainer.train`, and hook only the load."""
        with ExitStack() as scope:
            scope.callback(self._patches.remove)
            with self._guard:
                load = partial(self._load, trainer, scope)
                self._patches.around("TrainingEngine.load_checkpoint", load, on=trainer.engine)
            return original(trainer, *args, **kwargs)

    def _load(self, trainer: Any, scope: ExitStack, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Load the checkpoint, and then follow the loop until `train` leaves its `scope`."""
        result = original(*args, **kwargs)
        engine = trainer.engine
        with self._guard:
            loop, after_step = _follow(self._rank, trainer)
            if self._logs_loss(engine):
                self._patches.observe("MetricsProcessor.log", self._log, self._guard, on=trainer.metrics_processor)

            self._patches.around("TrainingEngine.save_checkpoint", partial(_step_done, engine, after_step), on=engine)
            # A trainer without validation has no validator.
            if hasattr(trainer, "validator"):
                self._patches.observe("BaseValidator.validate", self._in_evaluation, self._guard, on=trainer.validator)
            scope.enter_context(loop)
        return result

    def _logs_loss(self, engine: Any) -> bool:
        """Return whether this is the rank from which zrun takes the loss."""
        rank = self._rank
        if engine.parallelism_context.pp_enabled:
            # Only a pipeline's last stage has the loss. That is on the last rank, or on rank 0 in a V-shaped schedule.
            return bool(rank.rank in (0, rank.world_size - 1) and engine.pp_has_last_stage)
        return rank.rank == 0

    def _log(self, *args: Any, **_: Any) -> None:
        """Observe `MetricsProcessor.log`, to which torchtitan passes the step and its figures by position."""
        step = args[0]
        self._values.log(step, {"loss": args[1], "grad_norm": args[3]}, source=self._rank.rank)


def _follow(rank: RankContext, trainer: Any) -> tuple[AbstractContextManager[Any], _AfterStep]:
    """Return a context manager to hold for the whole loop, and the function to call after each step."""
    # Without the restart layer, as under --observe, zrun reports the steps but requests no saves.
    if Layer.RESTART not in layers_in_use(rank.settings.disable_hooks, observe=rank.settings.observe):
        steps = ProgramSteps(rank, trainer.engine.num_completed_steps, trainer.config.training.steps)
        return steps, steps.step_done
    from zrun.integrations.torchtitan_saves import TitanSaves

    saves = TitanSaves(trainer)
    return saves.requests, saves.after_step


def _step_done(
    engine: Any, after_step: _AfterStep, original: Callable[..., bool], /, *args: Any, **kwargs: Any
) -> bool:
    """Wrap `save_checkpoint`. torchtitan calls it after every step, and it saves only if that is due."""
    return after_step(engine.num_completed_steps, partial(original, *args, **kwargs))
