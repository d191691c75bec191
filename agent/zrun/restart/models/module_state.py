"""Module state that state_dict() omits: `training` and `requires_grad` flags, and non-persistent buffers."""

from collections.abc import Mapping

import torch

from zrun.restart.models.module import ModuleIndex
from zrun.watch.objects.digests import checksum, is_dense
from zrun.watch.objects.shards import is_sharded, local_of


def training_flags(model: ModuleIndex) -> dict[str, bool]:
    """Return each module's `training` flag, including those of wrappers such as DDP."""
    return {name: module.training for name, module in (model.wrappers | model.modules).items()}


def set_training_flags(model: ModuleIndex, flags: Mapping[str, bool]) -> None:
    for name, module in (model.wrappers | model.modules).items():
        if name in flags:
            module.training = flags[name]


class NonPersistentBuffers:
    """Tracks which non-persistent buffers differ from their initial value, and so must be saved.

    A restarted script creates the constant ones again, such as masks and rotary tables. Buffers are compared by their
    *signature*: dtype, shape and checksum. torch's version counters would miss a write through `.data`, and would take
    DDP's broadcasts for changes.
    """

    def __init__(self, model: ModuleIndex) -> None:
        self._unchanged: dict[str, list[object]] = {}
        """For each buffer that has never changed, the signatures that count as its initial value."""
        for name, buffer in _buffers(model).items():
            self._unchanged[name] = [_signature(buffer)]
            # The training library may be about to cast the buffer, say to bfloat16. A restart repeats that cast, so
            # its result counts as initial too.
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

        `are_placed` says that the saved buffers are on the right devices already. Otherwise each moves to the device of
        the buffer that it replaces, or of the model if there is none.
        """
        for name, value in saved.items():
            prefix, _, attribute = name.rpartition(".")
            module = model.modules.get(prefix)
            # Skip a buffer whose module is gone, or whose name the script now uses for another kind of attribute.
            if module is None or (name not in model.non_persistent and hasattr(module, attribute)):
                continue

            self._unchanged.pop(name, None)
            current = getattr(module, attribute, None)
            buffer = value
            if value is not None and not are_placed:
                buffer = value.to(model.device if current is None else current.device)
            # Copy in place if possible, so that other references to the buffer see the saved values too.
            if buffer is not None and current is not None and _can_fill(current, buffer):
                current.detach().copy_(buffer)
            else:
                module.register_buffer(attribute, buffer, persistent=False)


def _can_fill(current: torch.Tensor, value: torch.Tensor) -> bool:
    """Return whether `value` can be copied into `current`. An expanded tensor, with a stride of 0, cannot take it."""
    has_same_form = (current.shape, current.dtype, current.device) == (value.shape, value.dtype, value.device)
    return has_same_form and 0 not in current.stride() and not current.is_inference()


def _buffers(model: ModuleIndex) -> dict[str, torch.Tensor | None]:
    """Return the non-persistent buffers by name, except those that a checkpoint cannot hold, such as sparse ones.

    A resume leaves those as the script has created them. The audit, which looks for unsaved state, watches them.
    """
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
