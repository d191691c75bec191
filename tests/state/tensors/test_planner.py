"""Each shard is written once, by a rank that holds it, and the work is even."""

from hypothesis import given, settings
from hypothesis import strategies as st
from tests.state.threads import Wires

from zrun.state.components.comparison import collect_catalog, compare_parts, stored_as
from zrun.state.parts import Parts
from zrun.state.tensors.families import ShardMetadata
from zrun.watch.objects.shards import Replication
from zrun.watch.rank.consensus import Consensus


def held(name, size=8, copies=Replication.EQUAL, digest="x", at=0, whole=16):
    return ShardMetadata(name, "U8", (whole,), (at,), (size,), copies.value), digest


def compare(ranks, consensus=None, preferred=None):
    """One process speaks for all ranks, unless it is one of several."""
    parts = Parts(consensus or Consensus(0, 1), len(ranks))
    own = [ranks[rank] for rank in parts.own_parts]

    def digests(asked):
        return [{index: mine[index][1] for index in indices} for mine, indices in zip(own, asked, strict=True)]

    return compare_parts(parts, [[shard for shard, _ in mine] for mine in own], digests, preferred=preferred)


def assign(ranks):
    return [comparison.shards_to_write for comparison in compare(ranks)]


def test_equal_shards_are_spread_evenly() -> None:
    shards = [held(f"w{i}", size) for i, size in enumerate([8, 8, 4, 4, 4, 4])]
    assert sorted(sum(shards[i][0].bytes for i in mine) for mine in assign([shards, shards])) == [16, 16]


def test_preferred_ranks_write_all_that_they_hold() -> None:
    ranks = [[held("v"), held("w"), held("own", copies=Replication.OWN, digest=str(rank))] for rank in range(4)]
    written = [sorted(plan.shards_to_write.values()) for plan in compare(ranks, preferred=range(2))]
    assert written == [["own", "v"], ["own#rank-1", "w"], ["own#rank-2"], ["own#rank-3"]]


def test_small_shards_have_few_writers_and_large_ones_many() -> None:
    for size, writers in ((4, 8), (64 << 20, 40)):
        plan = assign([[held(f"w{i}", size, whole=size) for i in range(80)]] * 40)
        assert [rank for rank, mine in enumerate(plan) if mine] == list(range(0, 40, 40 // writers))


def test_the_first_rank_has_the_true_buffers() -> None:
    ranks = [[held(f"b{i}", copies=Replication.FIRST, digest=digest) for i in range(4)] for digest in "xy"]
    assert assign(ranks) == [{i: f"b{i}" for i in range(4)}, {}]


def test_differing_shards_get_per_rank_names() -> None:
    assert assign([[held("b", copies=Replication.OWN, digest=one)] for one in "xyx"]) == [{0: "b"}, {0: "b#rank-1"}, {}]


def test_a_name_that_means_another_tensor_elsewhere_is_kept_apart() -> None:
    assert assign([[held("w")], [held("w", whole=12)]]) == [{0: "w"}, {0: "w#rank-1"}]


HELD = st.tuples(st.sampled_from("abcd"), st.integers(0, 2), st.sampled_from("xxy"), st.sampled_from([16, 16, 16, 24]))


@settings(deadline=None)
@given(st.lists(st.lists(HELD, unique_by=lambda one: one[:2], max_size=8), min_size=1, max_size=5))
def test_the_plan_and_the_catalog_agree_with_a_comparison_of_every_pair(described) -> None:
    wholes = [{name: whole for name, _, _, whole in mine} for mine in described]
    ranks = [
        [held(name, digest=digest, at=8 * at, whole=own[name]) for name, at, digest, _ in mine]
        for mine, own in zip(described, wholes, strict=True)
    ]
    found = compare(ranks)
    stored = [
        [stored_as(mine[at][0], name) for at, name in one.shards_to_write.items()]
        for mine, one in zip(ranks, found, strict=True)
    ]
    catalog = collect_catalog(Parts(Consensus(0, 1), len(ranks)), stored)()
    for rank, (mine, comparison) in enumerate(zip(ranks, found, strict=True)):
        for index, (shard, digest) in enumerate(mine):
            equal = tuple(other for other, theirs in enumerate(ranks) if (shard, digest) in theirs)
            assert comparison.equal_ranks[index] == equal
            first = next(content for theirs in ranks for one, content in theirs if one == shard)
            whole = next(own[shard.name] for own in wholes if shard.name in own)
            own = [piece for piece in catalog.own_copy_pieces(shard.name, rank) if piece.offsets == shard.offsets]
            if (digest, shard.shape) == (first, (whole,)):
                (piece,) = catalog.overlapping(shard.name, shard.offsets, shard.local)
                assert not own
                assert piece.rank in equal
                assert comparison.writer_ranks[index] == (piece.rank,)
            else:
                assert own == [(rank, shard.offsets, shard.local)]
                assert comparison.writer_ranks[index] == equal


def test_what_a_rank_receives_does_not_grow_with_the_job() -> None:
    def received(world):
        ranks = [
            [held(f"w{i}", at=rank // 2 * 8, whole=4 * world, digest=f"{rank // 2}") for i in range(100)]
            + [held(f"step{i}") for i in range(100)]
            + [held("generator", digest=str(rank))]
            for rank in range(world)
        ]
        wires = Wires()
        wires.run(world, lambda consensus: compare(ranks, consensus))
        return wires.received[world - 1]

    assert received(48) < 1.2 * received(4)
