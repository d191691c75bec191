"""Finds the content of a frozen shard that a checkpoint omits: in the base model's files, or in zrun's store.

Frozen weights, such as the base model under LoRA, need not be in every checkpoint. Those that the model's own files
lack are written once to the *store*, a folder of safetensors files beside the checkpoints.

A shard is identified by its content alone, so names may differ between the script and the files. Its *content id* is
`frozen:HEAD:WHOLE`, the checksums of its first few elements and of all of them. HEAD selects candidates with a tiny
read, and nothing is returned unless WHOLE agrees too. A file that cannot be read counts as lacking the shard.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from io import BufferedReader
from pathlib import Path
from typing import Final, NamedTuple

import torch

from zrun.core.errors import CheckpointError
from zrun.formats.checkpoint.manifest import OMITTED
from zrun.formats.checkpoint.safetensors import HeaderEntry, parse_header
from zrun.restart.models.byte_view import DTYPES, view_of
from zrun.restart.models.checksums import checksums

_HEAD_ELEMENTS: Final = 32


class FrozenShard(NamedTuple):
    """A shard without its data. `shape` is that of the whole tensor, and `local_shape` that of the shard."""

    content_id: str
    dtype: torch.dtype
    shape: tuple[int, ...]
    offsets: tuple[int, ...]
    local_shape: tuple[int, ...]

    @property
    def bytes(self) -> int:
        return math.prod(self.local_shape) * self.dtype.itemsize


def content_ids(tensors: Sequence[torch.Tensor]) -> list[str]:
    """Identify tensors that are not empty and have at least one dimension. Waits for the current stream."""
    # A head is the start of the first innermost row: `tensor[0, 0, :32]` for three dimensions.
    heads = [tensor[(0,) * (tensor.dim() - 1)][:_HEAD_ELEMENTS] for tensor in tensors]
    return [f"{OMITTED}{head}:{whole}" for head, whole in zip(checksums(heads), checksums(tensors), strict=True)]


class _Candidate(NamedTuple):
    """A tensor in a file that may contain the shard, if it is cast first to the dtype `via` and then to the shard's.

    `via` is normally the file's own dtype. But QLoRA loads a model in half precision, and then casts some layers to
    float32. Their values match only after the same rounding.
    """

    path: Path
    entry: HeaderEntry
    via: torch.dtype


class ModelFiles:
    """The safetensors files of base models. A shard may be a part of a tensor there, and in another dtype."""

    def __init__(self, paths: Iterable[str]) -> None:
        self.paths = list(paths)
        self._by_head: dict[tuple[object, ...], dict[str, list[_Candidate]]] = {}
        """A cache of candidates: by a shard's (dtype, shape, offsets, local_shape), and then by the checksum HEAD."""

    def may_have(self, shard: FrozenShard) -> bool:
        """Whether a tensor in the files begins like the shard."""
        return bool(self._candidates(shard))

    def read(self, shard: FrozenShard) -> torch.Tensor | None:
        """Return the shard's content on the CPU, or None if the files lack it."""
        for path, entry, via in self._candidates(shard):
            with suppress(OSError), path.open("rb") as file:
                # Read the shard's rows whole, since they are consecutive in the file, and then cut the other axes.
                row_elements = math.prod(shard.shape[1:])
                first_row = shard.offsets[0]
                row_count = shard.local_shape[0]
                part = _read(file, entry, first_row * row_elements, row_count * row_elements)
                part = part.view(-1, *shard.shape[1:])
                for axis in range(1, len(shard.shape)):
                    part = part.narrow(axis, shard.offsets[axis], shard.local_shape[axis])
                content = part.to(via).to(shard.dtype).contiguous()
                if content_ids([content]) == [shard.content_id]:
                    return content
        return None

    @cached_property
    def _entries(self) -> dict[Path, list[HeaderEntry]]:
        return {Path(path): list(_read_entries(Path(path)).values()) for path in self.paths}

    def _candidates(self, shard: FrozenShard) -> list[_Candidate]:
        """Return the tensors that have the shard's HEAD. Many layers are sharded alike, and share one search."""
        shard_layout = (shard.dtype, shard.shape, shard.offsets, shard.local_shape)
        if shard_layout not in self._by_head:
            by_head: dict[str, list[_Candidate]] = {}
            for head, candidate in self._read_heads(shard):
                by_head.setdefault(head, []).append(candidate)
            self._by_head[shard_layout] = by_head
        head = shard.content_id.removeprefix(OMITTED).partition(":")[0]
        return self._by_head[shard_layout].get(head, [])

    def _read_heads(self, shard: FrozenShard) -> Iterator[tuple[str, _Candidate]]:
        """For each tensor in the files that has the right shape, yield the HEAD that this shard of it would have."""
        # In a tensor of shape (8, 100), a shard at the offsets (4, 50) begins at element 4 * 100 + 50.
        first_element = sum(offset * math.prod(shard.shape[axis + 1 :]) for axis, offset in enumerate(shard.offsets))
        intermediate_dtypes = [torch.bfloat16, torch.float16] if shard.dtype == torch.float32 else []
        for path, entries in self._entries.items():
            alike = [entry for entry in entries if tuple(entry.shape) == shard.shape and _is_castable(entry, shard)]
            if not alike:
                continue
            with suppress(OSError), path.open("rb") as file:
                for entry in alike:
                    head = _read(file, entry, first_element, min(_HEAD_ELEMENTS, shard.local_shape[-1]))
                    for via in dict.fromkeys([head.dtype, *intermediate_dtypes]):
                        yield checksums([head.to(via).to(shard.dtype)])[0], _Candidate(path, entry, via)


