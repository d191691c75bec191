"""Stores the state in which the ranks have left their loop early, without a message between them.

Another rank may have failed, or may still be training, so the collectives of an ordinary save could wait for ever.

1. `copy_part` copies a rank's *part* to host memory. Of the shards that are probably equal on several ranks, it takes
   only this rank's share. It notes the checksum of every shard.
2. `PartWriter.write` puts the part into a folder that all ranks use, and then its description.
3. The rank that finds all descriptions commits the folder like a draft, if the checksums prove the state complete.

The manifest is marked `left_early`, so that no restart uses it: the last step may be half done.
"""

import json
import platform
import secrets
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

import torch

from zrun.core.errors import CheckpointError
from zrun.core.release import RELEASE, stamp
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath
from zrun.formats.checkpoint.directory import CheckpointInfo, folder_name, newest_complete, scan
from zrun.formats.checkpoint.drafts import Draft, Layout, Receipt
from zrun.formats.checkpoint.file_index import INDEX, encode_index
from zrun.formats.checkpoint.leftovers import list_unfinished
from zrun.formats.checkpoint.manifest import FORMAT, Omitted, ShardFile, per_rank_name
from zrun.restart.models.checksums import checksums
from zrun.restart.script_saves.keeping.copies import copies_of
from zrun.state.components.comparison import collect_catalog, stored_as
from zrun.state.components.merged_values import merge
from zrun.state.disk import commit, fencing
from zrun.state.disk.milestones import DefaultMilestones, RoomForSave
from zrun.state.disk.write_errors import lacks_room, make_disk_full_error
from zrun.state.parts import Parts
from zrun.state.snapshot.contents import SnapshotKey
from zrun.state.snapshot.manifests import bare_manifest
from zrun.state.tensors.families import PER_RANK, ShardMetadata, describe_shard
from zrun.state.tensors.planner import Ranks
from zrun.state.tensors.safetensors_file import Span, write
from zrun.state.tensors.staging import StagingBuffers
from zrun.watch.objects.shards import Replication, Shard
from zrun.watch.rank.consensus import Consensus
from zrun.watch.rank.context import current_rank

_NUMBER: Final = ".00"
"""Keeps the folder's name apart from those of the attempt's drafts and saves, which have 0, 1, 2 and so on."""
_LAYOUT: Final = "left-early"
_DESCRIPTION: Final = "layout-"


class IncompleteStateError(Exception):
    """The ranks' parts do not make a state that is worth storing. The storage is not at fault."""


@dataclass(slots=True)
class FinalPart:
    """One rank's part. `header` is like that of a snapshot. With a `refusal`, there are no shards."""

    header: dict[str, Any]
    refusal: str = ""
    listed: list[tuple[ShardMetadata, str, bool]] = field(default_factory=list)
    """Each of the rank's shards, with its checksum, and whether the rank writes it."""
    copies: list[Shard] = field(default_factory=list)

    @property
    def bytes(self) -> int:
        return sum(shard.bytes for shard in self.copies)


def choose_shards(
    shards: Sequence[Shard], rank: int, earlier: Sequence[tuple[ShardMetadata, Ranks]], steady: set[str]
) -> list[int]:
    """Return the indices of the shards that `rank` writes. A wrong guess here is found at the commit.

    `earlier` has the shards of the last comparison, each with the ranks on which it was equal. That is taken to hold
    still for what DDP or a mesh keeps equal, and for the `steady` names. An optimizer's state may be newer than the
    comparison, and then goes by the parameters of its shape.
    """
    by_place = {(shard.name, shard.offsets, shard.local): ranks for shard, ranks in earlier}
    by_shape: dict[tuple[Any, ...], set[Ranks]] = {}
    for known, ranks in earlier:
        if known.tag == Replication.EQUAL:
            by_shape.setdefault((known.shape, known.offsets, known.local), set()).add(ranks)

    def writer_of(shard: Shard) -> int:
        local = tuple(shard.local.shape)
        ranks = by_place.get((shard.name, shard.offsets, local))
        if shard.copies is Replication.EQUAL and ranks is None:
            groups = by_shape.get((shard.shape, shard.offsets, local), set())
            ranks = next(iter(groups)) if len(groups) == 1 else None
        if ranks is None or not (shard.copies is Replication.EQUAL or shard.name in steady):
            return rank
        return ranks[zlib.crc32(shard.key.encode()) % len(ranks)]

    return [index for index, shard in enumerate(shards) if writer_of(shard) == rank]


