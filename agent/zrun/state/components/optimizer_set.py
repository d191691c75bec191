"""Saves and loads all optimizers of a training, with those nested in a wrapper such as SAM.

`with_nested` lists them all, outermost first, and names a nested one like `optimizer/inner:base`.

Three things are saved:

    master weights   tensors that an optimizer updates in the parameters' place, such as float32 copies of them
    the state        `optimizer.state` and the groups, by parameter name
    custom state     what an optimizer adds by overriding or hooking state_dict()

weight_copies.py saves the copies that an optimizer holds outside its groups.
"""

from collections.abc import Collection, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from zrun.restart.models.module import ModuleIndex
from zrun.restart.models.nested_optimizers import with_nested
from zrun.state.components.custom_state import CustomState, by_location, has_custom_state
from zrun.state.components.engine_state import EngineState
from zrun.state.components.optimizer import Groups, OptimizerState, get_groups, is_paged, same_containers
from zrun.state.components.partitioned_optimizer import PartitionedOptimizerState
from zrun.state.tensors.reader import CheckpointReader
from zrun.watch.objects.shards import Replication, Shard, make_shard


@dataclass(frozen=True, slots=True)
class OptimizerSet:
    """Describes the training as it is now, so create one for each save or load."""

    optimizers: Mapping[str, Optimizer]
    """The outermost optimizers."""
    models: Mapping[str, ModuleIndex]
    parameters: dict[str, nn.Parameter]
    engines: EngineState
    """Knows which optimizers update the flat tensors, or *partitions*, of an *engine* such as DeepSpeed."""
    initial_groups: dict[str, Groups]
    """The groups of each optimizer when it was first seen. One that appears later is added."""
    copy_ids: Collection[int]
    """The ids of the optimizers' tensors that are known to be copies of the weights."""

    def save(self, shards: list[Shard], values: dict[str, Any]) -> list[str]:
        """Add the tensors to `shards` and the rest to `values`. Return the reasons why any state is missing."""
        tensors = self._master_weights()
        shards += [make_shard(name, tensor, Replication.OWN) for name, tensor in tensors.items()]
        for saver in self.states():
            saver.save(shards, values)
            tensors |= saver.tensors

        # A custom state may contain tensors that are saved already. It looks them up by their location in memory, and
        # stores only their names.
        custom = self.custom_states().values()
        names_by_location = by_location(tensors | self.parameters) if custom else {}
        return [reason for state in custom for reason in state.save(names_by_location, shards, values)]

    def load(self, source: CheckpointReader, skip: frozenset[str]) -> None:
        """Load in place, except the optimizers and parameters in `skip`."""
        tensors = self._master_weights()
        for name, tensor in self._saved_masters(source, skip).items():
            source.read_into_shard(make_shard(name, tensor, Replication.OWN))
        for saver in self.states():
            # Older checkpoints have no inner optimizers.
            if _outermost(saver.name) not in skip and saver.name in source.values:
                saver.load(source, skip)
                tensors |= saver.tensors

        # An optimizer's state_dict() refers to parameters by position, so it fits only if none of them changed.
        if skip.isdisjoint(self.parameters):
            # Nested optimizers are loaded before the wrappers around them.
            for name, custom_state in reversed(self.custom_states().items()):
                # A paged optimizer's load_state_dict() would copy all of its state to the device.
                if _outermost(name) not in skip and not is_paged(with_nested(self.optimizers)[name]):
                    # load_state_dict() replaces `state` and `param_groups`, which wrappers share. This puts them back.
                    with same_containers(with_nested(self.optimizers).values()), _without_cast_warning():
                        custom_state.load(source, tensors | self.parameters)

    def saved_master_ids(self, source: CheckpointReader, skip: frozenset[str]) -> set[int]:
        """Return the ids of the master weights that `load` will restore."""
        return set(map(id, self._saved_masters(source, skip).values()))

    def _saved_masters(self, source: CheckpointReader, skip: frozenset[str]) -> dict[str, torch.Tensor]:
        masters = self._master_weights().items()
        return {name: tensor for name, tensor in masters if source.has_tensor(name) and _outermost(name) not in skip}

    def states(self) -> list[OptimizerState]:
        """Return a saver for each optimizer. A nested one gets none if an earlier saver covers the same state."""
        parameters = self._master_weights()
        named_ids: set[int] = set()
        for name, parameter in self.parameters.items():
            if id(parameter) not in named_ids:  # one that several models share keeps only its first name
                named_ids.add(id(parameter))
                parameters[name] = parameter
        synced = {
            f"{component}/{name}" for component, model in self.models.items() for name in model.ddp_synced_parameters
        }

        def replication_of(name: str) -> Replication:
            """EQUAL if DDP keeps this parameter equal on all ranks, and OWN if each rank's copy may differ."""
            return Replication.EQUAL if name in synced else Replication.OWN

        savers: list[OptimizerState] = []
        for name, optimizer in with_nested(self.optimizers).items():
            is_nested = name not in self.optimizers
            if is_nested and any(_shares_state(optimizer, earlier.optimizer) for earlier in savers):
                continue

            initial_groups = self.initial_groups.setdefault(name, get_groups(optimizer))
            partitions = self.engines.partitions(optimizer)
            partitions_by_id = self.engines.partitions_by_tensor_id
            if partitions is None:
                saver = OptimizerState(name, optimizer, parameters, replication_of, initial_groups)
            else:
                saver = PartitionedOptimizerState(
                    name,
                    optimizer,
                    parameters,
                    replication_of,
                    initial_groups,
                    groups=partitions,
                    weights=partitions_by_id,
                )
            savers.append(saver)
        return savers

    def custom_states(self) -> dict[str, CustomState]:
        optimizers = with_nested(self.optimizers)
        return {
            name: CustomState(name, optimizer)
            for name, optimizer in optimizers.items()
            if has_custom_state(optimizer) and self.engines.partitions(optimizer) is None
        }

    def _master_weights(self) -> dict[str, torch.Tensor]:
        """Return the tensors that the optimizers update, and that belong to neither a model nor an engine."""
        known = {id(parameter) for parameter in self.parameters.values()} | self.engines.partitions_by_tensor_id.keys()
        masters: dict[str, torch.Tensor] = {}
        for name, optimizer in with_nested(self.optimizers).items():
            # In the outermost groups, a tensor that is no copy belongs to a model that the script has not passed.
            has_outermost_groups = _shares_state(optimizer, self.optimizers[_outermost(name)])
            if has_outermost_groups and not self.copy_ids:
                continue
            for index, parameter in enumerate(member for group in get_groups(optimizer) for member in group):
                if id(parameter) not in known and (id(parameter) in self.copy_ids or not has_outermost_groups):
                    known.add(id(parameter))
                    masters[f"{name}/master-{index}"] = parameter
        return masters


def _shares_state(optimizer: Optimizer, other: Optimizer) -> bool:
    """Whether one optimizer only wraps the other, so that both have the same state and groups."""
    return optimizer.state is other.state and optimizer.param_groups is other.param_groups


def _outermost(name: str) -> str:
    return name.partition("/")[0]


def _without_cast_warning() -> AbstractContextManager[object]:
    """Newer versions of torch warn that load_state_dict() casts the state, but `same_containers` discards that copy."""
    choose_policy = getattr(torch.optim, "preserve_state_dtype_on_load", None)
    return choose_policy(preserve_dtype=False) if choose_policy else nullcontext()
