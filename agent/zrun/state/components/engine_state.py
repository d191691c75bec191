"""The state that the engines in a Session's models hold outside their modules, as their adapters describe it."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

import torch
from torch.optim import Optimizer

from zrun.restart.models.module import ModuleIndex
from zrun.state.tensors.reader import CheckpointReader
from zrun.watch.objects.engines.adapter import Partition, Segment
from zrun.watch.objects.engines.registry import needs_adapter, unsupported
from zrun.watch.objects.engines.segments import shards_of
from zrun.watch.objects.shards import Shard

_MANAGED_BY: Final = {"ds_tensor": "DeepSpeed", "_hp_mapping": "DeepSpeed", "_fsdp_flattened": "FSDP"}
"""Attributes that engines set on the parameters that they have taken over."""


class EngineState:
    """Valid as long as the indexes of `models` are."""

    def __init__(self, models: Mapping[str, ModuleIndex]) -> None:
        self._models = models
        self.adapters = {
            f"{component}/{name}": adapter
            for component, model in models.items()
            for name, adapter in model.adapters.items()
        }
        self.weights = {id(one.tensor): one for model in models.values() for one in model.partitions}
        """The partitions of sharded parameters, by the id of their tensor."""
        self._masters = {
            id(adapter.optimizer()): groups
            for adapter in self.adapters.values()
            if (groups := adapter.master_weights())
        }

    def add_components(self, optimizers: dict[str, Any], stateful: dict[str, Any]) -> None:
        """Add the engines' optimizers and schedulers, once each, whether or not the script has passed them too."""
        for path, adapter in self.adapters.items():
            if (optimizer := adapter.optimizer()) is not None:
                given = [name for name, one in optimizers.items() if _is_same_optimizer(one, optimizer)]
                optimizers[given[0] if given else _free_name("optimizer", path, optimizers)] = optimizer
            scheduler = adapter.scheduler()
            if scheduler is not None and not any(one is scheduler for one in stateful.values()):
                stateful[_free_name("scheduler", path, stateful)] = scheduler

    def check_supported(self, components: Mapping[str, Any]) -> None:
        """Raise CheckpointError if a model or another component has state that no adapter describes."""
        found = list(components.items())
        for component, model in self._models.items():
            inside = {id(module) for adapter in model.adapters.values() for module in adapter.engine.modules()}
            for module in (one for one in model.modules.values() if id(one) not in inside):
                parameters = list(module.parameters(recurse=False))
                found += [(component, one) for one in (module, *parameters)]
                for mark, engine in _MANAGED_BY.items():
                    if any(mark in vars(one) for one in parameters):
                        raise unsupported(
                            f"{component} without the {engine} wrapper that manages its parameters",
                            "pass the engine or wrapper to Session, not the module inside it",
                        )
        for name, value in {type(value): (name, value) for name, value in found}.values():
            if needs_adapter(value):
                raise unsupported(f"{name}, which uses {type(value).__module__}.{type(value).__qualname__}")

    def apply_casts(self) -> None:
        """Call before a save or a load, so that the parameters have the dtypes in which they are trained."""
        for adapter in self.adapters.values():
            adapter.apply_casts()

    def partitions(self, optimizer: Optimizer) -> Sequence[Sequence[Partition | torch.Tensor]] | None:
        """Return what the optimizer updates, group by group, or None if these are all ordinary parameters."""
        if id(optimizer) in self._masters or not self.weights:
            return self._masters.get(id(optimizer))
        groups = [[self.weights.get(id(one), one) for one in group["params"]] for group in optimizer.param_groups]
        return groups if any(isinstance(one, Partition) for group in groups for one in group) else None

    def master_shards(self) -> list[Shard]:
        segments = self._master_segments()
        return [shard for name, tensor, one in segments for shard in shards_of(f"master/{name}", tensor, one)]

    def master_bytes(self) -> int:
        """Return the size of the master weights of all ranks together."""
        sizes = {name: math.prod(one.shape) * tensor.element_size() for name, tensor, one in self._master_segments()}
        return sum(sizes.values())

    def load_masters(self, source: CheckpointReader, skip: frozenset[str]) -> None:
        """Load the master weights, or derive them from the weights if the checkpoint has none."""
        for name, tensor, segment in self._master_segments():
            if name not in skip and name.partition("/")[0] not in skip:
                for shard in shards_of(f"master/{name}" if source.has(f"master/{name}") else name, tensor, segment):
                    fill_converted(source, shard)

    def _master_segments(self) -> Iterator[tuple[str, torch.Tensor, Segment]]:
        if not self._masters:
            return
        names = {
            id(parameter): f"{component}/{name}"
            for component, model in reversed(list(self._models.items()))
            for name, parameter in model.parameters.items()
        }
        weights = {one.tensor.untyped_storage().data_ptr() for one in self.weights.values()} - {0}
        for partition in (one for groups in self._masters.values() for group in groups for one in group):
            if partition.tensor.untyped_storage().data_ptr() in weights:
                continue  # in full precision, the master weights may be the weights
            for segment in partition.segments:
                if id(segment.parameter) not in names:
                    raise unsupported(
                        f"a parameter of shape {tuple(segment.shape)} that an engine trains but no model contains",
                        "make it part of the module that the engine wraps",
                    )
                yield names[id(segment.parameter)], partition.tensor, segment


def fill_converted(source: CheckpointReader, shard: Shard) -> None:
    """Fill a shard from a tensor that may have been saved in another dtype."""
    staged = shard.local.to(source.dtype(shard.name))
    source.fill(replace(shard, local=staged))
    if staged is not shard.local:
        shard.local.copy_(staged)


def _is_same_optimizer(given: Any, inner: Optimizer) -> bool:
    """Wrappers share the groups of the optimizer inside."""
    return any(group is inner.param_groups[0] for group in getattr(given, "param_groups", ()))


def _free_name(kind: str, path: str, taken: Mapping[str, Any]) -> str:
    """`optimizer` for the engine `model`, and `optimizer:actor` for `model:actor`."""
    _, colon, key = path.partition("/")[0].partition(":")
    while (name := f"{kind}{colon}{key}") in taken:
        kind += ":engine"
    return name
