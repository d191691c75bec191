"""Stragglers are detected from their share of waiting over many steps, never from one slow step."""

from collections.abc import Mapping, Sequence

from hypothesis import given
from hypothesis import strategies as st

from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.decisions.hang.straggler_report import Straggler
from zrun.decisions.hang.stragglers import StragglerDetector


def rows(step: int, waits: Sequence[float | None], step_s: float = 0.1) -> dict[int, RankRow]:
    """Ranks at this step that spend such a share of their time in collectives."""
    return {
        rank: RankRow(
            rank,
            100 + rank,
            step,
            Phase.STEP,
            None,
            0.01,
            9.0,
            step_s,
            3 * step,
            0.0,
            "all_reduce",
            0.5,
            "S",
            RowFlag.ALIVE | RowFlag.STEPPING | RowFlag.RECORDER,
            wait_share=wait,
        )
        for rank, wait in enumerate(waits)
    }


def watched(looks: Sequence[Sequence[float | None]], nodes: str = "aaaaaaaa", every: int = 10) -> list[Straggler]:
    """All that is news over these looks, `every` steps apart."""
    judge, found = StragglerDetector(), []
    names: Mapping[int, str] = dict(enumerate(nodes))
    for number, waits in enumerate(looks, 1):
        found += judge.update_stragglers(rows(number * every, waits), names)
    return found


def test_a_steadily_slower_rank_is_named_once_with_the_time_it_costs() -> None:
    [slow] = watched([[0.4, 0.1, 0.4, 0.4]] * 8)
    assert (slow.ranks, slow.node, slow.steps) == ((1,), "a", 50)
    assert abs(slow.factor - 1.5) < 0.01
    assert abs(slow.lost_time_share - 0.3) < 0.01
    assert slow.text == "rank 1 is 1.5 x as slow as its peers over 50 steps; they wait for it 30% of the time"


def test_throttled_gpus_are_named_only_on_the_stragglers_node() -> None:
    hot = {"1": "overheating"}
    for gpus, ending in (
        ({"a": {}, "b": hot}, "; GPU 1 of b is throttled (overheating)"),
        ({"a": hot, "b": {}}, "time"),
    ):
        judge = StragglerDetector()
        for step in range(10, 70, 10):
            judge.update_stragglers(rows(step, [0.5, 0.05]), {0: "a", 1: "b"}, gpus.__getitem__)
        assert judge.current[0].text.endswith(ending)


def test_of_two_ranks_the_one_that_waits_less_is_slow() -> None:
    assert [slow.ranks for slow in watched([[0.5, 0.05]] * 6)] == [(1,)]


def test_fewer_than_fifty_steps_identify_no_straggler() -> None:
    assert watched([[0.5, 0.05]] * 4) == []
    assert watched([[0.5, 0.05]] * 9, every=4) == []


def test_a_brief_slowdown_identifies_no_straggler() -> None:
    assert watched([*[[0.2, 0.2, 0.2]] * 5, [0.8, 0.0, 0.8], *[[0.2, 0.2, 0.2]] * 5]) == []


def test_less_than_a_third_slower_is_like_the_others() -> None:
    assert watched([[0.2, 0.02]] * 10) == []


def test_all_ranks_of_a_node_are_a_slow_node() -> None:
    [slow] = watched([[0.4, 0.4, 0.4, 0.4, 0.05, 0.1]] * 6, nodes="aaaabb")
    assert (slow.ranks, slow.node) == ((4, 5), "b")
    assert slow.text.startswith("node b is 1.6 x")


def test_missing_data_identifies_no_straggler() -> None:
    assert watched([[0.5, None]] * 10) == []
    assert watched([[0.05]] * 10) == []


def test_one_that_is_fast_again_is_no_longer_among_them() -> None:
    judge = StragglerDetector()
    for number in range(1, 25):
        judge.update_stragglers(rows(number * 10, [0.4, 0.1] if number < 8 else [0.2, 0.2]), {0: "a", 1: "a"})
    assert judge.current == []


@given(st.lists(st.lists(st.floats(0.15, 0.35), min_size=4, max_size=4), max_size=20))
def test_ranks_that_differ_by_noise_alone_are_never_named(looks: list[list[float]]) -> None:
    assert watched(looks) == []


def pipeline(waits: Sequence[float], stages: Sequence[int], nodes: str) -> StragglerDetector:
    judge = StragglerDetector()
    judge.pipeline_stages = {rank: [stage] for rank, stage in enumerate(stages)}
    for step in range(10, 70, 10):
        judge.update_stragglers(rows(step, waits), dict(enumerate(nodes)))
    return judge


def test_a_pipeline_stage_with_more_work_blames_no_rank_and_has_no_node_replaced() -> None:
    judge = pipeline([0.6, 0.6, 0.6, 0.6, 0.2, 0.2], [0, 0, 1, 1, 2, 2], "aabbcc")
    assert [slow.text for slow in judge.current] == [
        (
            "pipeline stage 2 (ranks 4-5) is 2 x as slow as the other stages over 50 steps; "
            "they wait for it 40% of the time; it may have more work than they do"
        )
    ]
    assert judge.track_persistently_slow_nodes(0.0, 0.0) == {}


def test_a_rank_is_compared_with_its_own_stage_even_if_another_stage_takes_as_long() -> None:
    judge = pipeline([0.6, 0.2, 0.2, 0.2], [0, 0, 1, 1], "abcd")
    assert [slow.who for slow in judge.current] == ["rank 1", "pipeline stage 1"]
    assert judge.track_persistently_slow_nodes(0.0, 0.0).keys() == {"b"}


def test_a_slow_rank_does_not_make_its_stage_slow() -> None:
    assert [slow.who for slow in pipeline([0.7, 0.1, 0.7, 0.7], [0, 0, 1, 1], "aaaa").current] == ["rank 1"]


def test_a_stage_of_one_rank_is_reported_as_a_stage() -> None:
    assert [slow.who for slow in pipeline([0.6, 0.1, 0.6], [0, 1, 2], "aaa").current] == ["pipeline stage 1"]


def test_a_slow_node_with_ranks_of_several_stages_is_named_once() -> None:
    assert [slow.who for slow in pipeline([0.6, 0.6, 0.1, 0.1], [0, 1, 0, 1], "aabb").current] == ["node b"]
