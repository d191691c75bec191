"""Two rounds isolate a faulty node or link, and never blame a healthy node."""

from itertools import combinations

import pytest

from zrun.machine.scheduling.node_check import PairResult, evaluate, first_round, second_round
from zrun.wire.node_check import CheckOutcome


def check(nodes, bad=(), stage="all-reduce", link=()):
    def run(pair):
        works = set(pair).isdisjoint(bad) and set(pair) != set(link)
        stages = ["done" if works else stage if node in bad else "all-reduce" for node in pair]
        return PairResult(pair, tuple(map(CheckOutcome, stages)))

    results = [run(pair) for pair in first_round(nodes)]
    return evaluate(nodes, results + [run(pair) for pair in second_round(nodes, results)])


@pytest.mark.parametrize("stage", ["compute", "all-reduce"])
@pytest.mark.parametrize("size", range(3, 9))
def test_the_check_handles_every_set_of_faulty_nodes(size, stage):
    nodes = list("abcdefgh"[:size])
    for bad in (set(some) for count in range(size + 1) for some in combinations(nodes, count)):
        verdict = check(nodes, bad, stage)
        assert set(verdict.faulty) <= bad <= {*verdict.faulty, *verdict.unclear}
        assert verdict.links == []
        if len(bad) <= 1:
            assert (set(verdict.faulty), verdict.unclear) == (bad, {})
        if len(bad) == size:
            assert verdict.faulty == {}


@pytest.mark.parametrize("nodes", ["abc", "abcd", "abcde"])
def test_a_bad_link_blames_no_node(nodes):
    verdict = check(list(nodes), link="ab")
    assert (verdict.links, verdict.faulty) == ([("a", "b")], {})


def test_two_nodes_can_locate_only_a_compute_fault():
    assert list(check(["a", "b"], "b", "compute").faulty) == ["b"]
    assert check(["a", "b"], "b").faulty == {}


def test_a_check_that_cannot_start_proves_nothing():
    verdict = check(list("abcd"), "b", "startup")
    assert (verdict.faulty, list(verdict.unclear)) == ({}, ["b"])
