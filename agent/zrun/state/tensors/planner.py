"""Plans which rank writes each shard, so that replicas are written once and the load is balanced."""

from collections.abc import Sequence
from dataclasses import dataclass

from zrun.core.checkpoint.manifest import per_rank_name
from zrun.state.tensors.shards import Replication


@dataclass(frozen=True, slots=True)
class ShardMetadata:
    """The metadata of a shard. `whole` is the dtype and global shape; `place` is the offsets and local shape."""

    name: str
    whole: str
    place: str
    bytes: int
    copies: str
    digest: str = ""


def assign(by_rank: Sequence[Sequence[ShardMetadata]]) -> list[dict[int, str]]:
    """Return, for each rank, the indices of the shards that it writes and the names to write them under.

    Identical shards go to the least loaded rank. A shard whose digest or shape differs from the first holder's is
    written under a per-rank name.
    """
    whole: dict[str, str] = {}
    shared: dict[tuple[str, str], list[tuple[int, int, ShardMetadata]]] = {}
    plan: list[dict[int, str]] = [{} for _ in by_rank]
    load = [0] * len(by_rank)

    def give(rank: int, index: int, shard: ShardMetadata, name: str) -> None:
        plan[rank][index] = name
        load[rank] += shard.bytes

    for rank, shards in enumerate(by_rank):
        for index, shard in enumerate(shards):
            if whole.setdefault(shard.name, shard.whole) != shard.whole:
                give(rank, index, shard, per_rank_name(shard.name, rank))
            else:
                shared.setdefault((shard.name, shard.place), []).append((rank, index, shard))
    choices: list[list[tuple[int, int, ShardMetadata]]] = []
    for group in shared.values():
        first = group[0][2]
        equal = [member for member in group if member[2].digest == first.digest]
        for rank, index, shard in group:
            if shard.digest != first.digest:
                give(rank, index, shard, per_rank_name(shard.name, rank))
        choices.append(equal[:1] if first.copies == Replication.FIRST else equal)
    # Assign shards with a single holder first, so that the replicated ones can balance the load.
    for group in sorted(choices, key=lambda g: (len(g) > 1, -g[0][2].bytes, g[0][2].name)):
        rank, index, shard = min(group, key=lambda member: (load[member[0]], member[0]))
        give(rank, index, shard, shard.name)
    return plan
