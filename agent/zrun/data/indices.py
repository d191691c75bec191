"""Describes the indices that a sampler yields for one batch."""

import json
from typing import Any, Final

import torch

from zrun.data.seeding import SeededRequest


def describe_indices(indices: Any) -> str | None:
    """Return what a sampler has yielded as a list in JSON, or None if it is not plain data in host memory."""
    try:
        text = _encode(indices)
    except (TypeError, ValueError):
        return None
    return text if text.startswith("[") else f"[{text}]"


def _plain(value: Any) -> Any:
    if isinstance(value, SeededRequest):
        return value.indices
    if type(value).__module__ == "numpy" or (isinstance(value, torch.Tensor) and value.is_cpu):
        return value.tolist()
    if isinstance(value, range):
        return list(value)
    if isinstance(value, slice):
        return f"{value.start}:{value.stop}"
    raise TypeError


_encode: Final = json.JSONEncoder(separators=(",", ":"), default=_plain).encode
