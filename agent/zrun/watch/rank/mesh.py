"""Determines a rank's data-parallel rank, which selects its samples and seeds.

Ranks that hold parts of one model replica (tensor, pipeline or context parallelism) must get the same ones. This module
imports no part of torch that the script has not.

Take 8 ranks on a mesh (dp=4, tp=2). Rank 5 has two *axes*: (1, 3, 5, 7) for data, and (4, 5) for the model. It is the
third on its data axis, so it is `DataParallel(rank=2, size=4)`, and so is rank 4.

`from_mesh` reads this from a mesh that the user has passed. Without one, `infer` works it out from the model.
"""

import gc
import math
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple
from zlib import crc32

import torch.distributed as dist
from torch import nn

from zrun.core.errors import UsageError
from zrun.watch.objects.wrappers import fsdp_groups
from zrun.watch.rank.consensus import Consensus

_DATA: Final = re.compile(r"(dp|ddp|fsdp|hsdp|data|batch|replica|replicate|shard)(_?(parallel|replicate|shard))?")
"""Matches the names of mesh dimensions along which the ranks get different samples."""
_MODEL: Final = re.compile(r"tp|pp|mp|cp|sp|(tensor|pipe|pipeline|model|context|sequence)(_parallel)?")
"""Matches the names of mesh dimensions along which the ranks share one model replica."""
_HINT: Final = (
    "name the ranks that get different samples: pass Session(mesh=...) the data-parallel process group "
    '(dist.group.WORLD for all ranks), or a DeviceMesh with dimension names such as "dp", "tp" and "pp"'
)

Axis = tuple[int, ...]
"""The global ranks along one dimension of parallelism, including this rank."""


class UnknownLayoutError(UsageError):
    """Nothing shows that ranks share a model replica. They may train independent models, as in an ensemble."""


@dataclass(frozen=True, slots=True)
class DataParallel:
    """This rank belongs to model replica `rank` of `size`."""

    rank: int
    size: int


class _Wrapper(NamedTuple):
    """DDP or FSDP around a module."""

    averaging_axes: list[Axis]
    """The dimensions over which it averages gradients."""
    mesh: Any
    """Its DeviceMesh, or None."""


class _TensorLayout(NamedTuple):
    """How a parameter that is a DTensor is distributed."""

    mesh: Any
    placements: Sequence[Any]


def from_mesh(mesh: Any) -> DataParallel:
    """Interpret `Session(mesh=...)`: a DeviceMesh with named dimensions, or the data-parallel process group."""
    if isinstance(mesh, dist.ProcessGroup):
        return DataParallel(mesh.rank(), mesh.size())
    if not hasattr(mesh, "mesh_dim_names") or mesh.get_coordinate() is None:
        raise UsageError(f"mesh must be a DeviceMesh or process group that includes this rank, not {mesh!r}", _HINT)

    axes = _axes(mesh)
    for name, _ in axes:
        if not (_DATA.fullmatch(name) or _MODEL.fullmatch(name)):
            which = f"the mesh dimension {name!r}" if name else "an unnamed mesh dimension"
            raise UsageError(f"cannot tell whether {which} is data parallel", _HINT)
    # A data-parallel dimension of size 1 counts here too, although `axes` leaves it out.
    has_data_dimension = any(_DATA.fullmatch(name.lower()) for name in mesh.mesh_dim_names or ())
    # A slice such as `mesh["tp"]` does not say which replica this rank belongs to.
    if mesh.size() < dist.get_world_size() and not has_data_dimension:
        raise UsageError("the mesh covers only some ranks and has no data-parallel dimension", _HINT)
    return _position([axis for name, axis in axes if _DATA.fullmatch(name)])


