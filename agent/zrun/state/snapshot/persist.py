"""Writes a job's newest complete snapshot to disk as an ordinary checkpoint, after its ranks have gone.

Usage: python -m zrun.state.snapshot.persist NODE_RANK

One process does this for the whole job. It runs in the ranks' environment, reads the other nodes' slots through their
agents, and runs none of the script's code. A slot already has every digest, so the bytes are only verified and copied.
Frozen tensors are omitted as in the job's other checkpoints (omission.py). No other checkpoint is deleted. The last
line of the output is the result, as JSON.

Another attempt could write in parallel, but would have to run the set-up of the script that has just failed. One writer
also needs no rendezvous and no shared directory.
"""

import json
import math
import platform
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any

import torch

from zrun.core import env
from zrun.core.errors import CheckpointError, DamagedError
from zrun.core.ipc.snapshots import SlotHeader
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath, parse_location
from zrun.core.storage.protocol import NewFile, read_blocks
from zrun.core.strings.formatting import current_timestamp
from zrun.formats.checkpoint import digest as digests
from zrun.formats.checkpoint import frozen_store
from zrun.formats.checkpoint.catalog import Catalog
from zrun.formats.checkpoint.file_index import INDEX, encode_index
from zrun.formats.checkpoint.manifest import (
    OMITTED,
    OMITTING_FORMAT,
    Manifest,
    Omitted,
    ShardFile,
    claims,
    newest_complete,
    overtaken_by,
    per_rank_name,
)
from zrun.formats.checkpoint.safetensors import Entry, encode_header, sort_entries
from zrun.restart.models.byte_view import dtype_of
from zrun.state.disk import commit, fencing
from zrun.state.disk.write_errors import explain_error
from zrun.state.snapshot.index import SnapshotKey, StoredShard
from zrun.state.snapshot.merge import GatheredSnapshot, gather_snapshot
from zrun.state.snapshot.omission import Omission
from zrun.state.snapshot.open_files import SnapshotFiles
from zrun.state.snapshot.survey import SnapshotSurvey
from zrun.watch.rank.consensus import Consensus

_Stored = list[tuple[str, StoredShard]]
"""The shards of one file, each with the name that it has in the manifest.

An omitted one has its content id as its digest.
"""


def persist_newest(directory: StoragePath, job: str, name: str, node_rank: int) -> dict[str, Any]:
    """Write the newest snapshot that is complete and intact, unless a checkpoint is as new.

    Returns the new checkpoint's attempt, step, batch, path and bytes, or {} if none was needed.

    Raises:
        CheckpointError: If newer snapshots exist and none is usable, or another run has taken the directory.
        OSError: If the checkpoint cannot be written.

    """
    survey = SnapshotSurvey(job, node_rank)
    problems: list[str] = []
    for key in _newer_than_disk(survey.keys(), directory, job):
        snapshot = gather_snapshot(Consensus(0, 1), key, survey.index(key))
        if isinstance(snapshot, str):
            problems.append(f"step {key.step}: {snapshot}")
            continue
        try:
            path, size = _write(snapshot, directory, name)
        except DamagedError as error:
            problems.append(f"step {key.step}: {error}")
            continue
        with suppress(OSError):
            frozen_store.remove_unused(directory)
        batch = snapshot.manifest.batch or ""
        return {"attempt": key.attempt, "step": key.step, "batch": batch, "path": str(path), "bytes": size}
    if problems:
        raise CheckpointError("; ".join([problems[0], *survey.unreachable[:1]]))
    return {}


def _newer_than_disk(keys: list[SnapshotKey], directory: StoragePath, job: str) -> list[SnapshotKey]:
    """Keep those that a restart would prefer to every checkpoint."""
    if others := set(fencing.read_owners(directory).values()) - {job, None}:
        raise CheckpointError(f"another run, {others.pop()}, has claimed {directory}")
    newest = newest_complete(directory, job) or 0
    claimed = claims(directory)
    return [key for key in keys if key.step > newest and overtaken_by(key.attempt, key.step, claimed) is None]


def _write(snapshot: GatheredSnapshot, directory: StoragePath, name: str) -> tuple[StoragePath, int]:
    """Commit the checkpoint, and return its path and size. After an error, nothing of it is left."""
    key = snapshot.key
    headers = [snapshot.part(rank).header for rank in range(snapshot.manifest.world_size)]
    notes = [note for header in headers if (note := header.get("frozen"))]
    omission = Omission(notes, frozen_store.store_in(directory))
    by_rank = {rank: _mark_omitted(snapshot, stored, omission) for rank, stored in _stored_shards(snapshot).items()}
    shards = [shard for stored in by_rank.values() for _, shard in stored]
    needed = sum(shard.end - shard.start for shard in shards if not _is_omitted(shard))
    omitted_bytes = sum(_whole_bytes(shard) for shard in shards if _is_omitted(shard))
    unfinished = commit.begin(directory, key.step, key.attempt, needed, print)
    store = get_storage(unfinished)
    try:
        files = [_write_file(snapshot, unfinished, rank, by_rank[rank]) for rank in sorted(by_rank)]
        manifest = _manifest(snapshot, headers, name, files)
        if omitted_bytes:
            manifest = replace(manifest, format=OMITTING_FORMAT, omitted=Omitted(omitted_bytes, omission.files.paths))
        return commit.publish(unfinished, manifest, print), manifest.bytes
    except BaseException:
        with suppress(OSError):
            store.remove_all(unfinished)
        raise


