"""Tracks buffers that training resizes or creates, and parameters that it freezes or unfreezes.

Examples are a growing memory bank and the ranges of a quantization observer. A checkpoint records the initial shape of
each such buffer. A script with the same initial shape is compatible and adopts the saved shape.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from zrun.state.capture.module import ModuleIndex
from zrun.state.tensors.byte_view import dtype_name
from zrun.state.tensors.reader import CheckpointReader
from zrun.state.tensors.shards import inner_tensors, is_sharded, is_wrapper

INITIAL_SHAPES_KEY: Final = "began"
"""Key in a model's values: the initial [dtype, *shape] of each resized buffer, or None if it did not exist."""

_REQUIRES_GRAD_KEY: Final = "freed/parameters"
"""Key in the values: `requires_grad` of each parameter for which it has changed."""

_Shape = tuple[torch.dtype, tuple[int, ...]]


class InitialLayout:
    """The initial buffer shapes and `requires_grad` flags. Create it before training."""

    def __init__(self, models: Mapping[str, ModuleIndex]) -> None:
        self._began = {
            key: _shape(tensor)
            for component, model in models.items()
            for name, buffer in model.buffers.items()
            for key, tensor in inner_tensors(f"{component}/{name}", buffer).items()
        }
        self._requires_grad = {
            f"{component}/{name}": parameter.requires_grad
            for component, model in models.items()
            for name, parameter in model.parameters.items()
        }
        self._toggled: set[str] = set()
        """Parameters whose flag was ever seen to differ. It is saved from then on, even if it changes back."""

    def rename(self, rename: Callable[[str], str]) -> None:
        self._began = {rename(name): shape for name, shape in self._began.items()}
        self._requires_grad = {rename(name): flag for name, flag in self._requires_grad.items()}
        self._toggled = set(map(rename, self._toggled))

    def buffer_shapes(self) -> dict[str, list[Any]]:
        """Return the initial [dtype, *shape] of every buffer."""
        return {name: _encode_shape(name, began) for name, began in self._began.items()}

    def changed(self, component: str, model: ModuleIndex) -> dict[str, Any]:
        """Return the checkpoint values for buffers whose shape or dtype has changed."""
        found: dict[str, Any] = {}
        for name, buffer in model.buffers.items():
            began = self._began.get(f"{component}/{name}")
            if not (is_lazy(buffer) or is_wrapper(buffer)) and began != _shape(buffer):
                found[name] = _encode_shape(name, began) if began is not None else None
        return {INITIAL_SHAPES_KEY: found} if found else {}

    def save_requires_grad(self, parameters: Mapping[str, nn.Parameter]) -> dict[str, Any]:
        """Return the checkpoint values for parameters whose `requires_grad` has changed."""
        current = {name: parameter.requires_grad for name, parameter in parameters.items()}
        self._toggled |= {name for name, free in current.items() if free != self._requires_grad.get(name, free)}
        return {_REQUIRES_GRAD_KEY: {name: free for name, free in current.items() if name in self._toggled}}

    def load_requires_grad(self, parameters: Mapping[str, nn.Parameter], source: CheckpointReader) -> None:
        """Restore the `requires_grad` flags. Call it last, so that DDP priming does not see the change."""
        for name, free in source.values.get(_REQUIRES_GRAD_KEY, {}).items():
            if name in parameters:
                parameters[name].requires_grad = free
                self._toggled.add(name)

    def resize_buffers(
        self, component: str, model: ModuleIndex, source: CheckpointReader, skip: Collection[str]
    ) -> None:
        """Resize the model's buffers to their shapes in a compatible checkpoint, ready for loading."""
        for name, tensor in (model.parameters | model.buffers).items():
            if is_lazy(tensor) and source.has(full := f"{component}/{name}"):
                tensor.materialize(source.shape(full), dtype=source.dtype(full))
        # Keep the creation order: model.buffers() must yield the same sequence on all ranks.
        for name in dict.fromkeys([*source.values[component].get(INITIAL_SHAPES_KEY, ()), *model.buffers]):
            full, buffer = f"{component}/{name}", model.buffers.get(name)
            if full in skip or (buffer is not None and (is_lazy(buffer) or is_wrapper(buffer))):
                continue
            if not source.has(full):
                if full not in self._began:  # left by a newer checkpoint that failed to load
                    model.put(name, None)
                continue
            shape, dtype = source.shape(full), source.dtype(full)
            if buffer is not None and (is_sharded(buffer) or _shape(buffer) == (dtype, shape)):
                continue
            made = torch.zeros(shape, dtype=dtype, device=model.device)
            if buffer is not None and buffer.dtype == dtype:  # in place: DDP may hold a reference
                buffer.set_(made.untyped_storage(), 0, made.shape, made.stride())
            else:
                model.put(name, made)


def _shape(buffer: torch.Tensor) -> _Shape:
    return buffer.dtype, tuple(buffer.shape)


def _encode_shape(name: str, began: _Shape) -> list[Any]:
    return [dtype_name(began[0], name), *began[1]]
