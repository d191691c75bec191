"""Assembles a snapshot from the memory of several nodes.

The nodes say only which slots they hold. Each rank then reads the header of one old rank's slot, wherever it is, and
the ranks build a catalog as they would for a checkpoint. A rank reads further headers only for shards that it needs.
A remote file is named `FILE@NODE` and is read through that node's agent.

An *old rank* is one of the attempt that took the snapshot, which may have had another world size. Its *part* is all its
shards, and its *slot* is its file in memory. A *sparse* slot is another node's copy that leaves out replicated shards.
The *catalog* says which old rank has which piece of each tensor.

A restore calls `describe_node` on each node, exchanges the results, and calls `merge_nodes` and `gather_snapshot`. It
then loads through `SnapshotReader`.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from zrun.core.errors import CheckpointError, describe_error
from zrun.core.storage.protocol import OpenFile
from zrun.formats.checkpoint.catalog import Piece
from zrun.formats.checkpoint.manifest import FORMAT, Chunk, Manifest, without_rank
from zrun.state.components.comparison import collect_catalog, compare_parts, stored_as
from zrun.state.components.merged_values import collect_values
from zrun.state.parts import Parts
from zrun.state.snapshot.index import AssembledSnapshot, RankSnapshot, SnapshotIndex, SnapshotKey, bare_manifest
from zrun.state.snapshot.open_files import SnapshotFiles, read_header
from zrun.state.tensors.frozen_sources import ModelFiles
from zrun.state.tensors.planner import FEW_WRITERS
from zrun.state.tensors.reader import CheckpointReader
from zrun.watch.objects.shards import Shard
from zrun.watch.rank.consensus import Consensus

Copies = dict[int, tuple[str, str]]
"""For each rank, the name and the checksum of its slot."""


def describe_node(memory: SnapshotIndex, key: SnapshotKey, node: int) -> dict[str, Any]:
    """List this node's files of a snapshot as JSON. Each of the "slots" is [rank, file, checksum, is sparse]."""
    slots = [
        [rank, slot.file, slot.seal, (key, rank) in memory.sparse] for rank, slot in memory.by_rank.get(key, {}).items()
    ]
    return {"node": node, "world": memory.worlds[key] if slots else 0, "slots": slots}


def merge_nodes(
    key: SnapshotKey, nodes: Sequence[Mapping[str, Any] | None], here: int, memory: SnapshotIndex
) -> SnapshotIndex:
    """Return an index of all nodes' slots. `nodes` has the results of `describe_node`, in which None is ignored.

    Of several slots for one rank, a complete one is preferred to a sparse one, and then one on this node, `here`.
    `memory` is this node's own index.
    """
    slots: Copies = {}
    merged = SnapshotIndex(files=memory.files)
    for node in sorted(filter(None, nodes), key=lambda listing: listing["node"] != here):
        suffix = "" if node["node"] == here else f"@{node['node']}"
        if node["slots"]:
            merged.worlds[key] = node["world"]
        for rank, file, seal, sparse in node["slots"]:
            if rank not in slots or ((key, rank) in merged.sparse and not sparse):
                slots[rank] = file + suffix, seal
                if sparse:
                    merged.sparse.add((key, rank))
                else:
                    merged.sparse.discard((key, rank))
    merged.by_rank[key] = _LazySlots(slots, memory.files, memory.by_rank.get(key, {}))
    return merged


class _LazySlots(Mapping[int, RankSnapshot]):
    """Reads a rank's file when it is first looked up, unless it is a `local` one. Raises OSError or CheckpointError."""

    def __init__(self, copies: Copies, paths: Mapping[str, str], local: Mapping[int, RankSnapshot]) -> None:
        self._copies = copies
        self._paths = paths
        self._parts = {rank: part for rank, part in local.items() if rank in copies and "@" not in copies[rank][0]}

    def __getitem__(self, rank: int) -> RankSnapshot:
        if rank not in self._parts:
            name, checksum = self._copies[rank]
            with SnapshotFiles(self._paths) as files:
                self._parts[rank] = RankSnapshot.of(read_header(files.open(name), name, checksum), name, checksum)
        return self._parts[rank]

    def __contains__(self, rank: object) -> bool:
        return rank in self._copies

    def __iter__(self) -> Iterator[int]:
        return iter(self._copies)

    def __len__(self) -> int:
        return len(self._copies)


@dataclass(frozen=True)
class GatheredSnapshot:
    """A restorable snapshot in the memory of several nodes. Its manifest has a catalog, which names old ranks."""

    key: SnapshotKey
    manifest: Manifest
    index: SnapshotIndex
    _parts: dict[int, RankSnapshot] = field(default_factory=dict)

    @property
    def files(self) -> dict[str, str]:
        return self.index.files

    def part(self, rank: int) -> RankSnapshot:
        """All shards of an old rank. Raises CheckpointError or OSError."""
        if rank not in self._parts:
            self._parts[rank] = self.index.part(self.key, rank)
        return self._parts[rank]