def copy_part(header: dict[str, Any], shards: Sequence[Shard], chosen: list[int], buffers: StagingBuffers) -> FinalPart:
    """Raises CheckpointError."""
    part = FinalPart(header)
    tensors = buffers.copy({index: shards[index] for index in chosen})
    for index, (shard, checksum) in enumerate(zip(shards, checksums([shard.local for shard in shards]), strict=True)):
        metadata = describe_shard(shard)
        if stored_as(metadata, shard.name) is None:  # an empty piece of a tensor
            continue
        part.listed.append((metadata, checksum, index in tensors))
        if index in tensors:
            part.copies.append(replace(shard, local=tensors[index]))
    return part


class PartWriter:
    """Writes one rank's part. `name` is the job's."""

    def __init__(self, directory: StoragePath, name: str, part: FinalPart) -> None:
        self._directory = directory
        self._store = get_storage(directory)
        self._name = name
        self._part = part
        self._job = part.header["job"]
        self._key = SnapshotKey(part.header["attempt"], part.header["step"])

    def write(self, milestones: DefaultMilestones | None) -> CheckpointInfo | None:
        """Return the checkpoint if this was the last part. Raises OSError, CheckpointError or IncompleteStateError."""
        if other_jobs := set(fencing.read_owners(self._directory).values()) - {self._job, None}:
            raise CheckpointError(f"another run, {other_jobs.pop()}, has claimed {self._directory}")
        suffix = "" if commit.commits_by_manifest(self._directory) else ".tmp"
        name = f"{folder_name(self._key.step)}.attempt-{self._key.attempt}{_NUMBER}{suffix}"
        draft = Draft(self._directory / name)

        part = self._part
        try:
            if part.copies:
                self._write_making_room(draft, milestones)
        except (OSError, CheckpointError):
            # The last rank then removes the others' files. This rank's error is the one that the user needs.
            with suppress(OSError, IncompleteStateError):
                self._add_description(draft, FinalPart(part.header, refusal="its part could not be written"))
            raise
        return self._add_description(draft, part)

    def _write_making_room(self, draft: Draft, milestones: DefaultMilestones | None) -> None:
        room = None
        if isinstance(self._directory, Path):
            room = RoomForSave(self._directory, self._part.bytes, milestones, copies_of(current_rank()))
        while True:
            try:
                self._write_file(draft)
            except (OSError, CheckpointError) as error:
                if room is None or not lacks_room(error) or not room.make():
                    raise
            else:
                return

    def _write_file(self, draft: Draft) -> None:
        part = self._part
        rank = part.header["rank"]
        free = self._store.free_bytes(self._directory)
        if 0 <= free < part.bytes:
            raise make_disk_full_error(self._directory, part.bytes, free)

        by_key: dict[str, Shard] = {}
        for shard in part.copies:
            by_key[shard.key if shard.name in by_key else shard.name] = shard

        def index(spans: Mapping[str, Span]) -> bytes:
            # Only the commit finds out which shards are this rank's own copies, so each is listed under both names.
            return encode_index(
                (name, (spans[key].start, spans[key].end, shard.offsets, shard.local.shape, spans[key].digest))
                for key, shard in by_key.items()
                for name in (shard.name, per_rank_name(shard.name, rank))
            )

        path = draft.path_for(rank, secrets.token_hex(4))
        tensors = {key: shard.local for key, shard in by_key.items()}
        metadata = {"format": "pt", "step": str(self._key.step)}
        draft.create_folder()
        try:
            file = self._store.retry(lambda: write(path, tensors, metadata, index=index))
        except BaseException:
            with suppress(OSError):
                self._store.remove(path)
            raise
        written = ShardFile(path.name, file.bytes, file.digest, rank, file.spans[INDEX].start, file.spans[INDEX].digest)
        draft.add(Receipt(_LAYOUT, written, Omitted(0, [])))

    def _add_description(self, draft: Draft, part: FinalPart) -> CheckpointInfo | None:
        description = stamp({"header": part.header, "refusal": part.refusal, "listed": part.listed})
        self._store.create(
            draft.folder / f"{_DESCRIPTION}{part.header['rank']:x}.json", json.dumps(description).encode()
        )
        # Ranks that have left at another step have used another folder.
        folders = [
            folder
            for folder, _, attempt in list_unfinished(self._directory)
            if attempt == self._key.attempt and folder.name.removesuffix(".tmp").endswith(_NUMBER)
        ]
        try:
            paths = [folder / name for folder in folders for name in self._store.files(folder) if _describes(name)]
            if len(paths) < part.header["world_size"]:
                return None
            return self._commit(draft, [json.loads(self._store.read(path)) for path in paths])
        except (FileNotFoundError, json.JSONDecodeError):
            # Another rank has finished at the same time, and is ahead of this one or will follow it.
            # If it has renamed the folder, this rank's own try has created an empty one again.
            if isinstance(draft.folder, Path):
                with suppress(OSError):
                    draft.folder.rmdir()
            return None
        except IncompleteStateError:
            for folder in folders:
                with suppress(OSError):
                    self._store.remove_all(folder)
            raise

    def _commit(self, draft: Draft, descriptions: list[dict[str, Any]]) -> CheckpointInfo | None:
        descriptions.sort(key=lambda description: description["header"]["rank"])
        headers = [description["header"] for description in descriptions]
        for rank, description in enumerate(descriptions):
            if description["refusal"]:
                raise IncompleteStateError(f"on rank {rank}, {description['refusal']}")
        if len(steps := {header["step"] for header in headers}) > 1:
            raise IncompleteStateError(f"the ranks have left it at different steps, from {min(steps)} to {max(steps)}")
        if (newest_complete(self._directory, self._job) or 0) >= self._key.step:
            self._store.remove_all(draft.folder)  # an ordinary save has this step
            return None

        stored = _find_stored([description["listed"] for description in descriptions])
        bare = bare_manifest(self._key, headers[0], len(headers))
        values = merge([(header["values"], [rank]) for rank, header in enumerate(headers)], bare.strategy)
        for header in reversed(headers):  # the lowest rank's prevails
            values |= header["export"]
        losses = [header["finite_loss"] for header in headers if header["finite_loss"] is not None]
        manifest = replace(
            bare,
            name=self._name,
            values=values,
            catalog=collect_catalog(Parts(Consensus(0, 1), len(headers)), stored)(),
            format=FORMAT,
            finite_loss=all(losses) if losses else None,
            versions={"zrun": RELEASE, "torch": torch.__version__, "python": platform.python_version()},
            left_early=True,
        )
        writers = [
            rank
            for rank, description in enumerate(descriptions)
            if any(is_written for _, _, is_written in description["listed"])
        ]
        draft.commit(Layout(_LAYOUT, manifest, writers))
        checkpoints = scan(self._directory, tensors=False)
        return next((save for save in checkpoints if save.step == manifest.step and save.is_left_early), None)


