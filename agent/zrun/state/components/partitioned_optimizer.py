"""Saves and restores an optimizer that updates flat partitions, as if it updated the original parameters.

DeepSpeed and FSDP1 concatenate parameters, and give each rank a flat slice, its *partition*. A *segment* is the range
of one parameter in a partition. If a partition holds the end of `a` and all of `b`, its `exp_avg` is saved as a shard
of `optimizer/model/a/exp_avg` and as the whole `optimizer/model/b/exp_avg`.

State with one value per element, such as Adam's moments, is split by parameter. Scalars, such as the step, are repeated
for each parameter. Any other state, such as shard-wise quantized moments, fits only the same partition.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import torch
import torch.distributed as dist
from torch.optim import Optimizer

from zrun.state.components.engine_state import fill_converted
from zrun.state.components.optimizer import PARTITION_BOUND, Groups, OptimizerState, require_portable
from zrun.state.tensors import placement
from zrun.state.tensors.optimizer_entries import Loading, StateAllocator
from zrun.state.tensors.values import decode, encode
from zrun.watch.objects.engines.adapter import Partition, Segment
from zrun.watch.objects.engines.segments import shards_of
from zrun.watch.objects.shards import Replication, Shard
from zrun.watch.rank.context import current_rank

_SCALAR_STATE_SUFFIXES: Final = ("/step", "/mu_product", "/eta", "/mu")
"""The scalar state of torch's optimizers, which its shape does not identify if the parameter is a scalar too."""


