"""Lays a snapshot out as a checkpoint with one file for each rank, and writes those files.

persist.py uses this in place of the ranks. A *slot* is a rank's snapshot file in memory, and the *catalog* says
which rank stores which piece of each tensor. A slot's bytes are verified and copied. Its digests stay, except that a
device digest is replaced by the usual kind.

Frozen tensors are omitted as in the job's other checkpoints (omission.py). Of an omitted shard, a file has only the
checksum, its *content id*. A written file is a safetensors file whose last tensor is an index:

    header | the shards' bytes | index: (start, end, offsets, shape, digest) of each shard
"""

import hashlib
import math
import platform
import threading
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import torch

from zrun.core.errors import DamagedError
from zrun.core.ipc.snapshots import SlotHeader
from zrun.core.release import RELEASE
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath
from zrun.core.storage.protocol import NewFile, OpenFile, read_blocks
from zrun.formats.checkpoint import digest as digests
from zrun.formats.checkpoint import frozen_store
from zrun.formats.checkpoint.catalog import Catalog, Piece
from zrun.formats.checkpoint.drafts import Layout, Receipt
from zrun.formats.checkpoint.file_index import INDEX, encode_index
from zrun.formats.checkpoint.manifest import (
    OMITTED,
    Manifest,
    Omitted,
    ShardFile,
    per_rank_name,
)
from zrun.formats.checkpoint.safetensors import Entry, encode_header, sort_entries
from zrun.restart.models.byte_view import dtype_of, view_of
from zrun.restart.models.checksums import checksums
from zrun.state.disk.write_errors import make_disk_full_error
from zrun.state.snapshot.contents import SnapshotKey, StoredShard
from zrun.state.snapshot.gather import GatheredSnapshot
from zrun.state.snapshot.omission import Omission
from zrun.state.snapshot.open_files import SnapshotFiles
from zrun.state.tensors import device_digests
from zrun.state.tensors.read_queue import fill_from

_Stored = list[tuple[str, StoredShard]]
"""The shards of one file, each with the name that it has in the manifest.

An omitted one has its content id as its digest.
"""


class RankFiles:
    """The files of the checkpoint that one snapshot becomes.

    The layout follows from the slots' headers alone, so every node computes the same one. What a file omits is decided
    only when it is written, by the node that reads its bytes anyway.
    """

    def __init__(self, snapshot: GatheredSnapshot, directory: StoragePath, name: str) -> None:
        self._snapshot = snapshot
        self._directory = directory
        self._by_rank = _stored_shards(snapshot)

        headers = [snapshot.part(rank).header for rank in range(snapshot.manifest.world_size)]
        layout_id = _identify(snapshot.key, self._by_rank)
        self.layout = Layout(layout_id, _manifest(snapshot, headers, name), sorted(self._by_rank))

        # A header's "frozen" note says where the rank's frozen tensors can be found, such as in the base model's files.
        notes = [note for header in headers if (note := header.get("frozen"))]
        self._omission = Omission(notes, frozen_store.store_in(directory))
        self._omission_lock = threading.Lock()

    @property
    def bytes(self) -> int:
        """The size of all files' tensors, if none is omitted that the snapshot has."""
        return sum(shard.end - shard.start for stored in self._by_rank.values() for _, shard in stored)

    def write(self, rank: int, path: StoragePath) -> Receipt:
        """Write one rank's file. Thread-safe. Raises OSError, DiskFullError or DamagedError."""
        with self._omission_lock:
            stored = _mark_omitted(self._snapshot, self._by_rank[rank], self._omission)

        needed = sum(shard.end - shard.start for _, shard in stored if not _is_omitted(shard))
        free = get_storage(path).free_bytes(self._directory)
        # A negative value means that the free space is unknown.
        if 0 <= free < needed:
            raise make_disk_full_error(self._directory, needed, free)

        file = _write_file(self._snapshot, path, rank, stored)
        omitted_bytes = sum(_whole_bytes(shard) for _, shard in stored if _is_omitted(shard))
        return Receipt(self.layout.id, file, Omitted(omitted_bytes, self._omission.files.paths))