def _describes(name: str) -> bool:
    return name.startswith(_DESCRIPTION) and name.endswith(".json")


def _find_stored(listed_by_rank: Sequence[Sequence[Sequence[Any]]]) -> list[list[ShardMetadata]]:
    """Return the catalog's entries for each rank, as a save would have them. Raises IncompleteStateError.

    The lowest holder's shard is the common copy, and may come from any rank that has written the same. A rank whose
    shard differs gets its own copy. What else the ranks have written stays unlisted.
    """
    stored: list[list[ShardMetadata]] = [[] for _ in listed_by_rank]
    common_forms: dict[str, tuple[Any, ...]] = {}
    common_checksums: dict[tuple[Any, ...], str] = {}
    supplied: set[tuple[Any, ...]] = set()
    for rank, listed in enumerate(listed_by_rank):
        for (name, dtype, shape, offsets, local, tag), checksum, is_written in listed:
            shard = ShardMetadata(name, dtype, tuple(shape), tuple(offsets), tuple(local), tag="")
            place = (name, shard.offsets, shard.local)
            has_common_form = common_forms.setdefault(name, (dtype, shape)) == (dtype, shape)
            if has_common_form and common_checksums.setdefault(place, checksum) == checksum:
                if is_written and place not in supplied:
                    supplied.add(place)
                    stored[rank].append(shard)
            elif not is_written:
                raise IncompleteStateError(f"{name} has come to differ between the ranks")
            elif tag != Replication.FIRST or not has_common_form:  # DDP overwrites such a buffer with a lower rank's
                stored[rank].append(shard._replace(tag=PER_RANK))

    if missing := [name for name, _, _ in common_checksums.keys() - supplied]:
        raise IncompleteStateError(f"{min(missing)} has come to differ between the ranks")
    return stored