class PartitionedOptimizerState(OptimizerState):
    """Saves and loads an optimizer of an engine, such as DeepSpeed or FSDP1.

    Under FSDP1, the optimizer updates the partitions of the model's own weights. Under ZeRO, it updates separate
    partitions, the *master weights*.

    The base class has `save` and `load`, which call the overrides below for each entry of `optimizer.state`. Its
    `_name` looks up a parameter's name, such as `model/a`, in `_names`, which has the model's parameters by id.

    `groups` has what each parameter group updates. `weights` has the partitions of the model's weights, by their
    tensor's id. The other arguments go to the base class.
    """

    def __init__(
        self,
        name: str,
        optimizer: Optimizer,
        parameters: Mapping[str, torch.Tensor],
        copies: Callable[[str], Replication],
        initial_groups: Groups,
        groups: Sequence[Sequence[Partition | torch.Tensor]],
        weights: Mapping[int, Partition],
    ) -> None:
        super().__init__(name, optimizer, parameters, copies, initial_groups)
        updated_partitions = {
            id(member.tensor): member for group in groups for member in group if isinstance(member, Partition)
        }
        self._partitions = {**weights, **updated_partitions}
        self._masters: Groups | None = None
        """The flat master weights of each group, if the optimizer updates those instead of the model's weights."""
        has_master_weights = bool(updated_partitions.keys() - weights.keys())
        if has_master_weights:  # the engine may then empty `param_groups` between steps, so keep the groups here
            self._masters = [[member.tensor for member in group if isinstance(member, Partition)] for group in groups]
            self._initial_groups = self._masters

    def _updated(self) -> Groups:
        """Return the tensors that each group updates, whose state a load must restore."""
        return self._masters or super()._updated()

    # The parameters' names

    def names(self) -> list[list[str]]:
        """Return the names of each group's original parameters."""
        return self._names_of(self._updated())

    def initial_names(self) -> list[list[str]]:
        """Like `names`, for the groups as they were before training."""
        return self._names_of(self._initial_groups)

    def _names_of(self, groups: Groups) -> list[list[str]]:
        names = [
            [self._name(parameter) for tensor in group for parameter in self._originals(tensor)] for group in groups
        ]
        # Master weights keep the order in which the script gave the parameters. So do groups without flat tensors.
        if self._masters or all(id(tensor) in self._names for group in groups for tensor in group):
            return names
        # The script passed flat parameters. Without the engine, it would have passed these in the model's order.
        order = {name: index for index, name in enumerate(self._parameters)}
        return [sorted(group, key=order.__getitem__) for group in names]

    def _originals(self, tensor: torch.Tensor) -> list[torch.Tensor]:
        """Return the model's parameters that are concatenated in a flat tensor. Any other tensor stands for itself."""
        partition = self._partitions.get(id(tensor))
        return [tensor] if partition is None else [segment.parameter for segment in partition.segments]

    def _resolve(self, names: Sequence[str]) -> list[torch.Tensor]:
        """Return the tensors that the optimizer updates for these parameters, with each flat tensor once."""
        flat_tensor_of = {
            id(segment.parameter): partition.tensor
            for partition in self._partitions.values()
            for segment in partition.segments
        }
        return list(
            dict.fromkeys(flat_tensor_of.get(id(parameter), parameter) for parameter in super()._resolve(names))
        )

    def _key(self, segment: Segment) -> str:
        return f"{self.name}/{self._name(segment.parameter)}"

    # Saving and loading

    def _save_entry(self, parameter: torch.Tensor, state: Any, shards: list[Shard], values: dict[str, Any]) -> None:
        """Add `state`, which is `optimizer.state[parameter]`, to a save: tensors to `shards`, the rest to `values`."""
        partition = self._partitions.get(id(parameter))
        if partition is None:
            super()._save_entry(parameter, state, shards, values)
            return
        if not state or not parameter.numel():  # the optimizer has not stepped yet, or this rank's slice is empty
            return

        if self._save_if_unsplittable(partition, parameter, state, shards, values):
            return

        # Each parameter gets an entry of its own, with its range of each element-wise tensor, and with all scalars.
        for segment in partition.segments:
            key = self._key(segment)
            tensors: dict[str, torch.Tensor] = {}
            # `encode` returns JSON with a name in the place of each tensor, and adds the tensors to `tensors`.
            values[key] = encode(dict(state), key, tensors)
            for name, tensor in tensors.items():
                shards += (
                    shards_of(name, tensor, segment)
                    if tensor.dim()
                    else [Shard.from_whole_tensor(name, tensor.detach())]
                )

    def _load_entry(self, loading: Loading, parameter: torch.Tensor, group: Mapping[str, Any]) -> Any:
        """Return the restored `optimizer.state[parameter]`, or None if it has none. `parameter` may be flat."""
        partition = self._partitions.get(id(parameter))
        if partition is None:
            return super()._load_entry(loading, parameter, group)

        source = loading.source  # reads the checkpoint
        previous = loading.previous_state.get(parameter)  # the entry before the load, whose tensors are filled in place
        # Leave out the parameters that have no saved state, or that must begin without it.
        segments = [
            segment
            for segment in partition.segments
            if source.values.get(self._key(segment)) and self._name(segment.parameter) not in loading.skipped_parameters
        ]
        if not segments or not parameter.numel():
            return None

        allocator = StateAllocator(source, (self._saved_name(loading, segments[0]), parameter), group)
        key = self._unsplit_state_key(partition)
        # State that was saved whole can be read back if the partition is laid out as before.
        if source.values.get(f"layout/{key}") == self._layout(partition):
            return loading.read_entry(key, previous, allocator, self.tensors)

        # Otherwise the state must have been split by parameter. This raises if it was not.
        for segment in segments:
            require_portable(source, self._key(segment))
        return self._assemble_entry(allocator, parameter, segments, previous)

    def _saved_name(self, loading: Loading, segment: Segment) -> str:
        """Return the name of the saved master weight, or else of the parameter. It guides the choice of a device."""
        name = self._name(segment.parameter)
        return f"master/{name}" if loading.source.has_tensor(f"master/{name}") else name

    def _assemble_entry(
        self, allocator: StateAllocator, flat: torch.Tensor, segments: list[Segment], previous: Any
    ) -> Any:
        """Build a partition's entry from those of its parameters, in the tensors of its `previous` entry if any.

        For a partition of `a` and `b`, the result is:

            {"step": the step of `a`, "exp_avg": a flat tensor, filled from `a/exp_avg` and `b/exp_avg`}
        """
        source = allocator.source
        # All parameters' entries have the same structure, so one of them serves as the template. Avoid a scalar
        # parameter for that, because its `exp_avg` and its `step` have the same shape.
        template = max(segments, key=lambda segment: len(segment.shape))

        live_tensors: dict[str, torch.Tensor] = {}
        encode(dict(previous or {}), self._key(template), live_tensors)  # only to fill `live_tensors`

        saved_entries = {segment: source.values[self._key(segment)] for segment in segments}

        def read(name: str) -> torch.Tensor:
            """Given the name of the template's `exp_avg`, return the `exp_avg` of the whole partition."""
            target = live_tensors.get(name)
            if _is_scalar_state(name, source.shape(name), template):  # it is the same for all segments
                target = allocator.allocate(name) if target is None else target
                fill_converted(source, Shard.from_whole_tensor(name, target))
                return target

            if target is None:
                target = self._allocate_flat(allocator, name, flat, template)
            for segment in segments:
                saved_name = _counterpart(name, saved_entries[template], saved_entries[segment])
                for shard in shards_of(saved_name, target, segment):
                    fill_converted(source, shard)
            return target

        return decode(saved_entries[template], read)  # calls `read` for each tensor

    def _allocate_flat(
        self, allocator: StateAllocator, name: str, flat: torch.Tensor, template: Segment
    ) -> torch.Tensor:
        """Return zeros in the shape of the partition, to be filled with the element-wise state `name`."""
        source = allocator.source
        dtype = source.dtype(name)
        if self._masters and dtype.is_floating_point:
            was_saved_with_masters = source.has_tensor(f"master/{self._name(template.parameter)}")
            if not was_saved_with_masters:
                # The saved moments may be in half precision. They must now match the master weights.
                dtype = flat.dtype
        device = placement.find_device(source, name, allocator.parameter)
        return torch.zeros_like(flat.detach(), dtype=dtype, device=device)

    # State that cannot be split by parameter

    def _save_if_unsplittable(
        self, partition: Partition, flat: torch.Tensor, state: Any, shards: list[Shard], values: dict[str, Any]
    ) -> bool:
        """Save the state whole if it is neither scalar nor element-wise, and return whether that was so."""
        key = self._unsplit_state_key(partition)
        tensors: dict[str, torch.Tensor] = {}
        encoded = encode(dict(state), key, tensors)
        is_splittable = all(tensor.dim() == 0 or tensor.shape == flat.shape for tensor in tensors.values())
        if is_splittable:
            return False

        values |= {key: encoded, f"layout/{key}": self._layout(partition)}
        # Mark each parameter's own entry, so that a load into another layout raises instead of finding no state.
        values |= dict.fromkeys(map(self._key, partition.segments), PARTITION_BOUND)
        shards += [Shard.from_whole_tensor(name, tensor.detach()) for name, tensor in tensors.items()]
        return True

    def _unsplit_state_key(self, partition: Partition) -> str:
        """Return the key for state that cannot be split by parameter, and so is bound to this rank's partition."""
        rank = dist.get_rank() if dist.is_initialized() else current_rank().rank
        return f"partition/{rank}/{self._key(partition.segments[0])}"

    def _layout(self, partition: Partition) -> list[Any]:
        """Describe what lies where in the partition, so that a load can tell whether it has the same one."""
        return [
            partition.tensor.numel(),
            *([self._key(segment), segment.start, segment.length, segment.offset] for segment in partition.segments),
        ]


