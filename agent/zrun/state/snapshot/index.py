"""Lists the snapshots that the ranks have left in memory, and finds the bytes of each rank's shards in them.

A *slot* is a file in memory with one rank's copy of one step, and a *mirror* is another node's copy of a slot. Equal
shards are not stored in every slot, so a rank's complete list of shards, its *part*, may span several.

Take a DDP weight `w`, with ranks 0 and 1 on a node that is lost, and ranks 2 and 3 on a node that has their mirrors.
`SnapshotIndex.part` finds rank 1's `w` thus:

1. Rank 1's mirror lists `w` as "shared": rank 0, its *holder*, has stored it for both.
2. Rank 0's mirror lists `w` as "absent": the bytes were left out, because ranks 2 and 3 have equal ones.
3. Rank 2's slot has `w` with the same digest, so the bytes are read from there.
"""

from bisect import bisect
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property

from zrun.core.errors import CheckpointError
from zrun.core.ipc.snapshots import SNAPSHOT_SLOTS, read_sealed, snapshot_file_name
from zrun.formats.checkpoint.manifest import Manifest
from zrun.state.snapshot.contents import RankSnapshot, SnapshotKey, StoredShard
from zrun.state.snapshot.files import SnapshotPaths
from zrun.state.snapshot.manifests import build_manifest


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
        return build_manifest(self.key, self.by_rank, self.world_size)


@dataclass(slots=True)
class SnapshotIndex:
    """An index of one job's snapshots in memory."""

    by_rank: dict[SnapshotKey, Mapping[int, RankSnapshot]] = field(default_factory=dict)
    """`by_rank[key][rank]` is a slot. In an index of several nodes (merge.py), a lookup may read from another node."""
    files: dict[str, str] = field(default_factory=dict)
    """The path of each slot, by the file name under which a manifest refers to it."""
    world_sizes: dict[SnapshotKey, int] = field(default_factory=dict)
    """How many ranks the attempt had."""
    sparse_mirrors: set[tuple[SnapshotKey, int]] = field(default_factory=set)
    """The (snapshot, rank) of each slot that is a mirror with absent shards."""

    def newest_keys(self) -> list[SnapshotKey]:
        """Return the snapshot keys, newest first."""
        return sorted(self.by_rank, key=lambda key: key.newest_first_key)

    def assemble(self, key: SnapshotKey, ranks: Iterable[int]) -> AssembledSnapshot | str:
        """Return the snapshot `key` for these ranks, or the reason why it is incomplete."""
        try:
            return AssembledSnapshot(
                key, {rank: self.part(key, rank) for rank in ranks}, self.world_sizes[key], self.files
            )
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
            name, _dtype, _shape, offsets, local_shape, _copies = metadata
            # A shard's *place* says which piece of which tensor it is, and so is the same in every slot.
            shard = slots[holder].by_place.get((name, tuple(offsets), tuple(local_shape))) if holder in slots else None
            if shard is None:
                raise CheckpointError(f"rank {rank} shares its snapshot with rank {holder}, which has not sealed it")
            shards.append(self._locate_bytes(key, holder, shard))
        return RankSnapshot(rank_slot.header, shards)

    def _locate_bytes(self, key: SnapshotKey, rank: int, shard: StoredShard) -> StoredShard:
        """Return the shard with the location of its bytes. If its mirror omits them, find them in a replica's slot."""
        if shard.file:
            return shard

        slots = self.by_rank[key]
        replica_ranks = slots[rank].replicas.get(shard.place, [])
        # Begin after `rank`, and wrap around: rank 2 of [0, 2, 4, 6] tries 4, 6 and then 0.
        start = bisect(replica_ranks, rank)
        for distance in range(len(replica_ranks)):
            other = replica_ranks[(start + distance) % len(replica_ranks)]
            # Skip the other mirrors with absent shards, since they may lack these bytes too.
            if other in slots and (key, other) not in self.sparse_mirrors:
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
            sealed = read_sealed(slot_path)  # None unless a checksum, its seal, marks the slot as complete
            if sealed is None or (header := sealed.header)["job"] != job or header["rank"] != rank:
                continue  # it is empty, half written, or left over from another job or rank

            file = snapshot_file_name(rank, slot_name)
            snapshot_index.files[file] = slot_path
            key = SnapshotKey(int(header["attempt"]), int(header["step"]))
            by_rank.setdefault(key, {})[rank] = RankSnapshot.of(header, file, sealed.seal)
            snapshot_index.world_sizes[key] = int(header["world_size"])
            if header.get("absent"):
                snapshot_index.sparse_mirrors.add((key, rank))
            else:
                # Both slots of a rank may have this step. This complete one has then just replaced the other.
                snapshot_index.sparse_mirrors.discard((key, rank))
    snapshot_index.by_rank.update(by_rank)
    return snapshot_index
