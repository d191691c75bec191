"""A checkpoint's manifest.json, which describes its files, its tensors and its other values.

The manifest of a large job is costly to read in full, so there are three depths:

    read_outline(tensors=False)    the step, the files and the values
    read_outline()                 also each tensor's dtype and shape, and the *catalog* of which rank stores what
    read()                         also each tensor's *chunks*: the byte ranges of its shards, from all files' indexes

directory.py finds the checkpoints, and decides which are valid.
"""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass, field, fields, replace
from functools import cache
from typing import Any, Final

from zrun.core.batches.data_cursor import DataCursor
from zrun.core.errors import CheckpointError
from zrun.core.storage import protocol
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath
from zrun.formats.checkpoint.catalog import Catalog, Piece
from zrun.formats.checkpoint.file_index import FileIndex, read_index
from zrun.formats.checkpoint.manifest_encoding import add_seal, check_seal, drop_tensors, pack_holders, unpack_holders

MANIFEST: Final = protocol.MANIFEST
FORMAT: Final = 3
"""The usual format. The manifest has a catalog, and each rank's file has an index of its shards (file_index.py)."""
OMITTING_FORMAT: Final = 4
"""Like FORMAT, but some chunks are not in the files. Only a checkpoint that omits frozen tensors has it."""
LISTING_FORMAT: Final = 2
"""The format in which the manifest itself lists every shard. Older checkpoints and imported ones have it."""
OMITTED: Final = "frozen:"
"""The prefix of the digest of a chunk that is not in the files; see zrun.state.tensors.frozen_sources."""
_RANK_SUFFIX: Final = re.compile(r"#rank-\d+\Z")


@dataclass(frozen=True, slots=True)
class ShardFile:
    """One file of a checkpoint. `digest` covers the bytes before its first tensor.

    The rest of the file is tensors with their own digests, so every byte is covered exactly once.
    """

    path: str
    bytes: int
    digest: str
    rank: int
    index_start: int = 0
    index_digest: str = ""
    """The digest of its index, which reaches from `index_start` to the end. Empty if it has none."""

    def read_index(self, file: protocol.OpenFile) -> FileIndex:
        """Raises CheckpointError or OSError."""
        return read_index(file, self.path, range(self.index_start, self.bytes), self.index_digest)


@dataclass(frozen=True, slots=True)
class Chunk:
    """One stored shard: its position in the tensor, and its byte range [start, end) in a file."""

    file: str
    start: int
    end: int
    offsets: list[int]
    shape: list[int]
    digest: str

    @property
    def is_omitted(self) -> bool:
        """Whether the file has only its digest. The byte range is then empty."""
        return self.digest.startswith(OMITTED)


@dataclass(frozen=True, slots=True)
class Omitted:
    """The size of the frozen tensors that a checkpoint omits, and the base model's files, which may have them."""

    bytes: int
    model_files: list[str]


@dataclass(frozen=True, slots=True)
class TensorEntry:
    """One logical tensor, with its global shape and safetensors dtype (F32, BF16, I64, ...)."""

    dtype: str
    shape: list[int]
    chunks: list[Chunk]


