"""Decides which steps can be restored from what the ranks left in memory, and describes each as a manifest.

A *slot* is a file in memory with one rank's copy of one step. It counts once it is *sealed* with a checksum. A *mirror*
is another node's copy of a slot. A slot's header describes its shards thus:

    blocks, spans    the metadata of each shard that the slot stores, and its (start, end, digest)
    shared           (holder, metadata) of this rank's other shards, which another rank of its node stores for both
    absent           in a mirror, the indices of the blocks that were left out
    equal_on         (ranks, indices) for blocks that ranks on other hosts have too

A snapshot needs every rank's slot, but a slot may lack some of the rank's shards. A rank's *part* is the complete list,
with the place of each shard's bytes.

Take a DDP weight `w`, with ranks 0 and 1 on a node that is lost, and ranks 2 and 3 on a node that has their mirrors.
`SnapshotIndex.part` finds rank 1's `w` thus:

1. Rank 1's mirror lists `w` as shared, with the holder 0.
2. Rank 0's mirror has a block for `w`. It is absent, but equal on ranks 0 to 3.
3. Rank 2's slot has that block with the same digest, so the bytes are read from there.
"""

from bisect import bisect
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, NamedTuple

from zrun.core.errors import CheckpointError
from zrun.core.ipc.snapshots import SNAPSHOT_SLOTS, SlotHeader, label, read_sealed
from zrun.formats.checkpoint.catalog import Sizes, unpack_ranks
from zrun.formats.checkpoint.manifest import Chunk, Manifest, TensorEntry, per_rank_name
from zrun.state.components.merged_values import merge
from zrun.state.snapshot.files import SnapshotPaths
from zrun.state.tensors.families import ShardMetadata


class SnapshotKey(NamedTuple):
    """Identifies a snapshot."""

    attempt: int
    step: int

    @property
    def age(self) -> tuple[int, int]:
        """Sorts the newest step first."""
        return -self.step, -self.attempt


Place = tuple[str, Sizes, Sizes]
"""Identifies a shard on any rank: its tensor's name, its offsets in that tensor, and its own shape."""


class StoredShard(NamedTuple):
    """A shard's metadata and the location of its bytes. `shape` is the whole tensor's, and `local` the shard's."""

    name: str
    dtype: str
    shape: list[int]
    offsets: list[int]
    local: list[int]
    copies: str
    """How it relates to the same shard on other ranks, such as being kept equal by DDP. A value of Replication."""
    file: str = ""
    """The slot that has the bytes, at [start, end). Empty if a mirror has left them out."""
    start: int = 0
    end: int = 0
    digest: str = ""

    @property
    def place(self) -> Place:
        return self.name, tuple(self.offsets), tuple(self.local)

    @property
    def metadata(self) -> ShardMetadata:
        """The description by which shards of different ranks are matched.

        A `tag` would keep shards with different `copies` apart. Here their digests alone decide, so it is empty.
        """
        return ShardMetadata(self.name, self.dtype, tuple(self.shape), tuple(self.offsets), tuple(self.local), tag="")

    @property
    def chunk(self) -> Chunk:
        """The shard as a manifest lists it."""
        return Chunk(self.file, self.start, self.end, self.offsets, self.local, self.digest)


@dataclass(frozen=True)
class RankSnapshot:
    """The content of one slot, or a rank's whole part. A part may span several slots, and has no `file` or `seal`."""

    header: SlotHeader
    shards: list[StoredShard]
    file: str = ""
    seal: str = ""

    @classmethod
    def of(cls, header: SlotHeader, file: str, seal: str) -> "RankSnapshot":
        """Describe the slot `file` from its header."""
        shards = _stored_shards(header["blocks"], header["spans"], file)
        for index in header.get("absent", ()):
            shards[index] = shards[index]._replace(file="")
        return cls(header, shards, file, seal)

    @cached_property
    def by_place(self) -> dict[Place, StoredShard]:
        return {shard.place: shard for shard in self.shards}

    @cached_property
    def replicas(self) -> dict[Place, list[int]]:
        """For shards that other nodes store too, the ranks that had the same content."""
        groups = [(unpack_ranks(packed), indices) for packed, indices in self.header.get("equal_on", ())]
        return {self.shards[index].place: ranks for ranks, indices in groups for index in indices}


@dataclass(frozen=True)
class AssembledSnapshot:
    """A restorable snapshot on one node: the part of each of its ranks, and the path of each file in it."""

    key: SnapshotKey
    by_rank: Mapping[int, RankSnapshot]
    world_size: int
    files: dict[str, str]

    @cached_property
    def manifest(self) -> Manifest:
        """Built on demand, because a restore finds several snapshots and usually reads only one."""
        return _manifest(self.key, self.by_rank, self.world_size)


