"""Detects evaluation phases from `model.eval()` and `model.train()` on the model that is being trained.

That is a module with more than half of some optimizer's parameters, which excludes a frozen teacher or a single layer.
Optimizer steps and framework events take precedence. No evaluation starts after training, because no `model.train()`
would end it.
"""

from types import ModuleType
from typing import Any

from zrun.core.ipc.heartbeat import Phase
from zrun.integrations.methods import MethodHooks
from zrun.worker.rank.context import RankContext
from zrun.worker.rank.step_count import StepCounter


def follow(module: ModuleType, rank: RankContext, steps: StepCounter) -> None:
    methods = MethodHooks(rank, steps, "evaluation tracking")
    methods.observe(module.Module, "eval", after=EvalMode(module.Module, methods).entered)


class EvalMode:
    """Watches `Module.train` only while the model is in evaluation mode: it is called for each layer."""

    def __init__(self, kind: Any, methods: MethodHooks) -> None:
        self._kind = kind
        self._methods = methods
        self._rank = methods.rank
        self._steps = methods.steps
        self._watching = False

    def entered(self, model: Any) -> None:
        if not self._steps.in_training_thread() or self._rank.phase()[0] is not Phase.STEP or not self._trained(model):
            return
        self._rank.enter_phase(Phase.EVAL)
        self._steps.evaluating = True
        if not self._watching:
            self._watch_train()

    def _watch_train(self) -> None:
        original, self._watching = self._kind.train, True

        def observe(model: Any, mode: bool) -> None:
            if mode and (not self._steps.evaluating or self._trained(model)):
                self._kind.train, self._watching = original, False
                if self._steps.in_training_thread():
                    self._steps.end_evaluation()

        def train(model: Any, mode: bool = True) -> Any:
            self._methods.call_guarded(observe, model, mode)
            return original(model, mode)

        self._kind.train = train

    def _trained(self, model: Any) -> bool:
        parameter_ids = {id(parameter) for parameter in model.parameters()}
        return any(
            2 * sum(id(parameter) in parameter_ids for parameter in parameters) > len(parameters)
            for parameters in self._steps.optimized()
        )