@dataclass(frozen=True, slots=True)
class Manifest:
    """A checkpoint's metadata. `values` holds the non-tensor state.

    With a `catalog`, the tensors have no chunks until `with_chunks` has added them from the indexes of the files.
    """

    job: str
    """The id of the run that has saved the checkpoint. `name` is the job's name, which several runs may share."""
    name: str
    attempt: int
    step: int
    batch: str | None
    """The id of that step's batch, if it has one."""
    world_size: int
    strategy: str
    saved_at: str
    """RFC 3339 UTC."""
    files: list[ShardFile]
    tensors: dict[str, TensorEntry]
    values: dict[str, Any]
    cursor: DataCursor = field(default_factory=DataCursor)
    """The position in the training data."""
    fingerprint: dict[str, Any] = field(default_factory=dict)
    """What must be equal for a resume: parameter names and shapes digest, job seed, data fingerprint, …"""
    versions: dict[str, str] = field(default_factory=dict)
    format: int = LISTING_FORMAT
    finite_loss: bool | None = None
    """Whether the newest loss was finite on all ranks. None if the attempt had reported none."""
    catalog: Catalog | None = None
    omitted: Omitted | None = None
    left_early: bool = False
    """It has the state in which the script left its loop, perhaps in mid-step. Its job never resumes from it."""

    @property
    def bytes(self) -> int:
        return sum(file.bytes for file in self.files)

    def to_json(self) -> str:
        """The text of manifest.json; its last member, `seal`, is the digest of all text before it."""
        members = _members(self)
        del members["catalog"]
        if self.omitted is None:
            del members["omitted"]
        if not self.left_early:
            del members["left_early"]
        # Without a catalog, this is LISTING_FORMAT. With one, the tensors follow from it, and are not stored.
        if self.catalog is None:
            members["files"] = [_without_index(file) for file in self.files]
        else:
            members |= {"tensors": {}, "values": pack_holders(self.values), "catalog": self.catalog.to_json()}

        return add_seal(json.dumps(members, default=_members, separators=(",", ":")))

    @classmethod
    def from_json(cls, text: str, *, tensors: bool = True, rank: int | None = None) -> "Manifest":
        """Parse a manifest. Raises CheckpointError for anything that is not a manifest of a known format.

        With `tensors=False`, the tensors are left empty, which is much faster. The checksum is verified all the same.
        With a `rank`, most tensors that only other ranks need are left out; see `_outline`.
        """
        try:
            stored = json.loads(text if tensors else drop_tensors(text))
            if stored["format"] not in (LISTING_FORMAT, FORMAT, OMITTING_FORMAT):
                raise CheckpointError(
                    f"manifest format {stored['format']}; this version reads {LISTING_FORMAT} to {OMITTING_FORMAT}"
                )
            check_seal(text)

            names = [declared.name for declared in fields(cls) if declared.name != "catalog"]
            arguments = {name: stored[name] for name in names if name in stored}
            arguments["files"] = [ShardFile(**file) for file in arguments["files"]]
            listed = arguments["tensors"] if tensors else {}
            arguments["tensors"] = {name: _parse_tensor(entry) for name, entry in listed.items()}

            if stored["format"] == OMITTING_FORMAT:
                arguments["omitted"] = Omitted(**stored["omitted"])
            if stored["format"] != LISTING_FORMAT:
                arguments["values"] = unpack_holders(arguments["values"])
                if tensors:
                    catalog = Catalog.from_json(stored["catalog"])
                    arguments["catalog"] = catalog
                    arguments["tensors"] = _outline(catalog, rank)
            return cls(**arguments)
        except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
            raise CheckpointError(f"not a manifest: {type(error).__name__}: {error}") from error

    def with_chunks(self, index_of: Callable[[ShardFile], FileIndex | None]) -> "Manifest":
        """List every chunk, except those of files for which `index_of` returns None. Raises CheckpointError.

        The catalog says which rank has each piece of a tensor, and the index of that rank's file where its bytes are.
        For a 6x4 weight, split by rows over 3 ranks:

            piece     rank 1 has the 2x4 part at the offsets (2, 0)
            layout    all three pieces; tensors that are sharded alike share one layout
            listing   the tensor's dtype, its whole shape, and the number of its layout
            chunk     a piece with its byte range and digest
        """
        if (catalog := self.catalog) is None:
            return self  # LISTING_FORMAT has its chunks already
        indexes = {file.rank: (file.path, index_of(file)) for file in self.files}
        pieces_by_layout = [list(catalog.pieces(layout)) for layout in range(len(catalog.layouts))]
        tensors = {name: replace(entry, chunks=[]) for name, entry in self.tensors.items()}

        def add(name: str, piece: Piece) -> None:
            # A rank without a file gets an empty index, for which `find_chunk` raises.
            path, index = indexes.get(piece.rank, ("", {}))
            if index is not None:
                tensors[name].chunks.append(find_chunk(path, index, name, piece))

        for name, listing in catalog.shared.items():
            for piece in pieces_by_layout[listing.layout]:
                add(name, piece)
        # A tensor that differs between the ranks also has the ranks' *own copies*, such as `running_mean#rank-3`.
        for name, listings in catalog.per_rank.items():
            for listing in listings:
                for piece in pieces_by_layout[listing.layout]:
                    add(per_rank_name(name, piece.rank), piece)
        return replace(self, tensors=tensors)


def find_chunk(file: str, index: FileIndex, name: str, piece: Piece) -> Chunk:
    """Look up a piece of the tensor `name` in the index of its file. Raises CheckpointError."""
    for start, end, offsets, shape, digest in index.get(name, ()):
        if tuple(offsets) == piece.offsets and tuple(shape) == piece.shape:
            return Chunk(file, start, end, offsets, shape, digest)
    raise CheckpointError(f"{name}: rank {piece.rank} has not stored its part at {list(piece.offsets)}")


