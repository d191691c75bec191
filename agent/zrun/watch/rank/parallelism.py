"""Detects a model's size and parallelism strategy: as a label for checkpoints, and in the terms of `zrun plan`.

It imports no part of torch that the script has not, because importing DTensor is slow.
"""

import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import torch.distributed as dist
from torch import nn

from zrun.watch.objects.engines.registry import engine_name
from zrun.watch.objects.wrappers import as_object_list, fsdp_groups, is_fully_sharded


@dataclass(frozen=True, slots=True)
class Parallelism:
    """Parameter counts cover the whole model and count tied weights once. None means unknown."""

    strategy: str | None = None
    shard_group: int | None = None
    """The number of ranks over which one copy of the state is sharded."""
    params: int | None = None
    trainable: int | None = None


def strategy_of(model: Any, optimizer: Any) -> str:
    """Return the label that checkpoints store: an engine's name, fsdp, zero1, ddp, single or own.

    "own" means several ranks without a known wrapper. Both arguments are single objects, lists or dicts.
    """
    models = as_object_list(model)
    if (name := engine_name(models)) is not None:
        return name
    if any(is_fully_sharded(module) for part in models for module in part.modules()):
        return "fsdp"
    if _is_zero1(as_object_list(optimizer)):
        return "zero1"
    if any(isinstance(part, nn.parallel.DistributedDataParallel) for part in models):
        return "ddp"
    return "single" if not dist.is_initialized() or dist.get_world_size() == 1 else "own"


def inspect_model(model: Any, optimizer: Any, world: int) -> Parallelism:
    """Inspect a model. `model` and `optimizer` are single objects, lists or dicts."""
    models = [part for part in as_object_list(model) if isinstance(part, nn.Module)]
    parameters = [parameter for module in models for parameter in module.parameters()]
    return _inspect(parameters, as_object_list(optimizer), world, keeps_gathered=_keeps_gathered(models))


def inspect_optimizers(optimizers: Sequence[Any], world: int) -> Parallelism:
    """Inspect a script without a Session. Parameters that belong to no optimizer are not counted."""
    groups = [group for optimizer in optimizers for group in getattr(optimizer, "param_groups", ())]
    parameters = [parameter for group in groups for parameter in group.get("params", ())]
    return _inspect(parameters, optimizers, world, keeps_gathered=False)


def _is_zero1(optimizers: Sequence[Any]) -> bool:
    return any(type(optimizer).__name__ == "ZeroRedundancyOptimizer" for optimizer in optimizers)


def _inspect(parameters: Iterable[Any], optimizers: Sequence[Any], world: int, *, keeps_gathered: bool) -> Parallelism:
    unique = list({id(parameter): parameter for parameter in parameters}.values())
    # A partial count would mislead, so everything is reported as unknown.
    if not unique or any(map(_hides_size, unique)):
        return Parallelism()

    params = sum(parameter.numel() for parameter in unique)
    trainable = sum(parameter.numel() for parameter in unique if parameter.requires_grad)
    if any(hasattr(parameter, "_hp_mapping") for parameter in unique):
        return Parallelism(params=params, trainable=trainable)  # DeepSpeed, at stage 1 or 2

    dtensor_module = sys.modules.get("torch.distributed.tensor")
    first_dtensor = None
    if dtensor_module is not None:
        first_dtensor = next((parameter for parameter in unique if isinstance(parameter, dtensor_module.DTensor)), None)
    if first_dtensor is not None:
        # A mesh of shape (2, 8) with the placements (Replicate, Shard) has 2 replicas, each sharded over 8 ranks.
        replicas = 1
        for placement, size in zip(first_dtensor.placements, first_dtensor.device_mesh.shape, strict=True):
            if placement.is_replicate():
                replicas *= size
        if replicas > 1:
            strategy = "hsdp"
        elif keeps_gathered:
            strategy = "fsdp-noreshard"
        else:
            strategy = "zero3"
        return Parallelism(strategy, first_dtensor.device_mesh.size() // replicas, params, trainable)

    if _is_zero1(optimizers):
        return Parallelism("zero1", world, params, trainable)
    return Parallelism("ddp", 1, params, trainable)


def _hides_size(parameter: Any) -> bool:
    """Return whether `numel()` is not the parameter's real size, as under FSDP1 and ZeRO-3."""
    is_partitioned = hasattr(parameter, "_fsdp_flattened") or hasattr(parameter, "ds_tensor")
    return is_partitioned or nn.parameter.is_lazy(parameter) or not parameter.numel()


def _keeps_gathered(models: Iterable[nn.Module]) -> bool:
    """Detect FSDP2 without resharding. This reads private state, and assumes resharding if that is missing."""
    # The root module keeps its parameters gathered by default, so only the inner modules tell the strategy.
    inner = (module for model in models for module in model.modules() if module is not model)
    groups = [group for module in inner for group in fsdp_groups(module)]
    return bool(groups) and all(getattr(group, "post_forward_mesh_info", True) is None for group in groups)
