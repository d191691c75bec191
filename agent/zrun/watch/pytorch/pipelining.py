"""Reports which stages of a `torch.distributed.pipelining` pipeline this rank runs, for hangs and stragglers."""

from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.core.ipc.events import RankEventKind
from zrun.watch.observers import Observers
from zrun.watch.rank.context import RankContext


def install(patches: Patches, rank: RankContext) -> None:
    def created(stage: Any, /, *_: Any, **__: Any) -> None:
        rank.note(RankEventKind.PIPELINE_STAGE, index=int(stage.stage_index))

    Observers(patches, rank).observe("_PipelineStageBase.__init__", after=created)
