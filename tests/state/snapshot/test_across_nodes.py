"""A snapshot is assembled from several nodes, for the same or another number of ranks. Ranks are threads."""

import pytest
from tests.support.state.snapshot_cluster import KEY, cluster, shards

from zrun.core.ipc.snapshots import snapshot_file_name
from zrun.state.snapshot.index import build_index

__all__ = ["cluster"]


def test_each_rank_gets_its_own_state_and_only_the_lost_nodes_ranks_read_from_others(cluster):
    assert cluster.restore(6) == [([shard.local.tolist() for shard in shards(rank, 6)], rank) for rank in range(6)]
    assert cluster.opened == {snapshot_file_name(rank, "slot-a") for rank in (2, 3, 4, 5)}


@pytest.mark.parametrize("world", [1, 4, 12])
def test_another_world_gets_its_shards_and_the_first_ranks_own_state(cluster, world):
    expected = [([*(shard.local.tolist() for shard in shards(rank, world)[:-1]), [7.0]], 0) for rank in range(world)]
    assert cluster.restore(world) == expected


def test_a_missing_rank_is_reported_on_all(cluster):
    cluster.ranks[2] = [4, 5]
    assert cluster.restore(6) == ["rank 2 has no sealed snapshot of that step"] * 6


def test_a_hole_in_a_mirror_is_never_read(cluster):
    cluster.ranks = {0: [], 1: [], 2: [2, 3]}
    memory = build_index({rank: cluster.paths(2, rank) for rank in (2, 3)}, "j")
    assert "which no replica still holds" in memory.assemble(KEY, [2, 3])


def test_a_header_that_changed_after_its_node_listed_it_is_refused(cluster):
    path = cluster.folder / "2" / "rank-2.slot-a"
    found = cluster.restore(6, lambda: path.write_bytes(path.read_bytes().replace(b'"rank":2}', b'"rank":9}')))
    assert found == ["rank-2.slot-a@2 has changed since its node listed it"] * 6