class StoredShards:
    """The files of a store, whose keys are content ids. They are opened as needed, those of `rank` first."""

    def __init__(self, folder: Path | None, rank: int) -> None:
        self._folder = folder
        self._rank = rank
        self._known: dict[str, list[tuple[Path, HeaderEntry]]] = {}
        """By content id: where the files that have been opened so far have that shard."""

    def locate(self, shard: FrozenShard) -> Path | None:
        """Return a file that lists the shard, without reading its data."""
        return next((path for path, _ in self._places(shard)), None)

    def read(self, shard: FrozenShard) -> torch.Tensor | None:
        """Return the shard's content on the CPU, or None if it is missing or corrupt."""
        for path, entry in self._places(shard):
            with suppress(OSError), path.open("rb") as file:
                content = _read(file, entry, 0, shard.bytes).view(shard.dtype).view(shard.local_shape)
                if content_ids([content]) == [shard.content_id]:
                    return content
        return None

    @cached_property
    def _unopened(self) -> list[Path]:
        paths: list[Path] = []
        if self._folder is not None:
            with suppress(OSError):
                paths = sorted(self._folder.glob("*.safetensors"))
        # The list is taken from its end, so this rank's files sort last.
        return sorted(paths, key=lambda path: path.name.startswith(file_prefix(self._rank)))

    def _places(self, shard: FrozenShard) -> Iterator[tuple[Path, HeaderEntry]]:
        """Yield each file that has the shard. Further files are opened only while the caller asks for more."""
        yield from self._known.get(shard.content_id, ())
        while self._unopened:
            path = self._unopened.pop()
            # The store keeps every shard as raw bytes.
            entries = {key: entry for key, entry in _read_entries(path).items() if entry.dtype == "U8"}
            for key, entry in entries.items():
                self._known.setdefault(key, []).append((path, entry))
            if shard.content_id in entries:
                yield path, entries[shard.content_id]


def stamp_files(paths: Iterable[str]) -> dict[str, list[int]]:
    """Return the size and the modification time of those files that exist."""
    stamps = {}
    for path in paths:
        with suppress(OSError):
            status = Path(path).stat()
            stamps[path] = [status.st_size, status.st_mtime_ns]
    return stamps


def file_prefix(rank: int) -> str:
    """Return how the names of a rank's files in the store begin."""
    return f"rank-{rank}."


def _read_entries(path: Path) -> dict[str, HeaderEntry]:
    try:
        header = parse_header(path)
    except (OSError, CheckpointError):
        return {}
    return header.tensors if header.complete else {}


def _is_castable(entry: HeaderEntry, shard: FrozenShard) -> bool:
    stored = DTYPES.get(entry.dtype)
    return stored is not None and (
        stored == shard.dtype or (stored.is_floating_point and shard.dtype.is_floating_point)
    )


def _read(file: BufferedReader, entry: HeaderEntry, first: int, count: int) -> torch.Tensor:
    """Read consecutive elements. With mmap, a file that is truncated meanwhile would kill the rank with SIGBUS."""
    data = torch.empty(count, dtype=DTYPES[entry.dtype], device="cpu")
    file.seek(entry.start + first * data.element_size())
    if file.readinto(view_of(data)) != data.nbytes:
        raise OSError(f"{file.name} ends early")
    return data
