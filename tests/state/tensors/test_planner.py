"""Each shard is written once, by a rank that holds it, and the work is even."""

from hypothesis import given
from hypothesis import strategies as st

from zrun.state.tensors.planner import ShardMetadata, assign
from zrun.state.tensors.shards import Replication


def held(
    name: str, size: int = 8, copies: Replication = Replication.EQUAL, digest: str = "", place: str = "[0]:[2]"
) -> ShardMetadata:
    return ShardMetadata(name, "F32[2]", place, size, copies.value, digest)


def test_equal_shards_are_spread_evenly() -> None:
    shards = [held(f"w{i}", size) for i, size in enumerate([8, 8, 4, 4, 4, 4])]
    plan = assign([shards, shards])
    assert sorted(sum(shards[i].bytes for i in mine) for mine in plan) == [16, 16]


def test_the_first_rank_has_the_true_buffers() -> None:
    shards = [held(f"b{i}", copies=Replication.FIRST) for i in range(4)]
    assert assign([shards, shards]) == [{i: f"b{i}" for i in range(4)}, {}]


def test_differing_shards_get_per_rank_names() -> None:
    def one(digest: str) -> list[ShardMetadata]:
        return [held("b", copies=Replication.OWN, digest=digest)]

    assert assign([one("x"), one("y"), one("x")]) == [{0: "b"}, {0: "b#rank-1"}, {}] or assign(
        [one("x"), one("y"), one("x")]
    ) == [{}, {0: "b#rank-1"}, {0: "b"}]


def test_a_name_that_means_another_tensor_elsewhere_is_kept_apart() -> None:
    other = ShardMetadata("w", "F32[3]", "[0]:[3]", 12, Replication.OWN.value, "z")
    assert assign([[held("w", copies=Replication.OWN, digest="a")], [other]]) == [{0: "w"}, {0: "w#rank-1"}]


@given(
    st.lists(
        st.lists(st.tuples(st.sampled_from("abcdef"), st.integers(0, 3)), unique=True, max_size=8),
        min_size=1,
        max_size=5,
    )
)
def test_every_shard_has_exactly_one_writer(described: list[list[tuple[str, int]]]) -> None:
    ranks = [[held(name, place=f"[{at}]:[2]") for name, at in mine] for mine in described]
    plan = assign(ranks)
    written = [(ranks[rank][i].name, ranks[rank][i].place) for rank, mine in enumerate(plan) for i in mine]
    assert sorted(written) == sorted({(b.name, b.place) for mine in ranks for b in mine})
