"""Only a node that may gather the state leaves room for that."""

from types import SimpleNamespace

import pytest

from zrun.state.tensors.save_reserve import StateSizes, measure, reserve_bytes

SIZES = StateSizes(whole=960, weights=320, of_rank=15)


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


def test_replicas_count_once():
    shards = [SimpleNamespace(name="model/w", bytes=100), SimpleNamespace(name="optimizer/w/exp_avg", bytes=25)]
    sizes = measure(shards, [4, 1], {"model/w"}, 4)
    assert sizes == StateSizes(whole=200, weights=100, of_rank=125)
    assert reserve_bytes(sizes, range(2, 4), 1000, saves_shards=False) == 200
