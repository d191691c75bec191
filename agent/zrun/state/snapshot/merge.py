"""Assembles a snapshot from the memory of several nodes.

The nodes say only which slots they hold. Each rank then reads the header of one old rank's slot, wherever it is, and
the ranks build a catalog as they would for a checkpoint. A rank reads further headers only for shards that it needs.
A remote file is named `FILE@NODE` and is read through that node's agent.

An *old rank* is one of the attempt that took the snapshot, which may have had another world size. Its *part* is all its
shards, and its *slot* is its file in memory. The *catalog* says which old rank has which piece of each tensor.

A restore calls `describe_node` on each node, exchanges the results, and calls `merge_nodes` and `gather_snapshot`. It
then loads through `SnapshotReader`.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from zrun.core.errors import CheckpointError, describe_error
from zrun.core.storage.protocol import OpenFile
from zrun.formats.checkpoint.catalog import Piece
from zrun.formats.checkpoint.manifest import FORMAT, Chunk, Manifest, without_rank
from zrun.state.components.comparison import collect_catalog, compare_parts, stored_as
from zrun.state.components.merged_values import collect_values
from zrun.state.parts import Parts
from zrun.state.snapshot.contents import RankSnapshot, SnapshotKey
from zrun.state.snapshot.index import AssembledSnapshot, SnapshotIndex
from zrun.state.snapshot.manifests import bare_manifest
from zrun.state.snapshot.open_files import SnapshotFiles, read_header
from zrun.state.tensors.families import ShardMetadata
from zrun.state.tensors.frozen_sources import ModelFiles
from zrun.state.tensors.planner import FEW_WRITERS, Comparison
from zrun.state.tensors.reader import CheckpointReader
from zrun.watch.objects.shards import Shard
from zrun.watch.rank.consensus import Consensus


class _ListedSlot(NamedTuple):
    """What a node says about one of its slots. It travels as a JSON list."""

    rank: int
    file: str
    checksum: str
    is_sparse: bool
    """The slot is a backup of another node's, and leaves out the replicated shards."""


def describe_node(memory: SnapshotIndex, key: SnapshotKey, node: int) -> dict[str, Any]:
    """List this node's slots of a snapshot as JSON."""
    slots = [
        _ListedSlot(rank, slot.file, slot.seal, is_sparse=(key, rank) in memory.sparse)
        for rank, slot in memory.by_rank.get(key, {}).items()
    ]
    return {"node": node, "world": memory.worlds[key] if slots else 0, "slots": slots}


def merge_nodes(
    key: SnapshotKey, nodes: Sequence[Mapping[str, Any] | None], here: int, memory: SnapshotIndex
) -> SnapshotIndex:
    """Return an index of all nodes' slots. `nodes` has the results of `describe_node`, in which None is ignored.

    Of several slots for one rank, a complete one is preferred to a sparse one, and then one on this node, `here`.
    `memory` is this node's own index.
    """
    slots: dict[int, _ListedSlot] = {}
    merged = SnapshotIndex(files=memory.files)
    this_node_first = sorted(filter(None, nodes), key=lambda listing: listing["node"] != here)
    for listing in this_node_first:
        suffix = "" if listing["node"] == here else f"@{listing['node']}"
        if listing["slots"]:
            merged.worlds[key] = listing["world"]
        for rank, file, checksum, is_sparse in listing["slots"]:
            if rank not in slots or (slots[rank].is_sparse and not is_sparse):
                slots[rank] = _ListedSlot(rank, file + suffix, checksum, is_sparse)

    merged.sparse = {(key, slot.rank) for slot in slots.values() if slot.is_sparse}
    merged.by_rank[key] = _LazySlots(slots, memory.files, memory.by_rank.get(key, {}))
    return merged


