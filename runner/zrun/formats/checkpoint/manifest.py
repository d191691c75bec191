"""The checkpoint manifest, the directory layout, and the rules for which checkpoints are valid.

`checkpoint.dir` contains directories such as `step-000500/`, each with `manifest.json` and `*.safetensors` shards. A
directory without a manifest is not a checkpoint. Object stores and mounted buckets cannot rename, so there a
checkpoint is written in place, under a name such as `step-000500.attempt-2`.

The first half of this module is the Manifest and its JSON. It can be read at three depths, of rising cost:

    read_outline(tensors=False)    the step, the files and the values
    read_outline()                 also each tensor's dtype and shape, and the *catalog* of which rank stores what
    read()                         also each tensor's *chunks*: the byte ranges of its shards, from all files' indexes

The second half names the folders, reads the claims and damage markers, and lists the checkpoints (`scan`).
"""

import contextlib
import hashlib
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields, replace
from functools import cache
from typing import Any, Final

from zrun.core.batches.data_cursor import DataCursor
from zrun.core.errors import CheckpointError, StoreError
from zrun.core.host.atomic_files import json_bytes
from zrun.core.storage import protocol
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath
from zrun.formats.checkpoint.catalog import Catalog, Piece, pack_ranks, unpack_ranks
from zrun.formats.checkpoint.file_index import FileIndex, read_index

MANIFEST: Final = protocol.MANIFEST
CONTROL: Final = ".zrun"
"""The folder in `checkpoint.dir` for zrun's own records, such as claims and damage markers."""
FORMAT: Final = 3
"""The usual format. The manifest has a catalog, and each rank's file has an index of its shards (file_index.py)."""
OMITTING_FORMAT: Final = 4
"""Like FORMAT, but some chunks are not in the files. Only a checkpoint that omits frozen tensors has it."""
OMITTED: Final = "frozen:"
"""The prefix of the digest of a chunk that is not in the files; see zrun.state.tensors.frozen_sources."""
LISTING_FORMAT: Final = 2
"""The format in which the manifest itself lists every shard. Older checkpoints and imported ones have it."""
HOLDERS: Final = "#holders"
"""Optional key of `Manifest.values`: for each value that only some ranks had, the list of those ranks."""
_FOLDER: Final = re.compile(r"step-(\d{6,})")
_IN_PLACE_FOLDER: Final = re.compile(r"step-(\d{6,})\.attempt-(\d+)(?:\.\d+)?")
"""The name of a checkpoint written in place. The final number is added if the attempt saves the same step again."""
_DAMAGED: Final = re.compile(r"step-(\d{6,})\.json")
_CLAIM: Final = re.compile(r"claim-(\d+)")
_RANK_SUFFIX: Final = re.compile(r"#rank-\d+\Z")
_SEAL: Final = re.compile(r',"seal":"sha256:([0-9a-f]{64})"\}\s*\Z')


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

    @property
    def bytes(self) -> int:
        return sum(file.bytes for file in self.files)

    def to_json(self) -> str:
        """The text of manifest.json; its last member, `seal`, is the digest of all text before it."""
        members = _members(self)
        del members["catalog"]
        if self.omitted is None:
            del members["omitted"]
        # Without a catalog, this is LISTING_FORMAT. With one, the tensors follow from it, and are not stored.
        if self.catalog is None:
            members["files"] = [_without_index(file) for file in self.files]
        else:
            members |= {"tensors": {}, "values": _pack_holders(self.values), "catalog": self.catalog.to_json()}

        # The closing brace is cut off, so that the seal can be added as the last member.
        text = json.dumps(members, default=_members, separators=(",", ":"))[:-1]
        return f'{text},"seal":"sha256:{hashlib.sha256(text.encode()).hexdigest()}"}}\n'

    @classmethod
    def from_json(cls, text: str, *, tensors: bool = True, rank: int | None = None) -> "Manifest":
        """Parse a manifest. Raises CheckpointError for anything that is not a manifest of a known format.

        With `tensors=False`, the tensors are left empty, which is much faster. The checksum is verified all the same.
        With a `rank`, most tensors that only other ranks need are left out; see `_outline`.
        """
        try:
            stored = json.loads(text if tensors else _drop_tensors(text))
            if stored["format"] not in (LISTING_FORMAT, FORMAT, OMITTING_FORMAT):
                raise CheckpointError(
                    f"manifest format {stored['format']}; this version reads {LISTING_FORMAT} to {OMITTING_FORMAT}"
                )
            _check_seal(text)

            names = [declared.name for declared in fields(cls) if declared.name != "catalog"]
            arguments = {name: stored[name] for name in names if name in stored}
            arguments["files"] = [ShardFile(**file) for file in arguments["files"]]
            listed = arguments["tensors"] if tensors else {}
            arguments["tensors"] = {name: _parse_tensor(entry) for name, entry in listed.items()}

            if stored["format"] == OMITTING_FORMAT:
                arguments["omitted"] = Omitted(**stored["omitted"])
            if stored["format"] != LISTING_FORMAT:
                arguments["values"] = _unpack_holders(arguments["values"])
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
        indexes = {shard.rank: (shard.path, index_of(shard)) for shard in self.files}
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
        # A tensor that differs between the ranks, as batch-norm statistics do, also has the ranks' *own copies*.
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


