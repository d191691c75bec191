"""Reads any shard of any tensor from the checkpoint chunks that overlap it, and verifies their digests.

This allows resharding: state saved by 4 ranks loads on 2 or 3, and state saved by DDP loads into a sharded model,
provided that names and shapes match.

A *shard* is the part of a tensor that this rank wants, and a *chunk* is a part that some rank has stored. If 4 ranks
have saved 8 rows, rank 0 of 2 fills its rows 0 to 3 from the chunks with rows 0 to 1 and 2 to 3.
"""

import math
from collections.abc import Iterable
from contextlib import ExitStack
from functools import cached_property, partial
from pathlib import Path
from types import TracebackType
from typing import Final

import torch

from zrun.core.compat import Self
from zrun.core.errors import CheckpointError
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath
from zrun.core.storage.protocol import MAX_OPEN_FILES, OpenFile, OpenFolder
from zrun.formats.checkpoint.catalog import Piece
from zrun.formats.checkpoint.file_index import FileIndex
from zrun.formats.checkpoint.frozen_store import store_of
from zrun.formats.checkpoint.manifest import (
    Chunk,
    Manifest,
    ShardFile,
    TensorEntry,
    check_file_name,
    find_chunk,
    per_rank_name,
    split_rank,
)
from zrun.restart.models.byte_view import dtype_of
from zrun.state.tensors.chunk_overlap import Bounds, copy_overlap, find_overlap, part_of_shard
from zrun.state.tensors.frozen_sources import FrozenShard, ModelFiles, StoredShards, content_ids
from zrun.state.tensors.rank_values import shared_values, values_of_rank
from zrun.state.tensors.read_queue import ReadQueue, StoredRange, takes_raw_bytes
from zrun.state.tensors.staging import cores_per_rank
from zrun.watch.objects.shards import Shard

STORED_DTYPES: Final = "#stored-dtypes"
"""The key for the real dtypes of tensors that are cast while reading. Set in memory only, for imported checkpoints."""


class FrozenMissingError(CheckpointError):
    """A checkpoint omits frozen tensors, and they cannot be found elsewhere. The checkpoint itself is intact."""


