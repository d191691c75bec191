"""Reads and writes safetensors files using only torch and the standard library.

A file has an 8-byte header length, a JSON header, and the tensor data without gaps. Writing computes one digest for the
header and one for each tensor.
"""

import json
import os
import struct
from collections.abc import Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import torch

from zrun.core.checkpoint import digest as digests
from zrun.core.checkpoint.safetensors import HEADER_LIMIT, Entry, encode_header, sort_entries
from zrun.core.errors import CheckpointError
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath
from zrun.state.disk.kill_points import reached
from zrun.state.tensors.byte_view import dense, dtype_name, dtype_of, on_cpu, view_of


@dataclass(frozen=True, slots=True)
class Span:
    """A tensor's byte range [start, end) in the file, and its digest."""

    start: int
    end: int
    digest: str


@dataclass(frozen=True, slots=True)
class WriteResult:
    """The result of `write`. `digest` covers the header."""

    bytes: int
    digest: str
    spans: dict[str, Span]


@dataclass(frozen=True, slots=True)
class HeaderEntry:
    """One header entry: the safetensors dtype, the shape, and the byte range [start, end) in the file."""

    dtype: str
    shape: list[int]
    start: int
    end: int


def write(
    path: StoragePath,
    tensors: Mapping[str, torch.Tensor],
    metadata: Mapping[str, str] | None = None,
    known: Mapping[str, str] | None = None,
) -> WriteResult:
    """Write a new file durably and return its layout and digests.

    Tensors that are not contiguous or not on the CPU are copied, one at a time. `known` has the digests that need not
    be computed again. Raises OSError, including FileExistsError if a local file exists.
    """
    entries = sort_entries(_entry(name, tensor) for name, tensor in tensors.items())
    head = encode_header(entries, metadata or {})
    sizes = {entry.name: dense(tensors[entry.name]).nbytes for entry in entries}
    taken = dict(known or {})
    pending: dict[str, Future[str]] = {}
    beside = ThreadPoolExecutor(1, "zrun-digest")  # hashing releases the GIL, so it overlaps with writing
    with get_storage(path).new_file(path, len(head) + sum(sizes.values())) as file:
        try:
            file.write(memoryview(head))
            half = sum(sizes.values()) // 2
            for name, size in sizes.items():
                tensor = on_cpu(tensors[name])
                if name not in taken:
                    pending[name] = beside.submit(digest_of, tensor)
                file.write(view_of(tensor))
                if name in pending and tensor.data_ptr() != tensors[name].data_ptr():
                    pending[name].result()  # so that temporary copies do not pile up
                if 0 <= half < size:
                    reached("write")
                half -= size
            reached("fsync")
            file.finish()
            taken |= {name: later.result() for name, later in pending.items()}
        finally:
            beside.shutdown(cancel_futures=True)  # skip the remaining digests after a failed write
    spans: dict[str, Span] = {}
    at = len(head)
    for name, size in sizes.items():
        spans[name] = Span(at, at + size, taken[name])
        at += size
    return WriteResult(at, digests.digest(memoryview(head)), spans)


def digest_of(tensor: torch.Tensor) -> str:
    """Return the digest of a contiguous CPU tensor."""
    return digests.digest(view_of(tensor))


def _entry(name: str, tensor: torch.Tensor) -> Entry:
    return Entry(name, dtype_name(tensor.dtype, name), list(tensor.shape), tensor.numel() * tensor.element_size())


def read_header(path: Path) -> tuple[dict[str, HeaderEntry], dict[str, str]]:
    """Return a file's (tensors, metadata). Raises CheckpointError if it is truncated or malformed."""
    try:
        with path.open("rb") as file:
            size = os.fstat(file.fileno()).st_size
            (length,) = struct.unpack("<Q", file.read(8))
            if length > min(HEADER_LIMIT, size - 8):
                raise CheckpointError(f"{path.name}: header of {length} bytes in a file of {size}")
            value = json.loads(file.read(length))
        metadata = value.pop("__metadata__", {})
        begin = 8 + length
        stored = {
            name: HeaderEntry(str(t["dtype"]), [int(n) for n in t["shape"]], begin + int(a), begin + int(b))
            for name, t in value.items()
            for a, b in [t["data_offsets"]]
        }
    except (ValueError, KeyError, TypeError, AttributeError, struct.error) as error:
        raise CheckpointError(f"{path.name}: not a safetensors file: {type(error).__name__}: {error}") from error
    _check_layout(path, stored, begin, size)
    return stored, {str(k): str(v) for k, v in metadata.items()}


def _check_layout(path: Path, stored: Mapping[str, HeaderEntry], begin: int, size: int) -> None:
    at = begin
    for name, entry in sorted(stored.items(), key=lambda item: (item[1].start, item[1].end)):
        needed = dtype_of(entry.dtype, name).itemsize
        for n in entry.shape:
            needed *= n
        if entry.start != at or entry.end - entry.start != needed:
            raise CheckpointError(f"{path.name}: {name} has a wrong offset or size")
        at = entry.end
    if at != size:
        raise CheckpointError(f"{path.name}: {size} bytes but its header declares {at}")


def read(path: Path) -> dict[str, torch.Tensor]:
    """Read all tensors of a file into new CPU tensors. Digests are stored in the manifest and are not checked."""
    stored, _ = read_header(path)
    found: dict[str, torch.Tensor] = {}
    with path.open("rb") as file:
        for name, entry in stored.items():
            tensor = torch.empty(entry.shape, dtype=dtype_of(entry.dtype, name), device="cpu")
            view = view_of(tensor)
            at = 0
            while at < len(view):
                got = os.preadv(file.fileno(), [view[at:]], entry.start + at)
                if got == 0:
                    raise CheckpointError(f"{path.name}: {name} is truncated")
                at += got
            found[name] = tensor
    return found
