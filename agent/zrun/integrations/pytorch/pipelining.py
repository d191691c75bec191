"""Reports which stages of a `torch.distributed.pipelining` pipeline this rank runs, so that a hang can name them."""

from types import ModuleType
from typing import Any

from zrun.core.ipc.events import RankEventKind
from zrun.integrations.methods import MethodHooks
from zrun.worker.rank.context import RankContext
from zrun.worker.rank.step_count import StepCounter


def follow(module: ModuleType, rank: RankContext, steps: StepCounter) -> None:
    def created(stage: Any, /, *_: Any, **__: Any) -> None:
        rank.note(RankEventKind.PIPELINE_STAGE, index=int(stage.stage_index))

    methods = MethodHooks(rank, steps, "pipeline stage tracking")
    methods.observe(module._PipelineStageBase, "__init__", after=created)  # noqa: SLF001 - the base of all stages