def gather_snapshot(consensus: Consensus, key: SnapshotKey, index: SnapshotIndex) -> GatheredSnapshot | str:
    """Collective. Return the snapshot `key` of a merged index, or on every rank the reason why it is incomplete.

    It plans as a save does, but writes nothing. Say that 2 ranks restore a snapshot of 4 old ranks:

    1. Rank 0 reads the headers of old ranks 0 and 2, and rank 1 those of 1 and 3. These are its `parts.own`, and the
       lists below have one item for each.
    2. `compare_parts` picks one old rank among those with equal shards. A plan's `writes` maps the index of each shard
       for which that old rank was picked to its name in the manifest.
    3. The `collect_` functions send those shards' metadata, and the state that is not tensors, to rank 0.
    4. `announce` runs its function on rank 0 alone, and gives the resulting manifest to all.
    """
    if key not in index.worlds:
        return "no node holds it"

    parts = Parts(consensus, index.worlds[key])
    problem = None
    own_parts: dict[int, RankSnapshot] = {}
    try:
        own_parts = {rank: index.part(key, rank) for rank in parts.own}
        metadata_by_part = [[shard.metadata for shard in part.shards] for part in own_parts.values()]
        digests = [dict(enumerate(shard.digest for shard in part.shards)) for part in own_parts.values()]
        values = [part.header["values"] for part in own_parts.values()]
        base_manifest = bare_manifest(key, own_parts[0].header, parts.count) if 0 in own_parts else None
    except Exception as error:  # perhaps written by another zrun version; the other ranks are waiting
        problem = describe_error(error)
    if failed := consensus.problems(problem):
        return failed[min(failed)]

    try:
        plans = compare_parts(parts, metadata_by_part, lambda _: digests, FEW_WRITERS)
        picked_shards = [
            [
                shard_metadata
                for index, name in plan.writes.items()
                if (shard_metadata := stored_as(shards[index], name))
            ]
            for shards, plan in zip(metadata_by_part, plans, strict=True)
        ]
        get_catalog = collect_catalog(parts, picked_shards)
        get_values = collect_values(parts, values, base_manifest.strategy if base_manifest else "")
        manifest_json = parts.announce(
            lambda: (
                base_manifest
                and replace(base_manifest, values=get_values(), catalog=get_catalog(), format=FORMAT).to_json()
            )
        )
    except CheckpointError as error:
        return str(error)
    return GatheredSnapshot(key, Manifest.from_json(manifest_json, rank=consensus.rank), index, own_parts)


class SnapshotReader(CheckpointReader):
    """Reads a snapshot from local and remote memory for one rank.

    The base class does the reading, and all members below override its own. It calls `_hold` on entering `with`. For
    each wanted shard, it asks `_chunks` for the stored byte ranges, and `_opened` for their files. Its own `_chunks`
    looks up the pieces in the catalog, and calls `_locate` to turn each into a byte range.
    """

    def __init__(self, snapshot: AssembledSnapshot | GatheredSnapshot, rank: int, world_size: int) -> None:
        super().__init__(Path("memory"), snapshot.manifest, rank, world_size)
        self._snapshot = snapshot
        self._snapshot_files = self._open.enter_context(SnapshotFiles(snapshot.files))

    @cached_property
    def model_files(self) -> ModelFiles:
        """The base model's files, in which to look for the frozen tensors that the snapshot omits."""
        old_rank = self._rank % self.manifest.world_size
        snapshot = self._snapshot
        part = snapshot.part(old_rank) if isinstance(snapshot, GatheredSnapshot) else snapshot.by_rank[old_rank]
        note = part.header.get("frozen")
        return ModelFiles(note["files"] if note else ())

    def _hold(self) -> None:
        """No lock is needed: the shim keeps the files open."""

    def _opened(self, name: str) -> OpenFile:
        return self._snapshot_files.open(name)

    def _chunks(self, name: str, shard: Shard) -> list[Chunk]:
        """Prefer this rank's old part to a replica's. It is usually local, and no node has to serve all ranks."""
        catalog = self.manifest.catalog
        old_rank = self._rank % self.manifest.world_size
        if isinstance(self._snapshot, GatheredSnapshot) and catalog is not None:
            stored = self._snapshot.part(old_rank).by_place.get((shard.name, shard.offsets, tuple(shard.local.shape)))
            # A shard that differed between the old ranks is restored per rank only if the world size is unchanged.
            if stored is not None and (self.same_world or not catalog.own(shard.name, old_rank)):
                return [stored.chunk]
        return super()._chunks(name, shard)

    def _locate(self, name: str, piece: Piece) -> Chunk:
        assert isinstance(self._snapshot, GatheredSnapshot)
        catalog = self.manifest.catalog
        tensor_name = name if catalog is not None and name in catalog.shared else without_rank(name)
        return self._snapshot.part(piece.rank).by_place[tensor_name, piece.offsets, piece.shape].chunk