class _LazySlots(Mapping[int, RankSnapshot]):
    """The snapshot of each old rank. Looking one up may raise OSError or CheckpointError.

    The headers of this node's slots, `local`, have been read already. A remote one is fetched at its first lookup.
    """

    def __init__(
        self, slots: dict[int, _ListedSlot], paths: Mapping[str, str], local: Mapping[int, RankSnapshot]
    ) -> None:
        self._slots = slots
        self._paths = paths
        self._parts = {rank: part for rank, part in local.items() if rank in slots and "@" not in slots[rank].file}

    def __getitem__(self, rank: int) -> RankSnapshot:
        if rank not in self._parts:
            _, name, checksum, _ = self._slots[rank]
            with SnapshotFiles(self._paths) as files:
                self._parts[rank] = RankSnapshot.of(read_header(files.open(name), name, checksum), name, checksum)
        return self._parts[rank]

    def __contains__(self, rank: object) -> bool:
        return rank in self._slots

    def __iter__(self) -> Iterator[int]:
        return iter(self._slots)

    def __len__(self) -> int:
        return len(self._slots)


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

    The ranks divide the old ranks among them. If 2 ranks restore a snapshot of 4, rank 0 reads the headers of old ranks
    0 and 2, which are its `parts.own`. From all headers, the ranks then build the manifest that a save would have had.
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
    # All ranks exchange their problems, and return that of the lowest rank that has one.
    if failed := consensus.problems(problem):
        return failed[min(failed)]

    try:
        # Several old ranks may hold equal shards, as under DDP. The plans pick one holder of each for the catalog.
        # A save would compute the digests on request, but here the headers have all of them.
        plans = compare_parts(parts, metadata_by_part, digests_of=lambda _: digests, most_writers=FEW_WRITERS)
        picked = [_picked_shards(shards, plan) for shards, plan in zip(metadata_by_part, plans, strict=True)]
        manifest_json = _complete_manifest(parts, base_manifest, picked, values)
    except CheckpointError as error:
        return str(error)
    return GatheredSnapshot(key, Manifest.from_json(manifest_json, rank=consensus.rank), index, own_parts)


def _picked_shards(shards: Sequence[ShardMetadata], plan: Comparison) -> list[ShardMetadata]:
    """Return the shards that the catalog lists for one old rank: those that it would write in a save, unless empty."""
    listed = (stored_as(shards[index], name) for index, name in plan.writes.items())
    return [shard for shard in listed if shard is not None]


def _complete_manifest(
    parts: Parts, base: Manifest | None, shards: list[list[ShardMetadata]], values: list[Any]
) -> Any:
    """Have rank 0 add all parts' shards and non-tensor `values` to its `base`. Return that as JSON on every rank."""
    get_catalog = collect_catalog(parts, shards)
    get_values = collect_values(parts, values, base.strategy if base else "")

    def build_on_rank_zero() -> Any:
        assert base is not None
        return replace(base, values=get_values(), catalog=get_catalog(), format=FORMAT).to_json()

    return parts.announce(build_on_rank_zero)


class SnapshotReader(CheckpointReader):
    """Reads a snapshot from local and remote memory for one rank.

    The base class does the reading. These overrides tell it where the files and the *chunks*, or byte ranges, are.
    An AssembledSnapshot is wholly on this node, and a GatheredSnapshot is spread over several.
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
        """Return the byte ranges from which to fill `shard`.

        If the corresponding old rank has exactly this shard, read that copy, whichever holder the catalog names. It is
        usually local, and no node then has to serve all ranks.
        """
        catalog = self.manifest.catalog
        old_rank = self._rank % self.manifest.world_size
        if isinstance(self._snapshot, GatheredSnapshot) and catalog is not None:
            stored = self._snapshot.part(old_rank).by_place.get((shard.name, shard.offsets, tuple(shard.local.shape)))
            # `catalog.own` means that this old rank's values differed from its peers', as batch-norm statistics do.
            # Such a copy is used only if the world size is unchanged.
            if stored is not None and (self.same_world or not catalog.own(shard.name, old_rank)):
                return [stored.chunk]
        return super()._chunks(name, shard)

    def _locate(self, name: str, piece: Piece) -> Chunk:
        """Return the chunk for a piece that the base class has found in the catalog."""
        assert isinstance(self._snapshot, GatheredSnapshot)
        catalog = self.manifest.catalog
        # The catalog may say `running_mean#rank-3`, where that rank's slot says just `running_mean`.
        tensor_name = name if catalog is not None and name in catalog.shared else without_rank(name)
        return self._snapshot.part(piece.rank).by_place[tensor_name, piece.offsets, piece.shape].chunk