def _identify(key: SnapshotKey, by_rank: dict[int, _Stored]) -> str:
    """Return the layout's id, which is equal on nodes that would put the same shards into the same files."""
    digest = hashlib.sha256(repr(tuple(key)).encode())
    for rank in sorted(by_rank):
        shards = sorted((name, shard.offsets, shard.local, shard.digest) for name, shard in by_rank[rank])
        digest.update(repr((rank, shards)).encode())
    return digest.hexdigest()[:16]


def _stored_shards(snapshot: GatheredSnapshot) -> dict[int, _Stored]:
    """Look up what the catalog expects in each rank's file."""
    assert snapshot.manifest.catalog is not None
    by_rank: dict[int, _Stored] = {}
    for name, stored_name, piece in _list_pieces(snapshot.manifest.catalog):
        shard = snapshot.part(piece.rank).by_place[name, piece.offsets, piece.shape]
        by_rank.setdefault(piece.rank, []).append((stored_name, shard))
    return by_rank


def _list_pieces(catalog: Catalog) -> Iterator[tuple[str, str, Piece]]:
    """Yield (the tensor's name, the name under which it is stored, piece) for every piece."""
    for name, listing in catalog.shared.items():
        for piece in catalog.pieces(listing.layout):
            yield name, name, piece
    for name, listings in catalog.per_rank.items():
        for listing in listings:
            for piece in catalog.pieces(listing.layout):
                yield name, per_rank_name(name, piece.rank), piece


def _mark_omitted(snapshot: GatheredSnapshot, stored: _Stored, omission: Omission) -> _Stored:
    """Return `stored`, with the content id in place of the digest for each shard that the file will omit."""
    marked: _Stored = []
    with SnapshotFiles(snapshot.files) as sources:
        files = {shard.file for _, shard in stored if omission.applies_to(shard)}
        opened = {name: sources.open(name) for name in files}
        for name, shard in stored:
            content_id = omission.content_id(shard, opened[shard.file]) if omission.applies_to(shard) else None
            marked.append((name, shard._replace(digest=content_id or shard.digest)))
    return marked


def _is_omitted(shard: StoredShard) -> bool:
    return shard.digest.startswith(OMITTED)


def _has_device_digest(shard: StoredShard) -> bool:
    return device_digests.is_device_digest(shard.digest)


def _whole_bytes(shard: StoredShard) -> int:
    """The size of a shard's content, also if the snapshot has omitted it."""
    return math.prod(shard.local) * dtype_of(shard.dtype, shard.name).itemsize


def _write_file(snapshot: GatheredSnapshot, path: StoragePath, rank: int, stored: _Stored) -> ShardFile:
    """Write one rank's file, in the form that the rank itself would have given it."""
    omitted = [(name, shard) for name, shard in stored if _is_omitted(shard)]
    entries, ordered = _arrange([(name, shard) for name, shard in stored if not _is_omitted(shard)])
    data_bytes = sum(entry.bytes for entry in entries)

    # The header states the size of the index, and the index states positions that follow the header.
    # So the index is measured with positions of the most digits and the longest digests, and later padded to that size.
    longest = "0" * digests.LONGEST
    sized = [(name, shard._replace(digest=longest) if _has_device_digest(shard) else shard) for name, shard in ordered]
    index_bytes = len(_index(sized, omitted, start=10**18))
    metadata = {"format": "pt", "step": str(snapshot.key.step)}
    header = encode_header([*entries, Entry(INDEX, "U8", [index_bytes], index_bytes)], metadata)
    index_start = len(header) + data_bytes

    store = get_storage(path)

    def write() -> bytes:
        with SnapshotFiles(snapshot.files) as sources, store.new_file(path, index_start + index_bytes) as file:
            file.write(memoryview(header))
            index = _index(_copy(ordered, sources, file), omitted, start=len(header)).ljust(index_bytes)
            file.write(memoryview(index))
            file.finish()
        return index

    index = store.retry(write)
    header_digest = digests.digest(memoryview(header))
    index_digest = digests.digest(memoryview(index))
    return ShardFile(path.name, index_start + index_bytes, header_digest, rank, index_start, index_digest)


