"""Only a node that may gather the state leaves room for that."""

from types import SimpleNamespace

import pytest

from zrun.state.tensors import allowance
from zrun.state.tensors.save_reserve import StateSizes, measure, reserve_bytes

SIZES = StateSizes(total_bytes=960, weight_bytes=320, rank_bytes=15)


@pytest.mark.parametrize(
    ("ranks", "memory", "saves_shards", "reserve"),
    [
        (range(8), 1000, False, 960),
        (range(8, 16), 1000, False, 120),
        (range(8), 1000, True, 320),
        (range(8), 550, False, 320),
    ],
)
def test_the_reserve_is_what_a_save_can_bring_to_the_node(ranks, memory, saves_shards, reserve):
    assert reserve_bytes(SIZES, ranks, memory, saves_shards=saves_shards) == reserve


@pytest.mark.parametrize(
    ("sizes", "reserve"),
    [(StateSizes(42, 14, 42), 28), (StateSizes(15, 14, 15), 15), (StateSizes(42, 14, 21), 42)],
    ids=["adam", "lora", "sharded"],
)
def test_a_streamed_save_needs_room_for_the_weights_only_unless_the_state_is_sharded(sizes, reserve):
    assert reserve_bytes(sizes, range(2), 128, saves_shards=False, is_streamed=True) == reserve


def test_replicas_count_once():
    shards = [SimpleNamespace(name="model/w", bytes=100), SimpleNamespace(name="optimizer/w/exp_avg", bytes=25)]
    sizes = measure(shards, [4, 1], {"model/w"}, 4)
    assert sizes == StateSizes(total_bytes=200, weight_bytes=100, rank_bytes=125)
    assert reserve_bytes(sizes, range(2, 4), 1000, saves_shards=False) == 200


@pytest.mark.parametrize(
    ("saves_shards", "ranks", "missing", "helps"),
    [
        (False, range(2), 500, True),
        (False, range(2), 700, False),
        (False, range(2, 4), 1, False),
        (False, range(8), 1, False),
        (True, range(2), 1, False),
        (None, range(2), 1, False),
    ],
)
def test_sharded_saves_are_the_remedy_only_where_they_free_enough(monkeypatch, saves_shards, ranks, missing, helps):
    monkeypatch.setattr(allowance, "_heartbeats", [])
    monkeypatch.setattr(allowance, "_save_reserve_bytes", 0)
    monkeypatch.setattr(allowance, "_gathered_bytes", 0)
    monkeypatch.setattr(allowance, "_saves_shards", saves_shards)
    allowance.report_state(StateSizes(total_bytes=800, weight_bytes=100, rank_bytes=100), ranks)
    assert ("sharded saves" in allowance.describe_remedy(missing)) == helps
