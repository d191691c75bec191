"""Decides which of its shards a rank copies into a snapshot. Pure.

Under DDP, all ranks of a node hold the same weights, and the node's memory needs them only once. So these *neighbours*
split the shards that they were verified to have in common. Each computes the same split, without a message.
"""

from collections.abc import Container, Sequence
from dataclasses import dataclass
from typing import Any

from zrun.state.components.replicas import Comparison, Ranks
from zrun.state.components.verified_state import CapturedState
from zrun.state.tensors.families import describe_shard


@dataclass(frozen=True, slots=True)
class SnapshotShare:
    """The shards that one rank copies."""

    replica_comparison: Comparison
    """The comparison of the ranks' shards from which the share was computed."""
    indices: list[int]
    """The indices of the shards to copy, among all shards of the rank."""
    bytes: int
    header_fields: dict[str, Any]
    """The fields that describe the share in the header of the rank's snapshot:

        blocks      the metadata of each shard that the rank copies
        shared      [neighbour, metadata] for each shard that a neighbour copies instead
        elsewhere   the positions in `blocks` of the shards that another host has too
        equal_on    the same positions, grouped as [ranks that have these shards, positions]
    """


def find_share(
    state: CapturedState, rank: int, neighbours: frozenset[int], host_ranks: frozenset[int]
) -> SnapshotShare:
    """Return the share of `rank`.

    A *host* is a machine, which usually is one node but may run several. `host_ranks` has the ranks of all of them.
    """
    indices = []
    own_shards = []
    left_to_neighbours = []
    for index, holder in enumerate(_choose_holders(state, rank, neighbours)):
        metadata = describe_shard(state.shards[index])
        if holder == rank:
            indices.append(index)
            own_shards.append(metadata)
        else:
            left_to_neighbours.append([holder, metadata])
    header_fields: dict[str, Any] = {"blocks": own_shards, "shared": left_to_neighbours}

    # A snapshot is mirrored to another node, but without the shards that other hosts have anyway.
    if remote := _on_other_hosts([state.replica_comparison.equal_ranks[index] for index in indices], host_ranks):
        header_fields["elsewhere"] = sorted(position for positions in remote.values() for position in positions)
        header_fields["equal_on"] = [[ranks.packed, positions] for ranks, positions in remote.items()]
    return SnapshotShare(
        state.replica_comparison, indices, sum(state.shards[index].bytes for index in indices), header_fields
    )


def _choose_holders(state: CapturedState, own_rank: int, neighbours: Container[int]) -> list[int]:
    """Return, for each shard, the rank of this node that copies it.

    Say that ranks 0 and 1 are neighbours, and both have the shards a, b and c, of 4, 3 and 2 MB. In a checkpoint, rank
    0 writes a, and another node writes the rest. Rank 0 then copies a. Rank 1 gets b, and also c, because its 3 MB are
    still the smaller load. The result is [0, 1, 1].
    """
    shards = state.shards
    # For each shard: the ranks on which it is equal, and those of them that write it to a checkpoint.
    equal_ranks = state.replica_comparison.equal_ranks
    all_writers = state.replica_comparison.writer_ranks

    # Many shards have the same writers, so each distinct set is filtered only once.
    on_this_node = {ranks: [rank for rank in ranks if rank in neighbours] for ranks in set(all_writers)}
    local_writers = [on_this_node[ranks] for ranks in all_writers]
    # `loads[group][rank]` counts the bytes given to `rank`, of the shards that are equal on the ranks in `group`.
    loads = {group: {rank: 0 for rank in group if rank in neighbours} for group in set(equal_ranks)}
    holders = [own_rank] * len(shards)

    # A rank copies what it would write to a checkpoint, so that a save can read the snapshot.
    for index, writers in enumerate(local_writers):
        if writers and own_rank not in writers:
            holders[index] = writers[0]
        for writer in writers:
            loads[equal_ranks[index]][writer] += shards[index].bytes

    # The other shards go, largest first, to the least loaded rank that has them.
    remaining = [index for index, writers in enumerate(local_writers) if not writers]
    for index in sorted(remaining, key=lambda index: (-shards[index].bytes, shards[index].name)):
        bytes_by_rank = loads[equal_ranks[index]]
        least_loaded = min(bytes_by_rank, key=bytes_by_rank.__getitem__)
        holders[index] = least_loaded
        bytes_by_rank[least_loaded] += shards[index].bytes
    return holders


def _on_other_hosts(equal: Sequence[Ranks], host_ranks: frozenset[int]) -> dict[Ranks, list[int]]:
    """Group the positions in `equal` by their ranks, and keep the groups that reach beyond this host.

    On a host with ranks 4 and 5, [{4, 8}, {4, 5}, {4, 8}] gives {{4, 8}: [0, 2]}.
    """
    groups: dict[Ranks, list[int]] = {}
    for position, ranks in enumerate(equal):
        groups.setdefault(ranks, []).append(position)
    return {ranks: positions for ranks, positions in groups.items() if not host_ranks.issuperset(ranks)}
