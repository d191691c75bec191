"""Indexes a model's parameters and buffers by names that do not depend on its wrappers.

The prefixes added by DDP, torch.compile, activation checkpointing and engines are removed by inspecting each module, so
a user's submodule called `module` keeps its name.

An *engine* is a wrapper, such as DeepSpeed's or FSDP1, that keeps the weights in a layout of its own, which its
`EngineAdapter` describes. A *partition* is one of its flat tensors, with this rank's share of several parameters. A
*segment* is the range that one parameter has in a partition.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.parameter import is_lazy

from zrun.restart.models.comm_hooks import averages_gradients
from zrun.watch.objects.engines.adapter import EngineAdapter, Partition, Segment
from zrun.watch.objects.engines.registry import adapter_of
from zrun.watch.objects.shards import is_sharded, is_wrapper

_WRAPPED: Final = ("_orig_mod", "_checkpoint_wrapped_module")
"""Child names that only wrappers use. They are omitted from parameter names."""


@dataclass
class ModuleIndex:
    """The contents of a model. A tied tensor is listed under its first name; `aliases` has its other names."""

    parameters: dict[str, nn.Parameter] = field(default_factory=dict)
    buffers: dict[str, torch.Tensor] = field(default_factory=dict)
    aliases: dict[str, str] = field(default_factory=dict)
    modules: dict[str, nn.Module] = field(default_factory=dict)
    """All modules. Where a wrapper and its content share a name, this has the inner module."""
    wrappers: dict[str, nn.Module] = field(default_factory=dict)
    """The wrappers that `modules` omits, as `name<Class>`."""
    non_persistent: dict[str, tuple[Mapping[str, torch.Tensor | None], str]] = field(default_factory=dict)
    """The dict and key of each buffer that state_dict() omits. A module may assign another tensor there."""
    extra_state_modules: dict[str, nn.Module] = field(default_factory=dict)
    """Modules that override `get_extra_state`, by name."""
    ddp: dict[str, DistributedDataParallel] = field(default_factory=dict)
    ddp_synced_parameters: set[str] = field(default_factory=set)
    ddp_broadcast_buffers: set[str] = field(default_factory=set)
    """Buffers that a DDP overwrites with rank 0's before each forward."""
    adapters: dict[str, EngineAdapter] = field(default_factory=dict)
    engine_parameters: dict[int, dict[str, nn.Parameter | None]] = field(default_factory=dict)
    """By the id of a module, the parameters that an engine reports for it. They override the registered ones."""

    @cached_property
    def partitions(self) -> list[Partition]:
        return [partition for adapter in self.adapters.values() for partition in adapter.weights()]

    @cached_property
    def segments(self) -> dict[int, list[tuple[torch.Tensor, Segment]]]:
        """Where the data of each partitioned parameter is, by its id."""
        segments_by_id: dict[int, list[tuple[torch.Tensor, Segment]]] = {}
        for partition in self.partitions:
            for segment in partition.segments:
                segments_by_id.setdefault(id(segment.parameter), []).append((partition.tensor, segment))
        return segments_by_id

    @cached_property
    def pending_dtypes(self) -> dict[int, torch.dtype]:
        """By the id of a tensor, the dtype to which an engine is going to cast it."""
        adapters = self.adapters.values()
        return {id(tensor): dtype for adapter in adapters for tensor, dtype in adapter.pending_casts()}

    def describe(self, parameter: torch.Tensor) -> tuple[tuple[int, ...], torch.dtype]:
        """Return the shape and dtype of a whole parameter as it is saved, even if an engine has partitioned it."""
        pending_dtype = self.pending_dtypes.get(id(parameter))
        # Any segment has the whole parameter's shape, so the first one is enough.
        if segments := self.segments.get(id(parameter)):
            tensor, segment = segments[0]
            return tuple(segment.shape), pending_dtype or tensor.dtype
        return tuple(parameter.shape), pending_dtype or parameter.dtype

    def can_cast(self, tensor: torch.Tensor) -> bool:
        """Whether a load can change this tensor's dtype. It cannot if the data is elsewhere or not there yet."""
        return not (is_lazy(tensor) or is_wrapper(tensor) or is_sharded(tensor) or id(tensor) in self.segments)

    @property
    def device(self) -> torch.device:
        """The device of the model's first tensor."""
        tensors = (*self.parameters.values(), *self.buffers.values())
        return next((tensor.device for tensor in tensors), torch.device("cpu"))

    def set_buffer(self, name: str, buffer: torch.Tensor | None) -> None:
        """Replace or register a buffer. None clears it."""
        prefix, _, attribute = name.rpartition(".")
        module = self.modules[prefix]
        if attribute in module._buffers:  # noqa: SLF001 - register_buffer() refuses names that are taken
            module._buffers[attribute] = buffer  # noqa: SLF001
        else:
            module.register_buffer(attribute, buffer)
        self.buffers.pop(name, None)
        if buffer is not None:
            self.buffers[name] = buffer


