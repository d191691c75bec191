"""Builds and parses the header of a safetensors file: an 8-byte length, then JSON with each tensor's location."""

import json
import os
import struct
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from zrun.core.errors import CheckpointError

ITEM_BYTES: Final = {
    "F64": 8,
    "I64": 8,
    "U64": 8,
    "C64": 8,
    "F32": 4,
    "I32": 4,
    "U32": 4,
    "F16": 2,
    "BF16": 2,
    "I16": 2,
    "U16": 2,
}
"""Bytes per element. Every other dtype that zrun writes has one byte."""
HEADER_LIMIT: Final = 100_000_000
"""The longest header that the safetensors library accepts."""
_ALIGN: Final = 64


@dataclass(frozen=True, slots=True)
class Entry:
    """A tensor that is to be written. `dtype` is the format's name for its type, such as BF16."""

    name: str
    dtype: str
    shape: list[int]
    bytes: int


@dataclass(frozen=True, slots=True)
class HeaderEntry:
    """One tensor as a header describes it, with its byte range [start, end) in the file."""

    dtype: str
    shape: list[int]
    start: int
    end: int


@dataclass(frozen=True, slots=True)
class Header:
    """A parsed header. `data` is the range of the file's bytes that follow it."""

    tensors: dict[str, HeaderEntry]
    metadata: dict[str, str]
    data: range

    @property
    def complete(self) -> bool:
        """Whether the file ends where its last tensor does."""
        return max((entry.end for entry in self.tensors.values()), default=self.data.start) == self.data.stop


def parse_header(path: Path) -> Header:
    """Read a file's header, without comparing it to the data. Raises CheckpointError or OSError."""
    try:
        with path.open("rb") as file:
            size = os.fstat(file.fileno()).st_size
            (header_bytes,) = struct.unpack("<Q", file.read(8))
            if header_bytes > min(HEADER_LIMIT, size - 8):
                raise CheckpointError(f"{path.name}: header of {header_bytes} bytes in a file of {size}")
            header = json.loads(file.read(header_bytes))

        metadata = header.pop("__metadata__", None) or {}
        data_start = 8 + header_bytes
        tensors = {}
        # An entry is like {"dtype": "F32", "shape": [2], "data_offsets": [0, 8]}. Offsets count from `data_start`.
        for name, entry in header.items():
            start, end = entry["data_offsets"]
            dtype = str(entry["dtype"])
            shape = [int(extent) for extent in entry["shape"]]
            tensors[name] = HeaderEntry(dtype, shape, data_start + int(start), data_start + int(end))
        return Header(tensors, {str(key): str(value) for key, value in metadata.items()}, range(data_start, size))
    except (ValueError, KeyError, TypeError, AttributeError, struct.error) as error:
        raise CheckpointError(f"{path.name}: not a safetensors file: {type(error).__name__}: {error}") from error


def sort_entries(entries: Iterable[Entry]) -> list[Entry]:
    """Sort by descending element size, then by name, so that every tensor is aligned."""
    return sorted(entries, key=lambda entry: (-ITEM_BYTES.get(entry.dtype, 1), entry.name))


def encode_header(ordered: Iterable[Entry], metadata: Mapping[str, str]) -> bytes:
    """Return the deterministic header for these tensors, whose data must follow without gaps."""
    header: dict[str, Any] = {"__metadata__": dict(metadata)} if metadata else {}
    offset = 0
    for entry in ordered:
        header[entry.name] = {
            "dtype": entry.dtype,
            "shape": entry.shape,
            "data_offsets": [offset, offset + entry.bytes],
        }
        offset += entry.bytes

    text = json.dumps(header, separators=(",", ":"), ensure_ascii=False).encode()
    # Pad the header, so that the data starts at an aligned offset.
    text += b" " * (-(8 + len(text)) % _ALIGN)
    if len(text) > HEADER_LIMIT:
        raise CheckpointError(f"{len(header)} tensors need a header of {len(text)} bytes; the format allows 100 MB")
    return struct.pack("<Q", len(text)) + text
