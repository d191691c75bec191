"""Reads the entries of `optimizer.state` from a checkpoint, into the optimizer's existing tensors where possible.

An *entry* is usually one parameter's state, such as Adam's {"step": ..., "exp_avg": ..., "exp_avg_sq": ...}. Its
tensors are filled in place, because a captured CUDA graph holds their addresses. But an optimizer that has not stepped
yet usually has none. They are then allocated, with the device and the layout that the optimizer expects.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

import torch

from zrun.core.errors import CheckpointError
from zrun.state.tensors import placement
from zrun.state.tensors.reader import CheckpointReader
from zrun.state.tensors.values import decode, encode, reads_tensors
from zrun.watch.objects.digests import is_dense
from zrun.watch.objects.shards import Replication, is_wrapper, local_of, make_shard

_NOT_FILLABLE: Final = 0
"""What `_address` returns for a tensor that a load cannot overwrite in place, such as a sparse or expanded one."""


@dataclass(frozen=True, slots=True)
class StateAllocator:
    """Provides the tensors for one entry of an optimizer's state."""

    source: CheckpointReader
    parameter: tuple[str, torch.Tensor] | None = None
    """The saved name and the live tensor of the entry's parameter. None for optimizer-wide state."""
    group: Mapping[str, Any] = field(default_factory=dict)
    """The parameter's item of `optimizer.param_groups`, with options such as `fused`."""
    on_host: Sequence[str] = ()
    """The names of the tensors that were on the CPU. Only checkpoints up to 0.5.0 have this list."""

    def matches_saved(self, name: str, tensor: torch.Tensor) -> bool:
        """Whether a live tensor has the saved shape, dtype and kind of device."""
        if (tensor.shape, tensor.dtype) != (self.source.shape(name), self.source.dtype(name)):
            return False
        return placement.is_on(tensor, placement.find_device(self.source, name, self.parameter))

    def allocate(self, name: str) -> torch.Tensor:
        """Return an uninitialized tensor, which the caller must fill."""
        shape = self.source.shape(name)
        dtype = self.source.dtype(name)
        device = placement.find_device(self.source, name, self.parameter) or self._default_device(name)
        if self.parameter is not None and not self._is_counter(name):
            _, parameter = self.parameter
            # State such as `exp_avg` gets the parameter's sharding and memory layout.
            if shape == parameter.shape and device == parameter.device and not is_wrapper(parameter):
                return torch.empty_like(parameter.detach(), dtype=dtype, memory_format=torch.preserve_format)
        return torch.empty(shape, dtype=dtype, device=device)

    def _default_device(self, name: str) -> torch.device:
        """As in torch, state lives on the parameter's device, except `step` unless the kernel reads it there."""
        if self.parameter is None or name in self.on_host:
            return placement.HOST
        if self._is_counter(name) and not (self.group.get("capturable") or self.group.get("fused")):
            return placement.HOST
        return self.parameter[1].device

    def _is_counter(self, name: str) -> bool:
        """Whether the tensor is a scalar count of steps, like Adam's `step`."""
        return name.endswith("/step") and not self.source.shape(name)


@dataclass(frozen=True, slots=True)
class Loading:
    """What the entries of one `OptimizerState.load` share."""

    source: CheckpointReader
    skipped_parameters: frozenset[str]
    """The names of the parameters that begin without state."""
    previous_state: dict[Any, Any]
    """The optimizer's state before the load, whose tensors are filled in place."""
    protected_addresses: set[int]
    """The addresses of the tensors that must not be overwritten: the parameters, and those that are filled already.

    An optimizer may initialize its state with the parameter itself, or use one tensor for two entries.
    """

    def read_entry(self, key: str, previous: Any, allocator: StateAllocator, tensors: dict[str, torch.Tensor]) -> Any:
        """Read the entry that is saved as `key`, into the tensors of the `previous` entry where they fit.

        Each tensor of the result is also added to `tensors`, by its name.
        """
        source = self.source
        existing = _tensors_by_name(previous, key)
        # Reads are normally queued until `source.finish`. Some values need a tensor's content while they are decoded.
        fill = source.read_into_shard if reads_tensors(source.values[key]) else source.start_fill

        def tensor(name: str) -> torch.Tensor:
            target = existing.get(name)
            if (
                target is None
                or not allocator.matches_saved(name, target)
                or _address(target) in self.protected_addresses
            ):
                target = allocator.allocate(name)
            self.protected_addresses.add(_address(target))
            fill(make_shard(name, target, Replication.EQUAL))  # only a save looks at the replication
            tensors[name] = target
            return target

        return decode(source.values[key], tensor)


def reserved_addresses(parameters: Iterable[torch.Tensor]) -> set[int]:
    """Return the value with which `Loading.protected_addresses` begins."""
    return {_address(parameter) for parameter in parameters} | {_NOT_FILLABLE}


def _tensors_by_name(entry: Any, key: str) -> dict[str, torch.Tensor]:
    """Return the tensors of a live entry, under the names that a save of it as `key` would give them."""
    tensors: dict[str, torch.Tensor] = {}
    with suppress(CheckpointError):  # the load allocates any tensor that is not found
        encode(plain_entry(entry), key, tensors)
    return tensors


def plain_entry(state: Any) -> Any:
    """Return an entry in the form that is saved, in which any mapping is a plain dict."""
    return dict(state) if isinstance(state, Mapping) else state


def _address(tensor: torch.Tensor) -> int:
    """Return the address of a tensor's memory, or _NOT_FILLABLE."""
    local = local_of(tensor)
    return local.data_ptr() if is_dense(local) and 0 not in local.stride() else _NOT_FILLABLE