def index_module(model: nn.Module) -> ModuleIndex:
    index = ModuleIndex()
    _add_module(index, first_names={}, name="", module=model, ddp=None)
    return index


class _EnclosingDdp:
    """The DDP that encloses a module. `name` is its name in the whole model."""

    def __init__(self, ddp: DistributedDataParallel, name: str) -> None:
        self.wrapper = ddp
        self._prefix = f"{name}."
        # A DDP over only some ranks, as in a pipeline stage, says nothing of the others' tensors of the same name.
        # And a communication hook that does not average the gradients may let the parameters diverge.
        # A script that exits inside its loop may have destroyed its groups before its last state is copied.
        has_all_ranks = not dist.is_initialized() or dist.get_world_size(ddp.process_group) == dist.get_world_size()
        self._is_synchronizing = has_all_ranks and averages_gradients(ddp)

    def keeps_equal(self, name: str) -> bool:
        """Return whether DDP keeps the tensor of this name equal on all ranks."""
        return self._is_synchronizing and name.removeprefix(self._prefix) not in self.wrapper.parameters_to_ignore


def _add_module(
    index: ModuleIndex, first_names: dict[int, str], name: str, module: nn.Module, ddp: _EnclosingDdp | None
) -> None:
    """Add a module and those below it. `first_names` has the first name of each tensor by its id."""
    # A wrapper passes its own name on to its content, so a module that already has this name is a wrapper.
    if (wrapper := index.modules.get(name)) is not None:
        index.wrappers[f"{name}<{type(wrapper).__name__}>"] = wrapper
    index.modules[name] = module

    adapter = adapter_of(module)
    if adapter is not None:
        # Nested engines may share a name, so later ones get a number.
        unique_name = f"{name}<{len(index.adapters)}>" if name in index.adapters else name
        index.adapters[unique_name] = adapter
        for owner, attribute, parameter in adapter.parameters():
            index.engine_parameters.setdefault(id(owner), {})[attribute] = parameter

    _add_parameters(index, first_names, name, module, ddp)
    _add_buffers(index, first_names, name, module, ddp)
    if type(module).get_extra_state is not nn.Module.get_extra_state:
        index.extra_state_modules[name] = module

    if isinstance(module, DistributedDataParallel):
        index.ddp[name] = module
        _add_module(index, first_names, name, module.module, _EnclosingDdp(module, name))
        return
    prefix = f"{name}." if name else ""
    for child_name, child in module.named_children():
        wrapper_only = child_name in _WRAPPED or (adapter is not None and child_name == adapter.wrapped)
        _add_module(index, first_names, name if wrapper_only else prefix + child_name, child, ddp)


def _add_parameters(
    index: ModuleIndex, first_names: dict[int, str], prefix: str, module: nn.Module, ddp: _EnclosingDdp | None
) -> None:
    parameters: Iterable[tuple[str, nn.Parameter | None]]
    parameters = module._parameters.items()  # noqa: SLF001 - named_parameters() would leave ties out
    if from_engine := index.engine_parameters.get(id(module)):
        # The engine's parameters come first, because FSDP reorders the registered ones.
        parameters = [*from_engine.items(), *(entry for entry in parameters if entry[0] not in from_engine)]

    for attribute, parameter in parameters:
        if parameter is None:
            continue
        name = f"{prefix}.{attribute}" if prefix else attribute
        if id(parameter) in first_names:
            # A tensor that is met again is tied, unless a wrapper and its content both list it under the same name.
            if first_names[id(parameter)] != name:
                index.aliases[name] = first_names[id(parameter)]
            continue
        first_names[id(parameter)] = name
        index.parameters[name] = parameter
        if ddp is not None and ddp.keeps_equal(name):
            index.ddp_synced_parameters.add(name)


def _add_buffers(
    index: ModuleIndex, first_names: dict[int, str], prefix: str, module: nn.Module, ddp: _EnclosingDdp | None
) -> None:
    for attribute, buffer in module._buffers.items():  # noqa: SLF001 - the only way to see which ones persist
        name = f"{prefix}.{attribute}" if prefix else attribute
        if attribute in module._non_persistent_buffers_set:  # noqa: SLF001 - as state_dict does
            index.non_persistent[name] = (module._buffers, attribute)  # noqa: SLF001 - as above
            continue
        if buffer is None:
            continue
        if id(buffer) in first_names:
            if first_names[id(buffer)] != name:
                index.aliases[name] = first_names[id(buffer)]
            continue
        first_names[id(buffer)] = name
        index.buffers[name] = buffer
        if ddp is not None and ddp.wrapper.broadcast_buffers and ddp.keeps_equal(name):
            index.ddp_broadcast_buffers.add(name)
