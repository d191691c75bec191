"""Module state that state_dict() omits: `training` and `requires_grad` flags, and non-persistent buffers."""

from collections.abc import Mapping

import torch

from zrun.restart.models.module import ModuleIndex
from zrun.watch.objects.digests import checksum, is_dense
from zrun.watch.objects.shards import is_sharded, local_of


def training_flags(model: ModuleIndex) -> dict[str, bool]:
    return {name: module.training for name, module in (model.wrappers | model.modules).items()}


def set_training_flags(model: ModuleIndex, flags: Mapping[str, bool]) -> None:
    for name, module in (model.wrappers | model.modules).items():
        if name in flags:
            module.training = flags[name]


class NonPersistentBuffers:
    """Tracks which non-persistent buffers differ from their initial value.

    Constant ones (masks, rotary tables) are left to the script. Contents are compared because version counters miss
    writes through `.data` and count DDP's broadcasts.
    """

    def __init__(self, model: ModuleIndex) -> None:
        self._unchanged: dict[str, list[object]] = {}
        """The signatures that count as initial. An engine's cast is no change, because a restart repeats it."""
        for name, buffer in _buffers(model).items():
            self._unchanged[name] = [_signature(buffer)]
            if buffer is not None and id(buffer) in model.pending_dtypes:
                self._unchanged[name].append(_signature(buffer.to(model.pending_dtypes[id(buffer)])))

    def changed(self, model: ModuleIndex) -> dict[str, torch.Tensor | None]:
        """The buffers that have changed at any call so far. Synchronizes with the device."""
        buffers = _buffers(model)
        self._unchanged = {
            name: initial for name, initial in self._unchanged.items() if _signature(buffers.get(name)) in initial
        }
        return {name: buffer for name, buffer in buffers.items() if name not in self._unchanged}

    def load(self, model: ModuleIndex, saved: Mapping[str, torch.Tensor | None], *, are_placed: bool = False) -> None:
        """Restore the buffers that `changed` has returned.

        Unless the saved buffers `are_placed`, each goes to the device of the present one, or of the model.
        """
        for name, value in saved.items():
            prefix, _, attribute = name.rpartition(".")
            module = model.modules.get(prefix)
            if module is None or (name not in model.non_persistent and hasattr(module, attribute)):
                continue
            self._unchanged.pop(name, None)
            current = getattr(module, attribute, None)
            buffer = value
            if value is not None and not are_placed:
                buffer = value.to(model.device if current is None else current.device)
            if buffer is not None and current is not None and _can_fill(current, buffer):
                current.detach().copy_(buffer)
            else:
                module.register_buffer(attribute, buffer, persistent=False)


def _can_fill(current: torch.Tensor, value: torch.Tensor) -> bool:
    """Return whether `value` can be copied into `current`. An expanded tensor, with a stride of 0, cannot take it."""
    has_same_form = (current.shape, current.dtype, current.device) == (value.shape, value.dtype, value.device)
    return has_same_form and 0 not in current.stride() and not current.is_inference()


def _buffers(model: ModuleIndex) -> dict[str, torch.Tensor | None]:
    """Return the buffers that a checkpoint can hold; the audit watches the others."""
    buffers_by_name = {name: buffers.get(attribute) for name, (buffers, attribute) in model.non_persistent.items()}
    return {name: buffer for name, buffer in buffers_by_name.items() if is_tracked(buffer)}


def is_tracked(buffer: torch.Tensor | None) -> bool:
    return buffer is None or (is_dense(local_of(buffer)) and buffer.dtype != torch.complex128)


def _signature(buffer: torch.Tensor | None) -> object:
    if buffer is None:
        return None
    if is_sharded(buffer):
        return object()  # always saved: a checkpoint needs the shards of all ranks or of none
    return buffer.dtype, buffer.shape, checksum(buffer)
