"""Writes safetensors files and validates their headers, using only torch and the standard library.

A file has an 8-byte header length, a JSON header, and the tensor data without gaps. Writing computes one digest for the
header and one for each tensor.
"""

import math
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import torch

from zrun.core.errors import CheckpointError
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath
from zrun.formats.checkpoint import digest as digests
from zrun.formats.checkpoint.file_index import INDEX
from zrun.formats.checkpoint.safetensors import HEADER_LIMIT, Entry, Header, encode_header, parse_header, sort_entries
from zrun.restart.drill.kill_points import reached
from zrun.restart.models.byte_view import dense, dtype_name, dtype_of, on_cpu, view_of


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


def write(
    path: StoragePath,
    tensors: Mapping[str, torch.Tensor],
    metadata: Mapping[str, str] | None = None,
    known: Mapping[str, str] | None = None,
    index: Callable[[Mapping[str, Span]], bytes] | None = None,
) -> WriteResult:
    """Write a new file durably and return its layout and digests.

    Tensors that are not contiguous or not on the CPU are copied, one at a time. `known` has the digests that need not
    be computed again. `index` turns the tensors' spans into JSON, a table of contents that is stored as a last tensor.

    Raises OSError, including FileExistsError if a local file exists.
    """
    entries = sort_entries(_entry(name, tensor) for name, tensor in tensors.items())
    sizes = {entry.name: dense(tensors[entry.name]).nbytes for entry in entries}
    index_bytes = 0
    if index is not None:
        # The header states the index's size, before positions and digests are known. So the index is measured with
        # the longest possible ones, and later padded to that size.
        largest_offset = 2 * HEADER_LIMIT + sum(sizes.values())
        index_bytes = len(index(dict.fromkeys(sizes, Span(largest_offset, largest_offset, "0" * digests.LONGEST))))
        entries.append(Entry(INDEX, "U8", [index_bytes], index_bytes))
    header = encode_header(entries, metadata or {})

    known_digests = known or {}
    pending_digests: dict[str, Future[str]] = {}
    pool = ThreadPoolExecutor(1, "zrun-digest")  # hashing releases the GIL, so it overlaps with writing
    with get_storage(path).new_file(path, len(header) + sum(sizes.values()) + index_bytes) as file:
        try:
            file.write(memoryview(header))
            bytes_to_middle = sum(sizes.values()) // 2
            for name, size in sizes.items():
                tensor = on_cpu(tensors[name])
                if name not in known_digests:
                    pending_digests[name] = pool.submit(digest_of, tensor)
                file.write(view_of(tensor))
                # Another address means that `on_cpu` has made a copy. Await its digest, so that copies do not pile up.
                if name in pending_digests and tensor.data_ptr() != tensors[name].data_ptr():
                    pending_digests[name].result()
                # A point for injected faults, at the tensor that crosses the middle of the file.
                if 0 <= bytes_to_middle < size:
                    reached("write")
                bytes_to_middle -= size

            spans: dict[str, Span] = {}
            offset = len(header)
            for name, size in sizes.items():
                spans[name] = Span(
                    offset,
                    offset + size,
                    known_digests[name] if name in known_digests else pending_digests[name].result(),
                )
                offset += size
            if index is not None:
                text = memoryview(index(spans).ljust(index_bytes))
                file.write(text)
                spans[INDEX] = Span(offset, offset + index_bytes, digests.digest(text))

            reached("fsync")
            file.finish()
        finally:
            pool.shutdown(cancel_futures=True)  # skip the remaining digests after a failed write
    return WriteResult(offset + index_bytes, digests.digest(memoryview(header)), spans)


def digest_of(tensor: torch.Tensor) -> str:
    """Return the digest of a contiguous CPU tensor."""
    return digests.digest(view_of(tensor))


def _entry(name: str, tensor: torch.Tensor) -> Entry:
    return Entry(name, dtype_name(tensor.dtype, name), list(tensor.shape), tensor.numel() * tensor.element_size())


def read_header(path: Path) -> Header:
    """Return the header. Raises CheckpointError unless it is valid, and its tensors fill the file without gaps."""
    header = parse_header(path)
    offset = header.data.start
    for name, entry in sorted(header.tensors.items(), key=lambda pair: (pair[1].start, pair[1].end)):
        size = entry.end - entry.start
        if entry.start != offset or size != dtype_of(entry.dtype, name).itemsize * math.prod(entry.shape):
            raise CheckpointError(f"{path.name}: {name} has a wrong offset or size")
        offset = entry.end
    if offset != header.data.stop:
        raise CheckpointError(f"{path.name}: {header.data.stop} bytes but its header declares {offset}")
    return header
