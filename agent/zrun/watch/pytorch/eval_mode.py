"""Detects evaluation phases from `model.eval()` and `model.train()` on the model that is being trained.

Only a module with more than half of some optimizer's parameters counts, so a call on a frozen teacher or on a single
layer is ignored. An optimizer step or a framework's own event overrides the phase that is detected here.
"""

from functools import partial
from typing import Any, Final

from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches
from zrun.core.ipc.heartbeat import Phase
from zrun.watch.observers import Observers
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.optimizers import OptimizerSteps, optimizer_steps_of
from zrun.watch.steps.training import StepSource, training_of

_TRAIN: Final = "Module.train"


def install(patches: Patches, rank: RankContext) -> None:
    observers = Observers(patches, rank)
    observers.observe("Module.eval", after=partial(on_eval, observers))
    if patches.uses(_TRAIN):
        rank.part(_TrainHook).install(patches, observers.guard)


def on_eval(observers: Observers, model: Any) -> None:
    """Enter the phase `eval` if `model` is the one that is being trained."""
    rank = observers.rank
    steps = observers.optimizer_steps
    # Only a step can turn into an evaluation. After the training, no `model.train()` would come to end it.
    if observers.training.in_training_thread() and rank.phase()[0] is Phase.STEP and _is_being_trained(steps, model):
        rank.part(_TrainHook).attach()
        rank.enter_phase(Phase.EVAL)
        steps.is_evaluating = True


class _TrainHook:
    """Ends the phase `eval` when the script calls `model.train()`.

    The hook normally stays on `Module.train` all the time, because each change of that method would make torch.compile
    recompile the code that calls it. Only under a framework does it remove itself, until `on_eval` attaches it again.
    """

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._training = training_of(rank)
        self._steps = optimizer_steps_of(rank)
        self._installed: tuple[Patches, Guard] | None = None
        """What `attach` needs. It stays None if the hook on `Module.train` is not in use."""
        self._is_attached = False

    def install(self, patches: Patches, guard: Guard) -> None:
        # With Patches of its own, this hook can be removed while the one on `Module.eval` stays.
        train_patches = Patches(patches.feature, patches.module)
        patches.on_remove(train_patches.remove)
        self._installed = (train_patches, guard)
        self._is_attached = False
        self.attach()

    def attach(self) -> None:
        if self._installed is not None and not self._is_attached:
            train_patches, guard = self._installed
            train_patches.observe(_TRAIN, self._on_train, guard)
            self._is_attached = True

    def _on_train(self, model: Any, mode: bool = True, *_: Any, **__: Any) -> None:
        steps = self._steps
        if steps.is_evaluating:
            # `train(False)` is the same as `eval()`, and so does not end the evaluation.
            if mode and self._training.in_training_thread() and _is_being_trained(steps, model):
                steps.end_evaluation()
        elif self._training.source is StepSource.FRAMEWORK and self._rank.phase()[0] is Phase.FIRST_STEP:
            # A framework reports its evaluations itself. And Trainer calls `train` on every layer in every step, so the
            # hook would only cost time.
            assert self._installed is not None
            train_patches, _guard = self._installed
            train_patches.remove()
            self._is_attached = False


def _is_being_trained(steps: OptimizerSteps, model: Any) -> bool:
    """Return whether the model has more than half of the parameters of some optimizer."""
    parameter_ids = {id(parameter) for parameter in model.parameters()}
    return any(
        2 * sum(id(parameter) in parameter_ids for parameter in parameters) > len(parameters)
        for parameters in steps.parameters_per_optimizer()
    )