def _without_index(file: ShardFile) -> dict[str, Any]:
    """Return a file's entry in LISTING_FORMAT, which has no indexes."""
    return {name: value for name, value in _members(file).items() if "index" not in name}


def _parse_tensor(entry: dict[str, Any]) -> TensorEntry:
    return TensorEntry(entry["dtype"], entry["shape"], [Chunk(**chunk) for chunk in entry["chunks"]])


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


def _pack_holders(values: dict[str, Any]) -> dict[str, Any]:
    """Group the HOLDERS by their ranks, so that a long list of ranks is stored only once, and as ranges.

    For example, {"a": [0, 1, 2], "b": [0, 1, 2]} becomes one pair of the ranges [[0, 3, 1]] and the keys ["a", "b"].
    """
    keys_by_ranks: dict[tuple[int, ...], list[str]] = {}
    for key, ranks in values.get(HOLDERS, {}).items():
        keys_by_ranks.setdefault(tuple(ranks), []).append(key)
    if not keys_by_ranks:
        return values
    return values | {HOLDERS: [[pack_ranks(ranks), held_keys] for ranks, held_keys in keys_by_ranks.items()]}


def _unpack_holders(values: dict[str, Any]) -> dict[str, Any]:
    lists = [(unpack_ranks(packed), keys) for packed, keys in values.get(HOLDERS, ())]
    if not lists:
        return values
    return values | {HOLDERS: {key: ranks for ranks, keys in lists for key in keys}}


def _members(value: Any) -> dict[str, Any]:
    """Like `asdict` without its deep copy, which is slow for the chunks of thousands of ranks."""
    kind: type = type(value)
    return {name: getattr(value, name) for name in _field_names(kind)}


@cache
def _field_names(kind: type) -> tuple[str, ...]:
    return tuple(declared.name for declared in fields(kind))


def _drop_tensors(text: str) -> str:
    """Cut the content of `tensors` out of a manifest's text, so that it need not be parsed.

        before   ...,"tensors":{"bias":{...,"chunks":[...]}},"values":...
        after    ...,"tensors":{},"values":...

    Only LISTING_FORMAT has any. The searched texts cannot occur inside a JSON string, whose quotes are escaped.
    """
    start = text.find(',"tensors":{"')
    end = text.find(']}},"values":', start)
    # If an empty `tensors` comes first, that is the manifest's own, and the match is a key further on.
    if start < 0 or end < 0 or ',"tensors":{}' in text[:start]:
        return text
    return text[:start] + ',"tensors":{}' + text[end + len("]}}") :]


def _check_seal(text: str) -> None:
    """Verify the SHA-256 at the manifest's end. A flipped byte in a learning rate or a step would still parse."""
    match = _SEAL.search(text)
    if match is None:
        raise CheckpointError("manifest has no checksum: it was truncated or modified")
    if hashlib.sha256(text[: match.start()].encode()).hexdigest() != match[1]:
        raise CheckpointError("manifest digest mismatch: it was modified or corrupted")


# The checkpoints in a directory, and their names


@dataclass(frozen=True, slots=True)
class CheckpointInfo:
    """A checkpoint directory found by `scan`.

    `state` is complete, partial (no manifest), corrupt, or overtaken (a later attempt resumed from an earlier step).
    """

    path: StoragePath
    step: int
    state: str
    reason: str = ""
    manifest: Manifest | None = None
    trouble: OSError | None = None
    """A possibly transient read error. If set, `state` is corrupt."""
    missing: bool = False
    """A file was not found, which may be a stale answer of a network file system."""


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


def folder_name(step: int) -> str:
    """`step-000500`; sorts by step up to 999,999, and readers go by the manifest anyway."""
    return f"step-{step:06d}"


def parse_prefix(name: str) -> tuple[int, int] | None:
    """Parse the name of a checkpoint that is written in place into (step, attempt), or return None."""
    match = _IN_PLACE_FOLDER.fullmatch(name)
    return (int(match[1]), int(match[2])) if match else None