# Reading


def read(folder: StoragePath) -> Manifest:
    """Read a manifest with all its chunks, whose number grows with the ranks. Raises like `read_outline`."""
    manifest = read_outline(folder)
    if manifest.catalog is None:
        return manifest
    with get_storage(folder).open_checkpoint(folder) as checkpoint:

        def index_of(shard: ShardFile) -> FileIndex:
            # Close the previous file, since a checkpoint may have more than a process can keep open.
            checkpoint.close_files()
            return shard.read_index(checkpoint.open(check_file_name(shard.path)))

        return manifest.with_chunks(index_of)


def read_outline(folder: StoragePath, *, tensors: bool = True, rank: int | None = None) -> Manifest:
    """Read only manifest.json; see `Manifest.from_json`. That is enough for a CheckpointReader.

    Raises OSError (FileNotFoundError if there is none), CheckpointError or UnicodeDecodeError.
    """
    return Manifest.from_json(get_storage(folder).read(folder / MANIFEST).decode(), tensors=tensors, rank=rank)


def check_file_name(name: str) -> str:
    """Return a name from a manifest, or raise CheckpointError if it leads out of the checkpoint."""
    if "/" in name or name in {"", ".", ".."}:
        raise CheckpointError(f"the manifest names a file outside its folder: {name!r}")
    return name


# Own copies. If a tensor differs between the ranks, as batch-norm statistics do, their copies are stored under names
# such as `running_mean#rank-3`.


def per_rank_name(name: str, rank: int) -> str:
    """Return the name for a rank's copy of a tensor that differs from the first rank's."""
    return f"{name}#rank-{rank}"


def without_rank(name: str) -> str:
    """Remove the per-rank suffix, if any. A `#` elsewhere in the name is preserved."""
    return _RANK_SUFFIX.sub("", name)


def split_rank(name: str) -> tuple[str, int]:
    """Invert `per_rank_name`."""
    plain, _, rank = name.rpartition("#rank-")
    return plain, int(rank)


def _outline(catalog: Catalog, rank: int | None) -> dict[str, TensorEntry]:
    """Return the tensors without their chunks. For a `rank`, list one own copy per layout, preferably its own.

    Rank 3 of 1,000 thus gets `running_mean#rank-3`, and not hundreds of such names. If it has no own copy, it gets one
    other rank's, which shows that such copies exist.
    """
    tensors = {name: TensorEntry(listing.dtype, listing.shape, []) for name, listing in catalog.shared.items()}
    ranks_by_layout: dict[int, set[int]] = {}
    for name, listings in catalog.per_rank.items():
        for dtype, shape, layout in listings:
            if layout not in ranks_by_layout:
                ranks_by_layout[layout] = _ranks_to_list(catalog, layout, rank)
            for holder in sorted(ranks_by_layout[layout]):
                tensors[per_rank_name(name, holder)] = TensorEntry(dtype, shape, [])
    return tensors


def _ranks_to_list(catalog: Catalog, layout: int, rank: int | None) -> set[int]:
    """Of the ranks that have a copy with this layout, return all, or for a `rank` only itself or else the first."""
    # A layout is stored as *runs*, each a regular series of pieces that begins at `run.rank`.
    runs = catalog.layouts[layout]
    if rank is None:
        return {piece.rank for piece in catalog.pieces(layout)}
    if any(run.of_rank(rank) for run in runs):
        return {rank}
    return {runs[0].rank}


# The JSON encoding


def _without_index(file: ShardFile) -> dict[str, Any]:
    """Return a file's entry in LISTING_FORMAT, which has no indexes."""
    return {name: value for name, value in _members(file).items() if "index" not in name}


def _parse_tensor(entry: dict[str, Any]) -> TensorEntry:
    return TensorEntry(entry["dtype"], entry["shape"], [Chunk(**chunk) for chunk in entry["chunks"]])


def _members(value: Any) -> dict[str, Any]:
    """Like `asdict` without its deep copy, which is slow for the chunks of thousands of ranks."""
    kind: type = type(value)
    return {name: getattr(value, name) for name in _field_names(kind)}


@cache
def _field_names(kind: type) -> tuple[str, ...]:
    return tuple(declared.name for declared in fields(kind))