def _is_scalar_state(name: str, saved_shape: Sequence[int], segment: Segment) -> bool:
    """Whether a saved tensor of the segment's parameter is one like `step`, and has no value per element."""
    if saved_shape:
        return False
    # All state of a scalar parameter has an empty shape, so there only the name can tell.
    return len(segment.shape) > 0 or name.endswith(_SCALAR_STATE_SUFFIXES)


def _counterpart(name: str, entry: Any, other_entry: Any) -> str:
    """Given a tensor's name in one encoded entry, such as `a/exp_avg`, return its name in another: `b/exp_avg`."""
    path_of = {tensor_name: path for path, tensor_name in _tensor_names(entry).items()}
    return _tensor_names(other_entry)[path_of[name]]


def _tensor_names(encoded: Any, path: tuple[Any, ...] = ()) -> dict[tuple[Any, ...], str]:
    """Return the names of the tensors in an encoded value, by path.

    For example, {"exp_avg": {"~tensor": name}} gives {("exp_avg", "~tensor"): name}.
    """
    if path[-1:] == ("~tensor",):
        return {path: encoded}

    names: dict[tuple[Any, ...], str] = {}
    if isinstance(encoded, (dict, list)):
        members = encoded.items() if isinstance(encoded, dict) else enumerate(encoded)
        for key, member in members:
            names |= _tensor_names(member, (*path, key))
    return names