def has_manifest(folder: StoragePath) -> bool:
    """Whether a folder that is written in place is committed. A kill can leave an empty manifest. Raises OSError."""
    return bool(get_storage(folder).files(folder).get(MANIFEST))


# Claims. Before the first step of attempt A, rank 0 writes `.zrun/claim-A` with the step that it resumed from.
# If attempt 2 resumes from step 500, a checkpoint of step 600 by attempt 1 is overtaken, and no longer valid.


def claims(directory: StoragePath) -> dict[int, int | None]:
    """Return the step that each attempt resumed from, or None where its claim is empty or truncated.

    Raises OSError, because a failed read must not change which checkpoints are valid.
    """
    resume_steps: dict[int, int | None] = {}
    for attempt in claimed_by(directory):
        with contextlib.suppress(FileNotFoundError):  # archived concurrently
            resume_steps[attempt] = _resumed_from(get_storage(directory).read(claim_file(directory, attempt)))
    return resume_steps


def claimed_by(directory: StoragePath) -> list[int]:
    """The attempts that have a claim there, lowest first. Raises OSError."""
    names = get_storage(directory).files(directory / CONTROL)
    return sorted(int(match[1]) for name in names if (match := _CLAIM.fullmatch(name)))


def claim_file(directory: StoragePath, attempt: int) -> StoragePath:
    """Return the path of an attempt's claim file."""
    return directory / CONTROL / f"claim-{attempt}"


def _resumed_from(text: bytes) -> int | None:
    try:
        return int(json.loads(text)["resumed_from"])
    except (ValueError, KeyError, TypeError):
        return None


def newest_resume_step(claimed: Mapping[int, int | None]) -> int | None:
    """Return the resume step in the newest readable claim."""
    known = {attempt: resumed for attempt, resumed in claimed.items() if resumed is not None}
    return known[max(known)] if known else None


def overtaken_by(attempt: int, step: int, claimed: Mapping[int, int | None]) -> int | None:
    """Return the attempt that superseded the checkpoint (attempt, step), if any.

    Unreadable claims are ignored: a claim is complete before the first step, so such an attempt never trained.
    """
    for other_attempt in sorted(claimed):
        resumed_from = claimed[other_attempt]
        if other_attempt > attempt and resumed_from is not None and resumed_from < step:
            return other_attempt
    return None


# Damage markers. A checkpoint that fails verification gets one in `.zrun/damaged/`, and is no longer used.


def mark_damaged(folder: StoragePath, manifest: Manifest, reason: str) -> None:
    """Record a failed verification, so that `scan` reports the checkpoint as corrupt. Raises OSError."""
    identity = {"attempt": manifest.attempt, "saved_at": manifest.saved_at}
    get_storage(folder).write(_marker_path(folder, manifest.step), json_bytes({**identity, "reason": reason}))


def unmark_damaged(folder: StoragePath, step: int) -> None:
    """Remove the damage marker after a successful verification. Raises OSError."""
    get_storage(folder).remove(_marker_path(folder, step))


def _marker_path(folder: StoragePath, step: int) -> StoragePath:
    return folder.parent / CONTROL / "damaged" / f"{folder_name(step)}.json"


def _damage_markers(directory: StoragePath) -> dict[int, dict[str, Any]]:
    """Return the damage markers by step. A marker does not apply to a later save of the same step."""
    place = directory / CONTROL / "damaged"
    store = get_storage(directory)
    markers: dict[int, dict[str, Any]] = {}
    for name in store.files(place):
        if match := _DAMAGED.fullmatch(name):
            with contextlib.suppress(OSError, ValueError):
                markers[int(match[1])] = dict(json.loads(store.read(place / name)))
    return markers


# Listing and reading


def scan(directory: StoragePath, *, tensors: bool = True) -> list[CheckpointInfo]:
    """List all checkpoints, newest first, checking manifests and file sizes only. Raises OSError.

    Pass `tensors=False` unless the manifests' tensors are needed; see `read_outline`. Unfinished saves
    are omitted; zrun.formats.checkpoint.pruning lists them.
    """
    folders = [(name, parse_step(name)) for name in get_storage(directory).folders(directory)]
    if not folders:
        return []

    resume_steps = claims(directory)
    marks = _damage_markers(directory)
    checkpoints = [
        _inspect(directory / name, step, resume_steps, marks, tensors=tensors)
        for name, step in folders
        if step is not None
    ]
    finished = [checkpoint for checkpoint in checkpoints if not _is_unfinished(checkpoint)]
    return sorted(finished, key=_order_of, reverse=True)


