"""Finds the ranks that hold the same part of a model, such as a pipeline stage, so that each part is saved by name.

The second section keeps a resumed pipeline exact. Each stage of torch's runs an extra forward pass in its first step to
infer shapes, which may draw random numbers and update buffers. An uninterrupted run would not repeat it.
"""

from collections import Counter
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
_EXTRA: Final = "extra:"
"""The prefix of modules that are saved beside the model, such as a moving average. They do not define a stage."""
_SHAPE_INFERENCE: Final = "_PipelineStageBase._prepare_forward_infra"


def find_stage(train_state: TrainState, data_rank: int, consensus: Consensus) -> tuple[int, int]:
    """Return this rank's stage and the number of stages. Collective."""
    models = [model for name, model in train_state.models.items() if not name.startswith(_EXTRA)]
    shapes = [
        (name, shape)
        for name, (_dtype, *shape) in train_state.parameter_shapes().items()
        if not name.startswith(_EXTRA)
    ]
    torch_stages = {stage.stage_index for stage in pipeline_stages()}
    signature = sha([sorted(shapes), sorted(torch_stages)])[:16]
    # An axis has the ranks over which DDP, FSDP or a DTensor spreads this rank's parameters. Naming its lowest rank is
    # enough: if ranks 2, 3 and 4 all name rank 2 as a peer, they end up in one stage.
    peers = sorted({min(axis) for axis in state_axes(models)})

    stages = number_stages(consensus.gather([data_rank, signature, peers]))
    return stages[consensus.rank], max(stages) + 1


def number_stages(ranks: Sequence[tuple[int, str, Sequence[int]]]) -> list[int]:
    """Number the stages, given each rank's data-parallel rank, model signature and peers.

    A *replica* is the ranks that have the same data-parallel rank. Two ranks are in one stage if they are peers, which
    shard or replicate the same tensors, or if they have the same position and signature in their replicas.

    For example, four ranks with the data-parallel ranks 0, 0, 1, 1 and no peers get the stages 0, 1, 0, 1, if the two
    replicas are alike.
    """
    # A union-find structure. The root of each stage is its lowest rank.
    parent = list(range(len(ranks)))

    def root(rank: int) -> int:
        while parent[rank] != rank:
            rank = parent[rank]
        return rank

    def join(rank: int, other: int) -> None:
        low, high = sorted((root(rank), root(other)))
        parent[high] = low

    ranks_seen_by_replica: Counter[int] = Counter()
    lowest_alike: dict[tuple[int, str], int] = {}
    for rank, (replica, signature, peers) in enumerate(ranks):
        position = ranks_seen_by_replica[replica]
        ranks_seen_by_replica[replica] += 1
        if (position, signature) in lowest_alike:
            join(rank, lowest_alike[position, signature])
        else:
            lowest_alike[position, signature] = rank
        for peer in peers:
            join(rank, peer)

    roots = [root(rank) for rank in range(len(ranks))]
    numbers = {lowest: number for number, lowest in enumerate(sorted(set(roots)))}
    return [numbers[lowest] for lowest in roots]


# Shape inference after a resume


def isolate_shape_inference() -> None:
    """After a resume, undo the effects of the extra forward pass with which a stage starts its first step."""
    for stage in pipeline_stages():
        knows_shapes = bool(getattr(stage, "args_recv_info", None))  # torch fills this in after the inference
        if not knows_shapes and (patches := acquire("pipeline-resume")):
            patches.around(_SHAPE_INFERENCE, partial(_without_effects, patches, stage), on=stage)


def _without_effects(patches: Patches, stage: Any, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Run the shape inference, and then put back the random generators and the stage's buffers."""
    patches.remove()  # only the first call needs this
    generators = rng.capture()
    before = {name: buffer.clone() for name, buffer in stage.submod.named_buffers() if not is_lazy(buffer)}
    output = original(*args, **kwargs)
    rng.apply(generators)
    for name, buffer in stage.submod.named_buffers():
        # A buffer that the pass has created or resized keeps its new values. So does an expanded one, which has a
        # stride of 0 and cannot be written to.
        if name in before and before[name].shape == buffer.shape and 0 not in buffer.stride():
            buffer.data.copy_(before[name])  # through `data`, because a backward pass may follow
    return output
