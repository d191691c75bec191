"""Finds the ranks that hold the same part of a model, such as a pipeline stage, so that each part is saved by name.

The second section keeps a resumed pipeline exact. Each stage of torch's runs an extra forward pass in its first step to
infer shapes, which may draw random numbers and update buffers. An uninterrupted run would not repeat it.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from torch.nn.parameter import is_lazy

from zrun.core.hooks.patches import Patches, acquire
from zrun.state.components import rng
from zrun.state.components.replicas import sha
from zrun.state.components.train_state import TrainState
from zrun.watch.rank.consensus import Consensus
from zrun.watch.rank.mesh import pipeline_stages, state_axes

STRATEGY: Final = "pipeline"
_SHAPE_INFERENCE: Final = "_PipelineStageBase._prepare_forward_infra"


def find_stage(train_state: TrainState, data_rank: int, consensus: Consensus) -> tuple[int, int]:
    """Return this rank's stage and the number of stages. Collective."""
    models = [model for name, model in train_state.models.items() if not name.startswith("extra:")]
    shapes = [
        (name, shape) for name, (_, *shape) in train_state.parameter_shapes().items() if not name.startswith("extra:")
    ]
    signature = sha([sorted(shapes), sorted({stage.stage_index for stage in pipeline_stages()})])[:16]
    stages = number_stages(consensus.gather([data_rank, signature, sorted(set(map(min, state_axes(models))))]))
    return stages[consensus.rank], max(stages) + 1


def number_stages(ranks: Sequence[tuple[int, str, Sequence[int]]]) -> list[int]:
    """Number the stages, given each rank's data-parallel rank, model signature and peers.

    Two ranks are in one stage if they are peers, which shard or replicate the same tensors, or if they have the same
    position and signature in their replicas.

    For example, four ranks with the data-parallel ranks 0, 0, 1, 1 and no peers get the stages 0, 1, 0, 1, if the two
    replicas are alike.
    """
    # A union-find structure. The root of each stage is its lowest rank.
    parent = list(range(len(ranks)))

    def root(rank: int) -> int:
        while parent[rank] != rank:
            rank = parent[rank]
        return rank

    position: dict[int, int] = {}
    first: dict[tuple[int, str], int] = {}
    for rank, (replica, signature, peers) in enumerate(ranks):
        position[replica] = position.get(replica, -1) + 1
        for peer in (first.setdefault((position[replica], signature), rank), *peers):
            low, high = sorted((root(rank), root(peer)))
            parent[high] = low

    numbers: dict[int, int] = {}
    return [numbers.setdefault(root(rank), len(numbers)) for rank in range(len(ranks))]


# Shape inference after a resume


def isolate_shape_inference() -> None:
    """After a resume, undo the effects of the extra forward pass with which a stage starts its first step."""
    for stage in pipeline_stages():
        if not getattr(stage, "args_recv_info", None) and (patches := acquire("pipeline-resume")):
            patches.around(_SHAPE_INFERENCE, partial(_without_effects, patches, stage), on=stage)


def _without_effects(patches: Patches, stage: Any, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    patches.remove()
    generators = rng.capture()
    before = {name: buffer.clone() for name, buffer in stage.submod.named_buffers() if not is_lazy(buffer)}
    output = original(*args, **kwargs)
    rng.apply(generators)
    for name, buffer in stage.submod.named_buffers():
        if name in before and before[name].shape == buffer.shape and 0 not in buffer.stride():
            buffer.data.copy_(before[name])  # through `data`, because a backward pass may follow
    return output