def infer(models: Iterable[Any], *, compare_models: bool) -> DataParallel:
    """Derive the data-parallel rank from the models' wrappers, their DTensors and the script's pipeline stages.

    Args:
        models: The models that are trained.
        compare_models: Check that models without any sign of parallelism are alike on all ranks. Collective.

    Raises:
        UsageError: If they leave it ambiguous.

    """
    models = list(models)
    for model in models:
        if isinstance(group := getattr(model, "data_parallel_group", None), dist.ProcessGroup):  # as in DeepSpeed
            return from_mesh(group)

    modules = [module for model in models if isinstance(model, nn.Module) for module in model.modules()]
    wrappers = [wrapper for module in modules for wrapper in _wrappers(module)]
    layouts = {
        _TensorLayout(parameter.device_mesh, parameter.placements)
        for parameter in _parameters(modules)
        if hasattr(parameter, "placements")
    }
    pipelines = {frozenset(_ranks(stage.group)) for stage in pipeline_stages() if stage.group_size > 1}
    if wrappers or layouts or pipelines:
        return _from_evidence(wrappers, layouts, pipelines)

    # Nothing splits the model, so each rank has a whole replica.
    if compare_models:
        _require_equal_models(modules)
    return DataParallel(dist.get_rank(), dist.get_world_size())


def _from_evidence(
    wrappers: list[_Wrapper], layouts: set[_TensorLayout], pipelines: set[frozenset[int]]
) -> DataParallel:
    """Find the data-parallel axes. Their size, times the ranks of one replica, must give the world size."""
    world_size = dist.get_world_size()
    meshes = [wrapper.mesh for wrapper in wrappers if wrapper.mesh is not None] + [layout.mesh for layout in layouts]
    named_data_axes = _axes_named(_DATA, meshes)
    # A *split* is a set of ranks over which this rank's replica is spread.
    splits = pipelines | {frozenset(axis) for axis in _axes_named(_MODEL, meshes)}

    # The ranks over which a wrapper averages gradients are data parallel. If those are all ranks, that settles it.
    averaging_axes = max((wrapper.averaging_axes for wrapper in wrappers), key=_size, default=[])
    averaging_peers = {rank for axis in averaging_axes for rank in axis} - {dist.get_rank()}
    if any(averaging_peers & ranks for ranks in splits):  # as with context parallelism inside FSDP
        raise UsageError("gradients are averaged over ranks that also seem to share one model replica", _HINT)
    if _size(averaging_axes) == world_size:
        return _position(averaging_axes)

    # A parameter that is sharded over any other ranks shows tensor parallelism.
    for layout in layouts:
        splits |= {frozenset(axis) for axis in _sharded_axes(*layout) if averaging_peers.isdisjoint(axis)}
    ranks_per_replica = math.prod(map(len, splits))
    for axes in (averaging_axes, named_data_axes):
        if _size(axes) * ranks_per_replica == world_size:
            return _position(axes)

    error_class = UsageError if ranks_per_replica > 1 else UnknownLayoutError
    raise error_class(
        f"cannot tell which of the {world_size} ranks are data parallel: the model averages gradients over "
        f"{_size(averaging_axes)} and is split over {ranks_per_replica} by tensor or pipeline parallelism",
        _HINT,
    )


def _axes_named(pattern: re.Pattern[str], meshes: list[Any]) -> list[Axis]:
    """Return the axes with a matching name in the meshes that these were sliced from, each once and in order."""
    roots = [_root(mesh) for mesh in dict.fromkeys(meshes)]
    named_axes = dict.fromkeys(named_axis for root in roots for named_axis in _axes(root))
    return [axis for name, axis in named_axes if pattern.fullmatch(name)]


def state_axes(models: Iterable[nn.Module]) -> set[Axis]:
    """The dimensions along which wrappers and DTensors shard or replicate this rank's parameters."""
    modules = [module for model in models for module in model.modules()]
    meshes = {parameter.device_mesh for parameter in _parameters(modules) if hasattr(parameter, "placements")}
    wrapped = {axis for module in modules for wrapper in _wrappers(module) for axis in wrapper.averaging_axes}
    return wrapped | {axis for mesh in meshes for _, axis in _axes(mesh)}


def _size(axes: Sequence[Axis]) -> int:
    return math.prod(map(len, axes))


