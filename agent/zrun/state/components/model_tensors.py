"""Lists and loads the tensors of one model, under names such as `model/fc.weight`, where `model` is the `component`.

A ModuleIndex lists the model's parameters, buffers and submodules. A *shard* is this rank's part of a tensor.
*Custom* state is what a module adds by overriding or hooking state_dict().
"""

from collections.abc import Container
from functools import partial
from typing import Any

import torch

from zrun.restart.models.module import ModuleIndex, index_module
from zrun.state.components.custom_state import (
    CustomState,
    OmittedState,
    by_location,
    has_custom_hooks,
    overrides_state_dict,
)
from zrun.state.tensors import placement
from zrun.state.tensors.reader import CheckpointReader
from zrun.state.tensors.values import decode
from zrun.watch.objects.engines.segments import shards_of
from zrun.watch.objects.shards import Replication, Shard, inner_tensors, make_shard


def model_shards(component: str, model: ModuleIndex, without: Container[str] = ()) -> list[Shard]:
    """Return this rank's shards of all parameters and buffers, except those named in `without`."""
    shards: list[Shard] = []
    for name, tensor in (model.parameters | model.buffers).items():
        if name in without:
            continue
        # An engine such as DeepSpeed keeps parameters in flat tensors. A place is such a tensor and a range in it.
        if (places := model.segments.get(id(tensor))) is not None:
            shards += [shard for place in places for shard in shards_of(f"{component}/{name}", *place)]
            continue

        # DDP keeps synced parameters equal, and overwrites broadcast buffers with those of its first rank.
        if name in model.ddp_synced_parameters:
            replication = Replication.EQUAL
        elif name in model.ddp_broadcast_buffers:
            replication = Replication.FIRST
        else:
            replication = Replication.OWN
        # This is usually the tensor itself, but a quantized weight keeps its data in several inner tensors.
        for key, inner in inner_tensors(f"{component}/{name}", tensor).items():
            shards.append(make_shard(key, inner, replication))
    return shards


def load_tensors(component: str, model: ModuleIndex, source: CheckpointReader, skip: frozenset[str]) -> None:
    """Load the model's tensors in place, except the shards named in `skip`, and then its modules' extra state."""
    for shard in model_shards(component, model):
        if shard.name not in skip:
            source.start_fill(shard)
    source.finish()

    for name, module in model.extra_state_modules.items():
        key = f"{component}/{name}._extra_state"
        if key in source.values:
            module.set_extra_state(decode(source.values[key], partial(placement.read, source)))


def save_custom(
    component: str, model: ModuleIndex, custom: list[CustomState], shards: list[Shard], values: dict[str, Any]
) -> list[str]:
    """Add the `custom` state to `shards` and `values`, and return the reasons why parts of it are missing."""
    # Custom state may contain a parameter or buffer again. This index finds those, so that only their names are stored.
    saved_by_name = by_location(tensors_of(component, model))
    return [reason for state in custom for reason in state.save(saved_by_name, shards, values)]


def custom_modules(component: str, model: ModuleIndex) -> list[CustomState]:
    """The outermost modules with a custom state_dict(), which includes that of their submodules."""
    states: list[CustomState] = []
    # An engine's own state_dict() does not count, because zrun's adapter for that engine describes its state.
    covered = {id(adapter.engine) for adapter in model.adapters.values()}
    modules = model.wrappers | model.modules
    custom_classes = set(filter(overrides_state_dict, set(map(type, modules.values()))))

    for name, module in modules.items():
        if id(module) in covered:
            continue
        is_custom = type(module) in custom_classes or has_custom_hooks(module)
        if not is_custom:
            continue
        covered.update(map(id, module.modules()))

        # If the module contains an engine, or parameters that an engine has replaced, its state_dict() would gather the
        # whole model. An OmittedState never calls it, and reports the state as missing.
        contents = index_module(module)
        if contents.adapters or any(id(inner) in model.engine_parameters for inner in module.modules()):
            states.append(OmittedState(f"{component}/{name}", module))
        else:
            saved_anyway = {*contents.parameters, *contents.buffers, *contents.aliases}  # aliases name tied tensors
            states.append(CustomState(f"{component}/{name}", module, saved_anyway))
    return states


def tensors_of(component: str, model: ModuleIndex) -> dict[str, torch.Tensor]:
    return {f"{component}/{name}": tensor for name, tensor in (model.parameters | model.buffers).items()}
