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


def _follow(rank: RankContext, trainer: Any) -> tuple[AbstractContextManager[Any], _AfterStep]:
    """Return what surrounds the loop, and the function that gets each step with torchtitan's decision to save."""
    if Layer.RESTART not in layers_in_use(rank.settings.disable_hooks, observe=rank.settings.observe):
        steps = ProgramSteps(rank, trainer.engine.num_completed_steps, trainer.config.training.steps)
        return steps, steps.step_done
    from zrun.integrations.torchtitan_saves import TitanSaves

    saves = TitanSaves(trainer)
    return saves.requests, saves.after_step


def install(patches: Patches, rank: RankContext) -> None:
    """Hook torchtitan in two stages, because the first step is known only once it has loaded its checkpoint.

    `train` wraps `Trainer.train`, and puts `load` on the engine's `load_checkpoint`. After the load, `load` hooks the
    logging, the validation and `save_checkpoint`. torchtitan calls the last after every step, so it marks a step's end.
    """
    values = LoggedValues(patches, rank)
    guard = values.observers.guard
    validate = partial(values.observers.in_phase, Phase.EVAL, "")
    on_engine = Patches(patches.feature, patches.module)

    def train(original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        with ExitStack() as scope:
            scope.callback(on_engine.remove)
            with guard:
                on_engine.around("TrainingEngine.load_checkpoint", partial(load, trainer, scope), on=trainer.engine)
            return original(trainer, *args, **kwargs)

    def load(trainer: Any, scope: ExitStack, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        result = original(*args, **kwargs)
        engine = trainer.engine
        with guard:
            loop, after_step = _follow(rank, trainer)
            if engine.parallelism_context.pp_enabled:  # only the last stage has the loss, and may be on rank 0
                logs_loss = rank.rank in (0, rank.world_size - 1) and engine.pp_has_last_stage
            else:
                logs_loss = rank.rank == 0
            if logs_loss:
                on_engine.observe("MetricsProcessor.log", log, guard, on=trainer.metrics_processor)

            on_engine.around("TrainingEngine.save_checkpoint", partial(step_done, engine, after_step), on=engine)
            if hasattr(trainer, "validator"):
                on_engine.observe("BaseValidator.validate", validate, guard, on=trainer.validator)
            scope.enter_context(loop)
        return result

    def step_done(engine: Any, after: _AfterStep, original: Callable[..., bool], /, *args: Any, **kwargs: Any) -> bool:
        return after(engine.num_completed_steps, partial(original, *args, **kwargs))

    def log(*args: Any, **_: Any) -> None:
        values.log(args[0], {"loss": args[1], "grad_norm": args[3]}, source=rank.rank)

    patches.around("Trainer.train", train)