@dataclass(slots=True)
class SnapshotIndex:
    """An index of one job's snapshots in memory."""

    by_rank: dict[SnapshotKey, Mapping[int, RankSnapshot]] = field(default_factory=dict)
    """`by_rank[key][rank]` is a slot. In an index of several nodes (merge.py), a lookup may read from another node."""
    files: dict[str, str] = field(default_factory=dict)
    """The path of each slot, by the file name under which a manifest refers to it."""
    worlds: dict[SnapshotKey, int] = field(default_factory=dict)
    """How many ranks the attempt had."""
    sparse: set[tuple[SnapshotKey, int]] = field(default_factory=set)
    """The (snapshot, rank) of each slot that is a mirror with absent shards."""

    def newest_keys(self) -> list[SnapshotKey]:
        """Return the snapshot keys, newest first."""
        return sorted(self.by_rank, key=lambda key: key.age)

    def assemble(self, key: SnapshotKey, ranks: Iterable[int]) -> AssembledSnapshot | str:
        """Return the snapshot `key` for these ranks, or the reason why it is incomplete."""
        try:
            return AssembledSnapshot(key, {rank: self.part(key, rank) for rank in ranks}, self.worlds[key], self.files)
        except CheckpointError as error:
            return str(error)

    def part(self, key: SnapshotKey, rank: int) -> RankSnapshot:
        """All shards of a rank, also those that replicas stored for it. Raises CheckpointError if any is missing."""
        slots = self.by_rank[key]
        if rank not in slots:
            raise CheckpointError(f"rank {rank} has no sealed snapshot of that step")

        rank_slot = slots[rank]
        shards = [self._locate_bytes(key, rank, shard) for shard in rank_slot.shards]
        for holder, metadata in rank_slot.header.get("shared", ()):
            name, _dtype, _shape, offsets, local, _copies = metadata
            shard = slots[holder].by_place.get((name, tuple(offsets), tuple(local))) if holder in slots else None
            if shard is None:
                raise CheckpointError(f"rank {rank} shares its snapshot with rank {holder}, which has not sealed it")
            shards.append(self._locate_bytes(key, holder, shard))
        return RankSnapshot(rank_slot.header, shards)

    def _locate_bytes(self, key: SnapshotKey, rank: int, shard: StoredShard) -> StoredShard:
        """Return the shard with the location of its bytes. If its mirror omits them, find them in a replica's slot."""
        if shard.file:
            return shard

        slots = self.by_rank[key]
        ranks = slots[rank].replicas.get(shard.place, [])
        # Begin after `rank`, and wrap around: rank 2 of [0, 2, 4, 6] tries 4, 6 and then 0.
        start = bisect(ranks, rank)
        for distance in range(len(ranks)):
            other = ranks[(start + distance) % len(ranks)]
            if other in slots and (key, other) not in self.sparse:
                replica = slots[other].by_place.get(shard.place)
                if replica is not None and replica.digest == shard.digest:
                    return shard._replace(file=replica.file, start=replica.start, end=replica.end)
        raise CheckpointError(f"rank {rank} has only a mirror without {shard.name}, which no replica still holds")


def build_index(paths_by_rank: Mapping[int, SnapshotPaths], job: str) -> SnapshotIndex:
    """Index the snapshots of `job` on this node. `paths_by_rank` has the paths of each rank's slots."""
    by_rank: dict[SnapshotKey, dict[int, RankSnapshot]] = {}
    snapshot_index = SnapshotIndex()
    for rank, paths in paths_by_rank.items():
        for slot_name, slot_path in zip(SNAPSHOT_SLOTS, paths, strict=True):
            sealed = read_sealed(slot_path)
            if sealed is None or (header := sealed.header)["job"] != job or header["rank"] != rank:
                continue

            file = label(rank, slot_name)
            snapshot_index.files[file] = slot_path
            key = SnapshotKey(int(header["attempt"]), int(header["step"]))
            by_rank.setdefault(key, {})[rank] = RankSnapshot.of(header, file, sealed.seal)
            snapshot_index.worlds[key] = int(header["world_size"])
            if header.get("absent"):
                snapshot_index.sparse.add((key, rank))
            else:
                # Both slots of a rank may have this step. This complete one has then just replaced the other.
                snapshot_index.sparse.discard((key, rank))
    snapshot_index.by_rank.update(by_rank)
    return snapshot_index


def _stored_shards(described: Sequence[Sequence[Any]], spans: Sequence[Sequence[Any]], file: str) -> list[StoredShard]:
    return [
        StoredShard(name, dtype, shape, offsets, local, copies, file=file, start=start, end=end, digest=digest)
        for (name, dtype, shape, offsets, local, copies), (start, end, digest) in zip(described, spans, strict=True)
    ]


def _manifest(key: SnapshotKey, by_rank: Mapping[int, RankSnapshot], world_size: int) -> Manifest:
    """Describe the ranks' shards and values as one manifest.

    Equal shards of several ranks are listed once. If a rank's shard differs from a lower rank's, as the statistics of a
    BatchNorm may, it is listed under a name that includes its rank.
    """
    tensors: dict[str, TensorEntry] = {}
    digests: dict[Place, str] = {}
    for rank in sorted(by_rank):
        for place, shard in by_rank[rank].by_place.items():
            if shard.name not in tensors:
                tensors[shard.name] = TensorEntry(shard.dtype, shard.shape, [])
            entry = tensors[shard.name]
            has_other_form = (entry.dtype, entry.shape) != (shard.dtype, shard.shape)
            has_other_content = digests.get(place, shard.digest) != shard.digest
            if has_other_form or has_other_content:
                per_rank_entry = TensorEntry(shard.dtype, shard.shape, [])
                tensors.setdefault(per_rank_name(shard.name, rank), per_rank_entry).chunks.append(shard.chunk)
            elif place not in digests:
                digests[place] = shard.digest
                entry.chunks.append(shard.chunk)

    bare = bare_manifest(key, by_rank[min(by_rank)].header, world_size)
    # The values are the parts of the state that are not tensors.
    values = merge([(by_rank[rank].header["values"], [rank]) for rank in sorted(by_rank)], bare.strategy)
    return replace(bare, tensors=tensors, values=values)


def bare_manifest(key: SnapshotKey, first: SlotHeader, world_size: int) -> Manifest:
    """A snapshot's manifest without tensors and values, from the header of its first rank."""
    return Manifest(
        job=first["job"],
        name="",
        attempt=key.attempt,
        step=key.step,
        batch=first["batch"],
        world_size=world_size,
        strategy=first["strategy"],
        saved_at="",
        files=[],
        tensors={},
        values={},
        cursor=first["cursor"],
        fingerprint=first["fingerprint"],
    )
