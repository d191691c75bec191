"""Detects evaluation phases from `model.eval()` and `model.train()` on the model that is being trained.

That is a module with more than half of some optimizer's parameters, which excludes a frozen teacher or a single layer.
Optimizer steps and framework events take precedence. No evaluation starts after training, because no `model.train()`
would end it.

`Module.train` stays wrapped for the whole run. Wrapping it only during an evaluation would save a microsecond per
layer, but recompile code that calls it.
"""

from functools import partial
from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.core.ipc.heartbeat import Phase
from zrun.watch.observers import Observers
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.optimizers import OptimizerSteps


def install(patches: Patches, rank: RankContext) -> None:
    observers = Observers(patches, rank)
    observers.observe("Module.eval", after=partial(on_eval, observers))
    observers.attach("Module.train", partial(_on_train, observers))


def on_eval(observers: Observers, model: Any) -> None:
    """Enter the phase `eval` if `model` is the one that is being trained."""
    rank = observers.rank
    steps = observers.optimizers
    if observers.training.in_training_thread() and rank.phase()[0] is Phase.STEP and _is_trained(steps, model):
        rank.enter_phase(Phase.EVAL)
        steps.evaluating = True


def _on_train(observers: Observers, model: Any, mode: bool = True, *_: Any, **__: Any) -> None:
    steps = observers.optimizers
    # `evaluating` is checked first, because `train` is called for each layer.
    if steps.evaluating and mode and observers.training.in_training_thread() and _is_trained(steps, model):
        steps.end_evaluation()


def _is_trained(steps: OptimizerSteps, model: Any) -> bool:
    parameter_ids = {id(parameter) for parameter in model.parameters()}
    return any(
        2 * sum(id(parameter) in parameter_ids for parameter in parameters) > len(parameters)
        for parameters in steps.optimized()
    )
