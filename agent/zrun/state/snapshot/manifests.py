"""Describes a snapshot in memory as a manifest, so that it can be read like a checkpoint."""

from collections.abc import Mapping
from dataclasses import replace

from zrun.core.ipc.snapshots import SlotHeader
from zrun.formats.checkpoint.manifest import Manifest, TensorEntry, per_rank_name
from zrun.state.components.merged_values import merge
from zrun.state.snapshot.contents import Place, RankSnapshot, SnapshotKey


def build_manifest(key: SnapshotKey, by_rank: Mapping[int, RankSnapshot], world_size: int) -> Manifest:
    """Describe the ranks' shards and values as one manifest.

    Equal shards of several ranks are listed once. If a rank's shard differs from a lower rank's, as the statistics of a
    BatchNorm may, it is listed under a name that includes its rank.
    """
    tensors: dict[str, TensorEntry] = {}
    # A `place` identifies one region of one tensor. Its digest here is that of the lowest rank that has it.
    digests: dict[Place, str] = {}
    for rank in sorted(by_rank):
        for place, shard in by_rank[rank].by_place.items():
            if shard.name not in tensors:
                tensors[shard.name] = TensorEntry(shard.dtype, shard.shape, [])
            entry = tensors[shard.name]
            has_other_dtype_or_shape = (entry.dtype, entry.shape) != (shard.dtype, shard.shape)
            has_other_content = digests.get(place, shard.digest) != shard.digest
            if has_other_dtype_or_shape or has_other_content:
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
