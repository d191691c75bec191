"""Stores the tensors of `run.state` among a save's JSON values, so that a preview has them without a read of tensors.

A tensor's *record* has its bytes, its kind of device and its origin. A rank may get another GPU after a restart, so the
index is stored as an offset from the rank's *usual* device: that of the model, or else the current one.
"""

import base64
from collections.abc import Mapping
from enum import Enum
from typing import Any, Final

import torch
from torch.utils.weak import WeakIdKeyDictionary

from zrun.core.errors import CheckpointError
from zrun.restart.models.byte_view import dtype_name, dtype_of, on_cpu, view_of
from zrun.state.tensors.values import decode, encode, reads_tensors
from zrun.watch.objects import devices
from zrun.watch.objects.digests import is_dense

MAX_BYTES: Final = 64 << 10
"""Of one tensor. Each snapshot encodes it, and rank 0 collects the values of all ranks for a manifest."""


class TensorOrigin(Enum):
    """When the script has put a tensor into `run.state`, if that was in code that runs again after a resume."""

    SETUP = "setup"
    PROLOGUE = "prologue"


origins: Final[Any] = WeakIdKeyDictionary()
"""The TensorOrigin of each tensor that has one."""
_records: Final[Any] = WeakIdKeyDictionary()
"""The record of each tensor that `decode_with_tensors` has returned."""


def check(value: Any, where: str) -> tuple[Any, dict[str, torch.Tensor]]:
    """Return `value` as JSON, and its tensors by name. Waits for no device. Raises CheckpointError like a save."""
    tensors: dict[str, torch.Tensor] = {}
    encoded = encode(value, where, tensors)
    if tensors and reads_tensors(encoded):
        raise CheckpointError(
            f"{where} has a NumPy array or a tensor subclass", hint="store a plain tensor, or the result of tolist()"
        )

    for name, tensor in tensors.items():
        if type(tensor) not in (torch.Tensor, torch.nn.Parameter) or not is_dense(tensor):
            raise CheckpointError(
                f"{name} is no plain, dense tensor", hint="convert it, as with item(), to_dense() or full_tensor()"
            )
        dtype_name(tensor.dtype, name)
        if tensor.nbytes > MAX_BYTES:
            raise CheckpointError(
                f"{name} is a tensor of {tensor.nbytes} bytes, and the limit is {MAX_BYTES}",
                hint="keep it in an object with state_dict() and load_state_dict(), and pass that to Session",
            )
    return encoded, tensors


def encode_with_tensors(value: Any, where: str, model_device: torch.device) -> tuple[Any, dict[str, Any]]:
    """Return `value` as JSON, and the records of its tensors by name. Raises CheckpointError."""
    encoded, tensors = check(value, where)
    devices.synchronize(devices.accelerators(tensors.values()))
    return encoded, {name: _record_of(tensor, model_device) for name, tensor in tensors.items()}


def _record_of(tensor: torch.Tensor, model_device: torch.device) -> dict[str, Any]:
    host = on_cpu(tensor)
    device = tensor.device
    origin = origins.get(tensor)
    return {
        "dtype": dtype_name(tensor.dtype, "a tensor"),
        "shape": list(tensor.shape),
        "bytes": base64.b64encode(view_of(host)).decode(),
        "device": device.type,
        "offset": device.index - _usual_index(device.type, model_device) if device.index is not None else 0,
        "requires_grad": tensor.requires_grad and tensor.is_leaf,
        "origin": origin.value if origin is not None else None,
    }


def decode_with_tensors(encoded: Any, records: Mapping[str, Any]) -> Any:
    """Invert `encode_with_tensors`. The tensors are on the host, until `to_saved_device` copies them."""

    def read(name: str) -> torch.Tensor:
        record = records[name]
        tensor = torch.empty(record["shape"], dtype=dtype_of(record["dtype"], name), device="cpu")
        if content := base64.b64decode(record["bytes"]):
            view_of(tensor)[:] = content
        _records[tensor] = record
        return tensor

    return decode(encoded, read)


def to_saved_device(tensor: torch.Tensor, model_device: torch.device) -> torch.Tensor:
    """Return a copy of a decoded tensor, as it was saved. Without its kind of device, it goes where the model is."""
    record = _records[tensor]
    kind = record["device"]
    backend = getattr(torch, kind, None)
    if kind == "cpu":
        device = torch.device(kind)
    elif backend is not None and backend.is_available():
        index = _usual_index(kind, model_device)
        has_offset_device = 0 <= index + record["offset"] < backend.device_count()
        device = torch.device(kind, index + record["offset"] if has_offset_device else index)
    else:
        device = tensor.device if model_device.type == "meta" else model_device

    copy = tensor.to(device, copy=True).requires_grad_(record["requires_grad"])
    if record["origin"] is not None:
        origins[copy] = TensorOrigin(record["origin"])
    return copy


def _usual_index(kind: str, model_device: torch.device) -> int:
    if model_device.type == kind:
        return model_device.index or 0
    backend = getattr(torch, kind, None)
    return int(backend.current_device()) if backend is not None and hasattr(backend, "current_device") else 0
