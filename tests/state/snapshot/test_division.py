"""Which node writes which rank's part."""

import random

from zrun.state.snapshot.division import Division


def held(node, nodes=4):
    """Two ranks to a node, and the mirrors of the node before it."""
    return {2 * home + local for home in (node, (node - 1) % nodes) for local in (0, 1)}


def test_a_node_writes_its_own_ranks_before_those_of_its_lost_neighbour():
    division = Division(4, 8, {node: held(node) for node in (1, 2, 3)})
    assert [division.next_ranks(node, range(8)) for node in (1, 2, 3)] == [[2, 3], [4, 5], [6, 7]]
    assert [division.next_ranks(node, [0, 1]) for node in (1, 2, 3)] == [[0, 1], [], []]


def test_a_rank_is_written_where_its_snapshot_is_after_the_nodes_have_changed_places():
    division = Division(2, 2, {0: {1}, 1: {0}})
    assert [division.next_ranks(node, [0, 1]) for node in (0, 1)] == [[1], [0]]


def test_every_rank_has_a_writer_whichever_nodes_see_each_other():
    generator = random.Random(0)
    for _ in range(200):
        writers = generator.sample(range(4), generator.randint(1, 4))
        divisions = {}
        for node in writers:
            visible = [other for other in writers if other == node or generator.random() < 0.6]
            divisions[node] = Division(4, 8, {other: held(other) for other in visible})
        for rank in range(8):
            assert any(division.next_ranks(node, [rank]) for node, division in divisions.items())
