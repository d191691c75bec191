"""Builds the manifest of a snapshot that is spread over several nodes, so that it can be read like a checkpoint.

An *old rank* is one of the attempt that took the snapshot, which may have had another world size. Its *part* is all its
shards, with a header that lists them. The manifest's *catalog* says which old rank has which piece of each tensor.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from zrun.core.errors import CheckpointError, describe_error
from zrun.formats.checkpoint.manifest import FORMAT, Manifest
from zrun.state.components.comparison import collect_catalog, compare_parts, stored_as
from zrun.state.components.merged_values import collect_values
from zrun.state.parts import Parts
from zrun.state.snapshot.contents import RankSnapshot, SnapshotKey
from zrun.state.snapshot.index import SnapshotIndex
from zrun.state.snapshot.manifests import bare_manifest
from zrun.state.tensors.families import ShardMetadata
from zrun.state.tensors.planner import FEW_WRITERS, Comparison
from zrun.watch.rank.consensus import Consensus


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
    0 and 2. From all headers, the ranks then build the manifest that a save would have had.
    """
    if key not in index.world_sizes:
        return "no node holds it"

    parts = Parts(consensus, index.world_sizes[key])
    problem = None
    read_parts: dict[int, RankSnapshot] = {}
    try:
        read_parts = {rank: index.part(key, rank) for rank in parts.own_parts}
        metadata_by_part = [[shard.metadata for shard in part.shards] for part in read_parts.values()]
        digests = [dict(enumerate(shard.digest for shard in part.shards)) for part in read_parts.values()]
        values = [part.header["values"] for part in read_parts.values()]
        # Old rank 0's header gives the manifest's general fields, such as the strategy.
        base_manifest = bare_manifest(key, read_parts[0].header, parts.count) if 0 in read_parts else None
    except Exception as error:  # perhaps written by another zrun version; the other ranks are waiting
        problem = describe_error(error)
    # All ranks exchange their problems, and return that of the lowest rank that has one.
    if failed := consensus.gather_errors(problem):
        return failed[min(failed)]

    try:
        # Several old ranks may hold equal shards, as under DDP. The plans pick one holder of each for the catalog.
        # A save would compute the digests on request, but here the headers have all of them.
        plans = compare_parts(parts, metadata_by_part, digests_of=lambda _: digests, most_writers=FEW_WRITERS)
        picked = [_picked_shards(shards, plan) for shards, plan in zip(metadata_by_part, plans, strict=True)]
        manifest_json = _complete_manifest(parts, base_manifest, picked, values)
    except CheckpointError as error:
        return str(error)
    return GatheredSnapshot(key, Manifest.from_json(manifest_json, rank=consensus.rank), index, read_parts)


def _picked_shards(shards: Sequence[ShardMetadata], plan: Comparison) -> list[ShardMetadata]:
    """Return the shards that the catalog lists for one old rank: those that it would write in a save, unless empty."""
    listed = (stored_as(shards[index], name) for index, name in plan.shards_to_write.items())
    return [shard for shard in listed if shard is not None]


def _complete_manifest(
    parts: Parts, base: Manifest | None, shards: list[list[ShardMetadata]], values: list[Any]
) -> Any:
    """Have rank 0 add all parts' shards and non-tensor `values` to its `base`. Return that as JSON on every rank."""
    # All ranks take part in the collecting. Only rank 0 then calls the functions that return the results.
    get_catalog = collect_catalog(parts, shards)
    get_values = collect_values(parts, values, base.strategy if base else "")

    def build_on_rank_zero() -> Any:
        assert base is not None
        return replace(base, values=get_values(), catalog=get_catalog(), format=FORMAT).to_json()

    return parts.compute_and_broadcast(build_on_rank_zero)
