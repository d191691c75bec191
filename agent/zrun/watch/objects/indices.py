"""Describes the indices that a sampler yields for one batch."""

import json
from dataclasses import dataclass
from typing import Any, Final

import torch


@dataclass(frozen=True, slots=True)
class WrappedIndices:
    """The indices of a batch, which a later layer has wrapped on their way to a worker."""

    indices: Any


class KeyedIndices(list[list[tuple[int, int, int]]]):
    """The request of zrun's own Loader: for each micro-batch, the (epoch, index, seed) of its samples."""

    @property
    def indices(self) -> list[int]:
        return [index for micro_batch in self for _, index, _ in micro_batch]


def describe_indices(indices: Any) -> str | None:
    """Return what a sampler has yielded as a list in JSON, or None if it is not plain data in host memory."""
    try:
        text = _encode(indices)
    except (TypeError, ValueError):
        return None
    return text if text.startswith("[") else f"[{text}]"


class _Encoder(json.JSONEncoder):
    def default(self, o: Any) -> Any:
        if isinstance(o, WrappedIndices):
            return o.indices
        if type(o).__module__ == "numpy" or (isinstance(o, torch.Tensor) and o.is_cpu):
            return o.tolist()
        if isinstance(o, range):
            return list(o)
        if isinstance(o, slice):
            return f"{o.start}:{o.stop}"
        raise TypeError


_encode: Final = _Encoder(separators=(",", ":")).encode