def _is_unfinished(checkpoint: CheckpointInfo) -> bool:
    """Whether the folder is a save that is written in place, and whose manifest is still missing or empty."""
    if checkpoint.manifest is not None or checkpoint.trouble is not None or not parse_prefix(checkpoint.path.name):
        return False
    return checkpoint.state == "partial" or not has_manifest(checkpoint.path)


def _order_of(checkpoint: CheckpointInfo) -> tuple[int, int, str]:
    if checkpoint.manifest is None:
        return checkpoint.step, 0, ""
    return checkpoint.step, checkpoint.manifest.attempt, checkpoint.manifest.saved_at


def parse_step(name: str) -> int | None:
    """Parse the step from the name of a checkpoint directory."""
    match = _FOLDER.fullmatch(name) or _IN_PLACE_FOLDER.fullmatch(name)
    return int(match[1]) if match else None


def newest_step(place: StoragePath, job: str | None = None) -> int | None:
    """Return the step that `newest_complete` finds, for callers to whom unreadable storage means no checkpoint."""
    try:
        return newest_complete(place, job)
    except OSError:
        return None


def newest_complete(place: StoragePath, job: str | None = None) -> int | None:
    """Return the step of the newest complete checkpoint in or at `place`, or None. Raises OSError.

    `job` restricts the search to that job. A checkpoint with a transient read error counts as complete.
    """
    step_in_name = parse_step(place.name)
    if step_in_name is None:
        checkpoints = scan(place, tensors=False)
    else:
        # `place` is itself a checkpoint. No claims are passed, so it counts even if it was overtaken.
        checkpoints = [_inspect(place, step_in_name, {}, _damage_markers(place.parent), tensors=False)]

    steps = []
    for checkpoint in checkpoints:
        is_of_job = checkpoint.manifest is not None and job in (None, checkpoint.manifest.job)
        if checkpoint.trouble or (checkpoint.state == "complete" and is_of_job):
            steps.append(checkpoint.step)
    return max(steps, default=None)


def read(folder: StoragePath) -> Manifest:
    """Read a manifest with all its chunks, whose number grows with the ranks. Raises like `read_outline`."""
    manifest = read_outline(folder)
    if manifest.catalog is None:
        return manifest
    with get_storage(folder).open_checkpoint(folder) as place:

        def index_of(shard: ShardFile) -> FileIndex:
            # Close the previous file, since a checkpoint may have more than a process can keep open.
            place.close_files()
            return shard.read_index(place.open(check_file_name(shard.path)))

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


def _inspect(
    folder: StoragePath,
    step: int,
    claimed: Mapping[int, int | None],
    marks: dict[int, dict[str, Any]],
    *,
    tensors: bool,
) -> CheckpointInfo:
    """Determine a folder's state from its manifest, its files' sizes, the damage `marks` and the claims."""
    try:
        manifest = read_outline(folder, tensors=tensors)
        sizes = get_storage(folder).files(folder)
    except FileNotFoundError:
        return CheckpointInfo(folder, step, "partial", "; ".join(["no manifest", *_empty_files(folder)]), missing=True)
    except StoreError:
        # A failure of the object store says nothing about the checkpoint. The clauses below would call it corrupt.
        raise
    except (CheckpointError, UnicodeDecodeError, NotADirectoryError, IsADirectoryError) as error:
        return CheckpointInfo(folder, step, "corrupt", str(error))
    except OSError as error:
        return CheckpointInfo(folder, step, "corrupt", str(error), trouble=error)

    for shard in manifest.files:
        size = sizes.get(shard.path)
        if size is None:
            return CheckpointInfo(folder, step, "corrupt", f"{shard.path} is missing", manifest, missing=True)
        if size != shard.bytes:
            return CheckpointInfo(
                folder, step, "corrupt", f"{shard.path} has {size} bytes, not {shard.bytes}", manifest
            )

    mark = marks.get(manifest.step, {})
    # The marker must be about this very save, and not about an earlier one of the same step.
    if (mark.get("attempt"), mark.get("saved_at")) == (manifest.attempt, manifest.saved_at):
        return CheckpointInfo(folder, step, "corrupt", str(mark.get("reason")), manifest)
    later_attempt = overtaken_by(manifest.attempt, manifest.step, claimed)
    if later_attempt is not None:
        return CheckpointInfo(
            folder, step, "overtaken", f"attempt {later_attempt} resumed from an older step", manifest
        )
    return CheckpointInfo(folder, manifest.step, "complete", "", manifest)


def _empty_files(folder: StoragePath) -> list[str]:
    with contextlib.suppress(OSError):
        return [f"{name} is empty" for name, size in sorted(get_storage(folder).files(folder).items()) if not size]
    return []
