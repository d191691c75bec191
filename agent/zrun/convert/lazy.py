"""Placeholders for tensors that are read on demand, so that a conversion need not fit in memory."""

from collections.abc import Callable, Mapping, Sequence
from copy import copy
from typing import Any, Final

import torch

FILE_BYTES: Final = 4 * 10**9
"""Output is split into files of about this size, of which one is in memory at a time."""
_READ: Final = "zrun_read"
"""The attribute in which a placeholder keeps its `read` function."""


def defer(shape: Sequence[int], dtype: torch.dtype, read: Callable[[], torch.Tensor]) -> torch.Tensor:
    """Return a tensor without data, which `materialize` replaces by `read()`."""
    placeholder = torch.empty(tuple(shape), dtype=dtype, device="meta")
    setattr(placeholder, _READ, read)
    return placeholder


def has_data(tensor: torch.Tensor) -> bool:
    return not tensor.is_meta or hasattr(tensor, _READ)


def materialize(value: Any, seen: dict[int, torch.Tensor] | None = None) -> Any:
    """Return a copy of a nested value with its placeholders read. Tied tensors stay tied."""
    seen = {} if seen is None else seen
    if isinstance(value, torch.Tensor) and hasattr(value, _READ):
        if id(value) not in seen:
            seen[id(value)] = getattr(value, _READ)()
        return seen[id(value)]
    if isinstance(value, dict):
        filled = copy(value)
        for key, item in value.items():
            filled[key] = materialize(item, seen)
        return filled
    if type(value) in (list, tuple):
        return type(value)(materialize(item, seen) for item in value)
    return value


def equal(first: Any, second: Any) -> bool:
    """Whether both are tensors with the same content."""
    are_tensors = isinstance(first, torch.Tensor) and isinstance(second, torch.Tensor)
    return are_tensors and (first is second or torch.equal(materialize(first), materialize(second)))


def split_into_files(tensors: Mapping[str, torch.Tensor]) -> list[dict[str, torch.Tensor]]:
    files: list[dict[str, torch.Tensor]] = []
    size = 0
    for name, tensor in tensors.items():
        if not files or size + tensor.nbytes > FILE_BYTES:
            files.append({})
            size = 0
        files[-1][name] = tensor
        size += tensor.nbytes
    return files