def _stored_shards(snapshot: GatheredSnapshot) -> dict[int, _Stored]:
    """Look up what the catalog expects in each rank's file."""
    assert snapshot.manifest.catalog is not None
    by_rank: dict[int, _Stored] = {}
    for name, layout, is_own in _listings(snapshot.manifest.catalog):
        for piece in snapshot.manifest.catalog.pieces(layout):
            shard = snapshot.part(piece.rank).by_place[name, piece.offsets, piece.shape]
            stored_name = per_rank_name(name, piece.rank) if is_own else name
            by_rank.setdefault(piece.rank, []).append((stored_name, shard))
    return by_rank


def _mark_omitted(snapshot: GatheredSnapshot, stored: _Stored, omission: Omission) -> _Stored:
    marked: _Stored = []
    with SnapshotFiles(snapshot.files) as sources:
        opened = {name: sources.open(name) for name in {one.file for _, one in stored if omission.applies_to(one)}}
        for name, shard in stored:
            content_id = omission.content_id(shard, opened[shard.file]) if omission.applies_to(shard) else None
            marked.append((name, shard._replace(digest=content_id or shard.digest)))
    return marked


def _is_omitted(shard: StoredShard) -> bool:
    return shard.digest.startswith(OMITTED)


def _whole_bytes(shard: StoredShard) -> int:
    """The size of a shard's content, also if the snapshot has omitted it."""
    return math.prod(shard.local) * dtype_of(shard.dtype, shard.name).itemsize


def _listings(catalog: Catalog) -> Iterator[tuple[str, int, bool]]:
    """Yield each tensor's name and layout, and whether the layout is that of the ranks' own copies."""
    for name, listing in catalog.shared.items():
        yield name, listing.layout, False
    for name, listings in catalog.per_rank.items():
        for listing in listings:
            yield name, listing.layout, True


def _write_file(snapshot: GatheredSnapshot, folder: StoragePath, rank: int, stored: _Stored) -> ShardFile:
    """Write one rank's file, in the form that the rank itself would have given it."""
    by_key: dict[str, tuple[str, StoredShard]] = {}
    omitted = [(name, shard) for name, shard in stored if _is_omitted(shard)]
    for name, shard in (pair for pair in stored if not _is_omitted(pair[1])):
        key = f"{name}@{shard.offsets}" if name in by_key else name  # a rank may store several parts of a tensor
        by_key[key] = name, shard
    entries = sort_entries(Entry(key, one.dtype, one.local, one.end - one.start) for key, (_, one) in by_key.items())
    ordered = [by_key[entry.name] for entry in entries]

    # The header states the size of the index, and the index states positions that follow the header.
    data_bytes = sum(entry.bytes for entry in entries)
    index_bytes = len(_index(ordered, omitted, start=10**18))
    metadata = {"format": "pt", "step": str(snapshot.key.step)}
    header = encode_header([*entries, Entry(INDEX, "U8", [index_bytes], index_bytes)], metadata)
    index = _index(ordered, omitted, start=len(header)).ljust(index_bytes)
    index_start = len(header) + data_bytes

    path = folder / f"rank-{rank}.safetensors"
    store = get_storage(folder)

    def write() -> None:
        with SnapshotFiles(snapshot.files) as sources, store.new_file(path, index_start + index_bytes) as file:
            file.write(memoryview(header))
            _copy([shard for _, shard in ordered], sources, file)
            file.write(memoryview(index))
            file.finish()

    store.retry(write)
    header_digest = digests.digest(memoryview(header))
    index_digest = digests.digest(memoryview(index))
    return ShardFile(path.name, index_start + index_bytes, header_digest, rank, index_start, index_digest)


def _index(ordered: _Stored, omitted: _Stored, start: int) -> bytes:
    listed = [(name, (0, 0, shard.offsets, shard.local, shard.digest)) for name, shard in omitted]
    for name, shard in ordered:
        end = start + shard.end - shard.start
        listed.append((name, (start, end, shard.offsets, shard.local, shard.digest)))
        start = end
    return encode_index(listed)


def _copy(shards: list[StoredShard], sources: SnapshotFiles, target: NewFile) -> None:
    """Raises DamagedError if a shard does not match its digest."""
    opened = {name: sources.open(name) for name in {shard.file for shard in shards}}
    for shard in shards:
        check = digests.Check(shard.digest)
        for block in read_blocks(opened[shard.file], shard.start, shard.end):
            check.update(block)
            target.write(block)
        if not check.passed():
            raise DamagedError(f"{shard.name} is corrupt in memory")


def _manifest(snapshot: GatheredSnapshot, headers: list[SlotHeader], name: str, files: list[ShardFile]) -> Manifest:
    export: dict[str, Any] = {}
    for header in reversed(headers):  # the lowest rank's prevails
        export |= header.get("export", {})
    return replace(
        snapshot.manifest,
        name=name,
        saved_at=current_timestamp(),
        files=files,
        values=snapshot.manifest.values | export,
        finite_loss=_is_finite(headers),
        versions={"torch": torch.__version__, "python": platform.python_version()},
    )


def _is_finite(headers: list[SlotHeader]) -> bool | None:
    known = [finite for header in headers if (finite := header.get("finite_loss")) is not None]
    return all(known) if known else None


def main() -> None:
    began = time.monotonic()
    directory = parse_location(env.get(env.CHECKPOINT_DIR))
    try:
        result = persist_newest(directory, env.get(env.JOB), env.get(env.NAME), int(sys.argv[1]))
    except OSError as error:
        result = {"error": str(explain_error(error, directory))}
    except CheckpointError as error:
        result = {"error": str(error)}
    print(json.dumps(result | {"seconds": time.monotonic() - began}))


if __name__ == "__main__":
    main()
