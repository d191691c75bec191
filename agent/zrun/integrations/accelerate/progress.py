"""The Accelerate integration: exports Resumable and reports saves as phases.

Steps and evaluations are detected as in plain torch.
"""

from types import ModuleType

from zrun.core.ipc.heartbeat import Phase
from zrun.integrations.accelerate.resumable import STEPS, Resumable
from zrun.integrations.methods import MethodHooks
from zrun.worker.rank.context import RankContext
from zrun.worker.rank.step_count import StepCounter

__all__ = ["Resumable", "follow"]


def follow(module: ModuleType, rank: RankContext, steps: StepCounter) -> None:
    methods = MethodHooks(rank, steps, "Accelerate tracking")
    setattr(module.Accelerator, STEPS, steps)
    for name in ("save_state", "save_model", "save"):
        methods.as_phase(module.Accelerator, name, Phase.SAVE)