def _position(axes: Sequence[Axis]) -> DataParallel:
    """Return this rank's place in the grid that the data-parallel `axes` span."""
    if _size(axes) == dist.get_world_size():
        return DataParallel(dist.get_rank(), dist.get_world_size())
    # Count in row-major order: places 1 and 2 on axes of sizes 2 and 4 give 1 * 4 + 2 = 6.
    index = 0
    for axis in axes:
        index = index * len(axis) + axis.index(dist.get_rank())
    return DataParallel(index, _size(axes))


def _ranks(group: Any) -> Axis:
    return tuple(dist.get_process_group_ranks(group or dist.group.WORLD))


def _axis(mesh: Any, dimension: int) -> tuple[str, Axis]:
    """Return the name of a mesh dimension, and the ranks along it that include this one."""
    # This rank's coordinate with one dimension left open: (2, 1) and dimension 0 select `mesh[:, 1]`.
    line = tuple(slice(None) if at == dimension else index for at, index in enumerate(mesh.get_coordinate()))
    name = mesh.mesh_dim_names[dimension].lower() if mesh.mesh_dim_names else ""
    return name, tuple(mesh.mesh[line].tolist())


def _axes(mesh: Any) -> list[tuple[str, Axis]]:
    """The name and ranks of each dimension that has more than one rank."""
    return [_axis(mesh, at) for at in range(mesh.ndim) if mesh.size(at) > 1 and mesh.get_coordinate() is not None]


def _sharded_axes(mesh: Any, placements: Sequence[Any]) -> Iterator[Axis]:
    """The dimensions that shard a parameter, unless their names suggest data or expert parallelism."""
    if mesh.get_coordinate() is None:  # this rank is not in the mesh
        return
    for dimension, placement in enumerate(placements):
        name, axis = _axis(mesh, dimension)
        if not (placement.is_replicate() or _DATA.match(name) or name.startswith(("ep", "expert"))):
            yield axis


def _root(mesh: Any) -> Any:
    """The mesh that `mesh` was sliced from. torch has no public accessor."""
    if hasattr(mesh, "_get_root_mesh"):
        return mesh._get_root_mesh()  # noqa: SLF001
    return sys.modules["torch.distributed.device_mesh"]._mesh_resources.get_root_mesh(mesh)  # noqa: SLF001


def _parameters(modules: Iterable[nn.Module]) -> Iterator[Any]:
    return (parameter for module in modules for parameter in module.parameters(recurse=False))


def _wrappers(module: Any) -> Iterator[_Wrapper]:
    attributes = vars(module)
    if isinstance(module, nn.parallel.DistributedDataParallel):
        yield _Wrapper([_ranks(module.process_group)], attributes.get("device_mesh"))
    elif "sharding_strategy" in attributes and "process_group" in attributes:  # FSDP1
        groups = (attributes.get("_inter_node_pg"), attributes["process_group"])
        yield _Wrapper([_ranks(group) for group in groups if group is not None], attributes.get("_device_mesh"))
    else:
        for group in fsdp_groups(module):
            yield _Wrapper([axis for _, axis in _axes(group.mesh_info.mesh)], group.mesh_info.mesh)


def pipeline_stages() -> list[Any]:
    """Return the pipeline stages that the script has created.

    A module has no reference to its stage, so search the heap, if the script has imported torch's pipelining.
    """
    base = getattr(sys.modules.get("torch.distributed.pipelining.stage"), "_PipelineStageBase", None)
    if base is None:
        return []
    stage_classes = [base]
    # The list grows during the loop, and so comes to hold all subclasses. Each instance refers to its class.
    for stage_class in stage_classes:
        stage_classes += stage_class.__subclasses__()
    return [
        stage
        for stage in gc.get_referrers(*stage_classes)
        if type(stage) in stage_classes and hasattr(stage, "group_size")
    ]


def _require_equal_models(modules: Sequence[nn.Module]) -> None:
    shapes = [tuple(parameter.shape) for parameter in _parameters(modules) if not nn.parameter.is_lazy(parameter)]
    checksums = Consensus(dist.get_rank(), dist.get_world_size()).gather_integers(crc32(repr(shapes).encode()))
    if len(set(checksums)) > 1:
        raise UnknownLayoutError("the ranks hold different models, which may be the stages of one pipeline", _HINT)
