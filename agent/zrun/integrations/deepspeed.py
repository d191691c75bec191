"""Reports the steps, evaluations and saves of a DeepSpeed engine.

The general hooks miss them: ZeRO steps its inner optimizer once per group and on flat copies of the parameters, and
`engine.eval()` bypasses `Module.eval`.
"""

from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any, Final

from torch import nn

from zrun.core.ipc.heartbeat import Phase
from zrun.integrations.methods import MethodHooks
from zrun.integrations.pytorch.eval_mode import EvalMode
from zrun.worker.rank.context import RankContext
from zrun.worker.rank.step_count import StepCounter

_STAND_IN: Final = "_zrun_optimizer"


class _EngineOptimizer:
    """Represents an engine to the step counter, as one optimizer of the model's own parameters."""

    def __init__(self, engine: Any) -> None:
        self.param_groups = [{"params": [one for one in engine.module.parameters() if one.requires_grad]}]


def follow(module: ModuleType, rank: RankContext, steps: StepCounter) -> None:
    methods, kind = MethodHooks(rank, steps, "DeepSpeed tracking"), module.DeepSpeedEngine

    def before_step(engine: Any, *_: Any, **__: Any) -> None:
        if _STAND_IN not in vars(engine):
            vars(engine)[_STAND_IN] = _EngineOptimizer(engine)
            steps.continue_from(engine.global_steps)
        steps.before(vars(engine)[_STAND_IN])

    def after_step(engine: Any, *_: Any, **__: Any) -> None:
        steps.after(vars(engine)[_STAND_IN])

    # It runs once per accumulation cycle, even if the gradients overflow.
    methods.observe(kind, "_take_model_step", before_step, after_step)
    methods.around(kind, "_configure_optimizer", partial(_not_training, steps))
    methods.observe(kind, "eval", after=EvalMode(nn.Module, methods).entered)
    for name in ("save_checkpoint", "save_16bit_model"):
        methods.as_phase(kind, name, Phase.SAVE)


def _not_training(steps: StepCounter, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Ignore the steps with which DeepSpeed may initialize the optimizer's state."""
    steps.ignore_steps = True
    try:
        return original(*args, **kwargs)
    finally:
        steps.ignore_steps = False
