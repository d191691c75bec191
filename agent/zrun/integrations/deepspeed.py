"""Reports the steps, evaluations, saves and pipeline stage of a DeepSpeed engine.

The general hooks miss them: ZeRO steps its inner optimizer once per group and on flat copies of the parameters, and
`engine.eval()` bypasses `Module.eval`.
"""

import weakref
from functools import partial
from typing import Any, Final

from zrun.core.hooks.patches import Patches
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Phase
from zrun.watch.observers import Observers
from zrun.watch.pytorch import eval_mode
from zrun.watch.rank.context import RankContext

_STAND_IN: Final = "_zrun_optimizer"
"""The attribute of an engine that holds its `_EngineOptimizer`."""


class _EngineOptimizer:
    """Represents an engine to the step counter, as one optimizer of the model's own parameters."""

    def __init__(self, engine: Any) -> None:
        self.param_groups = [
            {"params": [parameter for parameter in engine.module.parameters() if parameter.requires_grad]}
        ]
        self.zrun_engine = weakref.ref(engine)
        """Leads the checks of a resume to the real optimizer's state and rates."""


def count_skipped_step(engine: Any) -> None:
    """Advance an engine's step count and scheduler for a step whose batch zrun leaves out.

    The engine does that by itself only in an update, and such a step has none.
    """
    engine.global_steps += 1
    if engine.lr_scheduler is not None:
        engine.lr_scheduler.step()


def install(patches: Patches, rank: RankContext) -> None:
    observers = Observers(patches, rank)
    steps = observers.optimizer_steps

    def before_step(engine: Any, *_: Any, **__: Any) -> None:
        if _STAND_IN not in vars(engine):
            vars(engine)[_STAND_IN] = _EngineOptimizer(engine)
            steps.continue_from(engine.global_steps)
            if getattr(engine, "pipeline_parallelism", False) and engine.num_stages > 1:
                rank.note(RankEventKind.PIPELINE_STAGE, index=int(engine.stage_id))
        steps.before_step(vars(engine)[_STAND_IN])

    def after_step(engine: Any, *_: Any, **__: Any) -> None:
        steps.after_step(vars(engine)[_STAND_IN])

    # DeepSpeed calls `_take_model_step` once per accumulation cycle, even if the gradients overflow.
    observers.observe("DeepSpeedEngine._take_model_step", before_step, after_step)
    # An optimizer step during the engine's set-up is not training.
    observers.ignore_steps("DeepSpeedEngine._configure_optimizer")
    observers.observe("DeepSpeedEngine.eval", after=partial(eval_mode.on_eval, observers))
    for name in ("save_checkpoint", "save_16bit_model"):
        observers.as_phase(f"DeepSpeedEngine.{name}", Phase.SAVE)