class CheckpointReader:
    """Reads a checkpoint for one rank. Use it as a context manager. `values` includes this rank's overrides.

    Of a frozen weight, such as LoRA's base model, a checkpoint may have only the checksum. Its chunks are *omitted*.
    """

    def __init__(self, folder: StoragePath, manifest: Manifest, rank: int, world_size: int) -> None:
        self.folder = folder
        self.manifest = manifest
        self._rank = rank
        self.same_world = manifest.world_size == world_size
        """Whether the world size is unchanged. Only then is per-rank state restored."""

        self._reads = ReadQueue(cores_per_rank(world_size))
        self._files: dict[str, OpenFile] = {}
        self._indexes: dict[int, tuple[str, FileIndex]] = {}
        """By saving rank: the name of its file, and that file's index."""
        self._open = ExitStack()
        self._frozen_store = StoredShards(store_of(folder) if manifest.omitted else None, rank)
        self.missing_tensors: list[str] | None = None
        """A caller sets this to a list to tolerate omitted tensors that cannot be found.

        `read_into_shard` then leaves such a tensor as it is and adds its name here, instead of raising.
        """
        self.model_device = torch.device("cpu")
        """The device of the model that is being restored. The caller sets it, and only placement.py reads it."""
        self._open_folder: OpenFolder | None = None
        """The checkpoint's folder, which is open inside the `with` block."""
        self.values = values_of_rank(manifest, rank) if self.same_world else shared_values(manifest)
        """The state that is not tensors."""

    def __enter__(self) -> Self:
        """Protect the checkpoint from deletion while it is read. Raises OSError."""
        self._hold()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._reads.close()
        self._files.clear()
        self._open_folder = None
        self._open.close()

    def has_tensor(self, name: str) -> bool:
        return name in self.manifest.tensors

    def shape(self, name: str) -> tuple[int, ...]:
        return tuple(self._entry(name).shape)

    def dtype(self, name: str) -> torch.dtype:
        return dtype_of(self._entry(name).dtype, name)

    def read_whole_tensor(self, name: str) -> torch.Tensor:
        """The whole tensor on the CPU."""
        tensor = torch.empty(self.shape(name), dtype=self.dtype(name), device="cpu")
        self.read_into_shard(Shard.from_whole_tensor(name, tensor))
        # A missing tensor cannot be tolerated here, because the new one would stay uninitialized.
        if self.missing_tensors is not None and name in self.missing_tensors:
            raise self._missing_error(name)
        return tensor

    def read_into_shard(self, shard: Shard) -> None:
        """Write the saved values into `shard.local`. Raises CheckpointError or OSError; the shard is then undefined."""
        self.start_fill(shard)
        self.finish()

    def finish(self) -> None:
        """Complete every `start_fill`. Raises CheckpointError or OSError; all of those shards are then undefined."""
        self._reads.finish()

    def start_fill(self, shard: Shard) -> None:
        """Begin a `read_into_shard`. The shard is undefined until `finish`, so that several can be read at once."""
        name = self._stored_name_of_shard(shard)
        entry = self.manifest.tensors[name]
        if tuple(entry.shape) != shard.shape or dtype_of(entry.dtype, shard.name) != shard.local.dtype:
            raise CheckpointError(
                f"{shard.name} was saved as {entry.dtype}{entry.shape}, "
                f"here it is {shard.local.dtype}{list(shard.shape)}"
            )

        unfilled_count = shard.local.numel()
        if not unfilled_count:
            return
        for chunk in self._chunks(name, shard):
            if unfilled_count <= 0:
                break
            overlap = find_overlap(chunk, shard)
            if overlap is None:
                continue
            if chunk.is_omitted:
                self._copy_omitted(chunk, _as_frozen_shard(chunk, entry), shard, overlap)
            else:
                self._queue_read(chunk, shard, overlap)
            unfilled_count -= math.prod(end - begin for begin, end in overlap)
        if unfilled_count > 0:
            raise CheckpointError(f"{shard.name}: {unfilled_count} of {shard.local.numel()} elements are missing")

    def _queue_read(self, chunk: Chunk, shard: Shard, overlap: Bounds) -> None:
        """Start to read a stored chunk into the shard. The queue verifies its digest."""
        target = shard.local.detach()
        label = f"{chunk.file}: {shard.name}"
        source = StoredRange(self._file(chunk.file), chunk.start, chunk.end, chunk.digest, label)
        is_exactly_the_shard = chunk.offsets == list(shard.offsets) and chunk.shape == list(target.shape)
        stored_dtype = self.values.get(STORED_DTYPES, {}).get(shard.name)
        dtype = dtype_of(stored_dtype, shard.name) if stored_dtype else target.dtype
        if chunk.end - chunk.start != (needed := math.prod(chunk.shape) * dtype.itemsize):
            raise CheckpointError(f"{label}: {chunk.end - chunk.start} bytes stored where {needed} are needed")

        if is_exactly_the_shard and takes_raw_bytes(target) and dtype == target.dtype:
            # The bytes can go straight into the tensor.
            self._reads.read(source, target)
        else:
            # The bytes go to a buffer, from which `copy_overlap` takes the shard's part.
            self._reads.read_staged(source, target, partial(copy_overlap, chunk, dtype, shard, overlap))

    # Names. A tensor that differed between ranks has a shared copy, `weight`, and others such as `weight#rank-1`.

    def _entry(self, name: str) -> TensorEntry:
        return self.manifest.tensors[self._stored_name(name)]

    def _stored_name(self, name: str) -> str:
        """Return the name of this rank's own copy of a tensor if there is one to use, and else the shared name."""
        if self.same_world and self.has_tensor(own := per_rank_name(name, self._rank)):
            return own
        if not self.has_tensor(name):
            raise CheckpointError(f"{name} is not in the checkpoint")
        return name

    def _stored_name_of_shard(self, shard: Shard) -> str:
        """Like `_stored_name`. But a rank may have several shards of a tensor, and its own copy of only some."""
        name = self._stored_name(shard.name)
        has_both_names = name != shard.name and self.has_tensor(shard.name)
        # Fall back to the shared copy if the rank's own lacks this shard. An empty shard needs nothing from either.
        if has_both_names and shard.bytes and not self._has_part(name, shard):
            return shard.name
        return name

    def _has_part(self, name: str, shard: Shard) -> bool:
        """Whether the stored tensor overlaps the shard, or has another number of axes, which the caller reports."""
        has_same_axes = len(self.manifest.tensors[name].shape) == len(shard.shape)
        return not has_same_axes or any(find_overlap(chunk, shard) is not None for chunk in self._chunks(name, shard))

    # Finding chunks and their files. SnapshotReader overrides some of these methods, to read from memory.

    def _chunks(self, name: str, shard: Shard) -> list[Chunk]:
        """Return chunks of the stored tensor `name`, among them all that overlap the shard.

        The manifest either lists the chunks, or has a *catalog* of *pieces*. A piece says only which rank has stored
        which part of the tensor, and `_locate` turns it into a chunk by adding its byte range.
        """
        catalog = self.manifest.catalog
        listed = self.manifest.tensors[name].chunks
        if listed or catalog is None:
            return listed

        if name in catalog.shared:
            pieces = catalog.overlapping(name, shard.offsets, tuple(shard.local.shape))
        else:
            # This is a per-rank copy. `split_rank` turns "weight#rank-1" into ("weight", 1).
            pieces = catalog.own_copy_pieces(*split_rank(name))
        return [self._locate(name, piece) for piece in pieces]

    def _locate(self, name: str, piece: Piece) -> Chunk:
        """Look up the byte range of a piece in the index of its rank's file."""
        if piece.rank not in self._indexes:
            rank_file = self._files_by_rank.get(piece.rank)
            if rank_file is None:
                self._indexes[piece.rank] = "", {}  # `find_chunk` then raises
            else:
                self._indexes[piece.rank] = rank_file.path, rank_file.read_index(self._file(rank_file.path))
        file_name, index = self._indexes[piece.rank]
        return find_chunk(file_name, index, name, piece)

    @cached_property
    def _files_by_rank(self) -> dict[int, ShardFile]:
        return {rank_file.rank: rank_file for rank_file in self.manifest.files}

    def _hold(self) -> None:
        """Open the checkpoint's folder until the reader exits."""
        sizes = {rank_file.path: rank_file.bytes for rank_file in self.manifest.files}
        self._open_folder = self._open.enter_context(get_storage(self.folder).open_checkpoint(self.folder, sizes))

    def _file(self, name: str) -> OpenFile:
        """Return a file of the checkpoint, and keep it open. If too many are open, close all of them first."""
        if name not in self._files:
            if len(self._files) >= MAX_OPEN_FILES and self._open_folder is not None:
                # Queued reads still use the open files.
                self.finish()
                self._files.clear()
                self._open_folder.close_files()
            self._files[name] = self._opened(name)
        return self._files[name]

    def _opened(self, name: str) -> OpenFile:
        """Open a file, which is closed when the reader exits."""
        assert self._open_folder is not None, "outside its `with`"
        return self._open_folder.open(check_file_name(name))

    # Omitted chunks. Their content comes from the script's own tensor, zrun's store, or the base model's files.

    @cached_property
    def model_files(self) -> ModelFiles:
        """The base model's files, in which omitted tensors are looked for."""
        return ModelFiles(self.manifest.omitted.model_files if self.manifest.omitted else ())

    def is_available(self, name: str) -> bool:
        """Whether `read_whole_tensor` can be expected to find all of a tensor. Reads no more than a few elements."""
        entry = self._entry(name)
        shards = [_as_frozen_shard(chunk, entry) for chunk in entry.chunks if chunk.is_omitted]
        return all(self._frozen_store.locate(shard) is not None or self.model_files.may_have(shard) for shard in shards)

    def _copy_omitted(self, chunk: Chunk, frozen: FrozenShard, shard: Shard, overlap: Bounds) -> None:
        """Fill in an omitted chunk. Nothing is read if the script has already built the same content in the shard."""
        present = part_of_shard(shard, overlap)
        # The checksum is that of the whole chunk, so it can be compared only if the shard covers all of the chunk.
        if present.shape == frozen.local_shape and content_ids([present]) == [frozen.content_id]:
            return

        content = self._frozen_store.read(frozen)
        if content is None:
            content = self.model_files.read(frozen)
        if content is not None:
            copy_overlap(chunk, frozen.dtype, shard, overlap, content)
        elif self.missing_tensors is not None:
            self.missing_tensors.append(shard.name)
        else:
            raise self._missing_error(shard.name)

    def _missing_error(self, name: str) -> FrozenMissingError:
        return FrozenMissingError(
            f"{self.folder} has only the checksum of the frozen {name}, and no file has that content any more",
            describe_sources(self.folder, self.manifest),
        )


def describe_sources(folder: StoragePath, manifest: Manifest) -> str:
    """Say where the tensors that a checkpoint omits are looked for."""
    return describe_places(manifest.omitted.model_files if manifest.omitted else [], store_of(folder))


def describe_places(model_files: Iterable[str], store: Path | None = None) -> str:
    places = [*sorted({file.rpartition("/")[0] for file in model_files}), store]
    return f"zrun has looked in {' and '.join(str(place) for place in places if place is not None)}"


def _as_frozen_shard(chunk: Chunk, entry: TensorEntry) -> FrozenShard:
    """Describe an omitted chunk in the form by which its content is looked up."""
    dtype = dtype_of(entry.dtype, chunk.file)
    return FrozenShard(chunk.digest, dtype, tuple(entry.shape), tuple(chunk.offsets), tuple(chunk.shape))