def _arrange(stored: _Stored) -> tuple[list[Entry], _Stored]:
    """Return the entries of the safetensors header and their shards, both in the order of the file."""
    by_key: dict[str, tuple[str, StoredShard]] = {}
    for name, shard in stored:
        key = f"{name}@{shard.offsets}" if name in by_key else name  # a rank may store several parts of a tensor
        by_key[key] = name, shard

    entries = sort_entries(
        Entry(key, shard.dtype, shard.local, shard.end - shard.start) for key, (_, shard) in by_key.items()
    )
    return entries, [by_key[entry.name] for entry in entries]


def _index(ordered: _Stored, omitted: _Stored, start: int) -> bytes:
    """Encode the index of a file whose data begins at byte `start`. Omitted shards get an empty byte range."""
    listed = [(name, (0, 0, shard.offsets, shard.local, shard.digest)) for name, shard in omitted]
    for name, shard in ordered:
        end = start + shard.end - shard.start
        listed.append((name, (start, end, shard.offsets, shard.local, shard.digest)))
        start = end
    return encode_index(listed)


def _copy(stored: _Stored, sources: SnapshotFiles, target: NewFile) -> _Stored:
    """Append the shards' bytes to `target`, and return the shards with their digests for the checkpoint.

    Raises DamagedError if a shard does not match its digest in the slot.
    """
    opened = {name: sources.open(name) for name in {shard.file for _, shard in stored}}
    copied: _Stored = []
    for name, shard in stored:
        algorithm = digests.choose_algorithm(shard.end - shard.start)
        hasher = digests.start(algorithm)
        piece_checksums: list[str] = []
        if _has_device_digest(shard):
            blocks = _read_pieces(opened[shard.file], shard, piece_checksums)
        else:
            blocks = read_blocks(opened[shard.file], shard.start, shard.end)
        for block in blocks:
            hasher.update(block)
            target.write(block)

        digest = f"{algorithm}:{hasher.hexdigest()}"
        if shard.digest not in {digest, device_digests.join_checksums(piece_checksums)}:
            raise DamagedError(f"{shard.name} is corrupt in memory")
        copied.append((name, shard._replace(digest=digest)))
    return copied


def _read_pieces(source: OpenFile, shard: StoredShard, piece_checksums: list[str]) -> Iterator[memoryview]:
    """Yield a shard's bytes in the pieces of its device digest, and append the checksum of each to the list."""
    buffer = torch.empty(min(device_digests.PIECE_BYTES, shard.end - shard.start), dtype=torch.uint8, device="cpu")
    for start in range(shard.start, shard.end, len(buffer)):
        piece = buffer[: shard.end - start]
        fill_from(source, start, view_of(piece), shard.name)
        piece_checksums += checksums([piece])
        yield view_of(piece)


def _manifest(snapshot: GatheredSnapshot, headers: list[SlotHeader], name: str) -> Manifest:
    """Complete the snapshot's manifest. A header's "export" describes the models, for a later export of the weights."""
    export: dict[str, Any] = {}
    for header in reversed(headers):  # the lowest rank's prevails
        export |= header.get("export", {})
    return replace(
        snapshot.manifest,
        name=name,
        values=snapshot.manifest.values | export,
        finite_loss=_is_finite(headers),
        versions={"zrun": RELEASE, "torch": torch.__version__, "python": platform.python_version()},
    )


def _is_finite(headers: list[SlotHeader]) -> bool | None:
    """Whether the loss was finite on every rank that knows its loss. None if no rank does."""
    known = [finite for header in headers if (finite := header.get("finite_loss")) is not None]
    return all(known) if known else None
