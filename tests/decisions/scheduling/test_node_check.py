"""Two rounds isolate a faulty node or link, and never blame a healthy node."""

from itertools import combinations

import pytest

from zrun.decisions.scheduling.node_check import PairResult, evaluate, first_round, second_round
from zrun.decisions.scheduling.running_check import Check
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
        assert set(verdict.faulty_nodes) <= bad <= {*verdict.faulty_nodes, *verdict.inconclusive_nodes}
        assert verdict.failed_links == []
        if len(bad) <= 1:
            assert (set(verdict.faulty_nodes), verdict.inconclusive_nodes) == (bad, {})
        if len(bad) == size:
            assert verdict.faulty_nodes == {}


@pytest.mark.parametrize("nodes", ["abc", "abcd", "abcde"])
def test_a_bad_link_blames_no_node(nodes):
    verdict = check(list(nodes), link="ab")
    assert (verdict.failed_links, verdict.faulty_nodes) == ([("a", "b")], {})


def test_two_nodes_can_locate_only_a_compute_fault():
    assert list(check(["a", "b"], "b", "compute").faulty_nodes) == ["b"]
    assert check(["a", "b"], "b").faulty_nodes == {}


def test_a_check_that_cannot_start_proves_nothing():
    verdict = check(list("abcd"), "b", "startup")
    assert (verdict.faulty_nodes, list(verdict.inconclusive_nodes)) == ({}, ["b"])


def play(nodes, *, hangs=(), crashes=(), imports=None, reduces=None, spares=1):
    """Return the verdict and its time. A pair needs 20 s for imports and 2 s to all-reduce; the timeout is 60 s."""
    check, begun = Check(list(nodes), 60.0, 0.0, lambda out: len(out) <= spares), {}
    for now in range(1000):
        for test in check.tests:
            ready = {node: begun.setdefault(test, now - 1) + (imports or {}).get(node, 20) for node in test.nodes}
            works = set(test.nodes).isdisjoint([*hangs, *crashes])
            end = max(ready.values()) + (max((reduces or {}).get(node, 2) for node in test.nodes) if works else 60)
            for node in test.nodes:
                if now == ready[node] and node in crashes:
                    test.record(node, CheckOutcome("compute", "wrong product"), now)
                elif now == ready[node]:
                    test.entered_all_reduce_at[node] = now
                elif now == end and node not in crashes:
                    test.record(node, CheckOutcome("done" if works else "all-reduce"), now)
        if verdict := check.poll(now):
            return verdict, now
    raise AssertionError("the check never ended")


def test_a_hanging_node_is_set_aside_without_waiting_for_a_timeout():
    verdict, seconds = play("abcdef", hangs="b")
    assert (list(verdict.set_aside), verdict.faulty_nodes, verdict.passed_nodes) == (["b"], {}, list("acdef"))
    assert seconds <= 2 * (20 + 10)


def test_without_a_replacement_the_check_waits_for_proof():
    verdict, seconds = play("abcdef", hangs="b", spares=0)
    assert (verdict.set_aside, list(verdict.faulty_nodes)) == ({}, ["b"])
    assert 20 + 60 < seconds < 2 * (20 + 60)


def test_the_partner_of_a_crashed_node_is_not_waited_for():
    verdict, seconds = play("abcd", crashes="b")
    assert (list(verdict.faulty_nodes), verdict.passed_nodes) == (["b"], list("acd"))
    assert seconds <= 2 * (20 + 2)


@pytest.mark.parametrize(
    "slow", [{"imports": {"b": 110}}, {"reduces": {"b": 25}}, {"reduces": dict.fromkeys("ace", 50)}]
)
def test_a_slow_start_or_a_slow_cluster_costs_no_node(slow):
    verdict, _ = play("abcdef", **slow)
    assert (verdict.passed_nodes, verdict.failed_links) == (list("abcdef"), [])


@pytest.mark.parametrize("spares", [0, 8])
@pytest.mark.parametrize("size", range(3, 8))
def test_an_early_end_never_calls_a_healthy_node_faulty(size, spares):
    nodes = "abcdefg"[:size]
    for bad in (set(some) for count in range(size + 1) for some in combinations(nodes, count)):
        verdict, _ = play(nodes, hangs=bad, spares=spares)
        assert (
            {*verdict.faulty_nodes, *verdict.set_aside}
            <= bad
            <= {*verdict.faulty_nodes, *verdict.set_aside, *verdict.inconclusive_nodes}
        )
        assert play(nodes, reduces=dict.fromkeys(bad, 55), spares=spares)[0].faulty_nodes == {}


def measure(nodes, rates):
    """Run a whole check in which a pair has the bandwidth of its slower node, or else `rates[pair]`."""
    running = Check(nodes, 60.0, 0.0)
    while (verdict := running.poll(1.0)) is None:
        test = next(test for test in running.tests if not test.outcomes)
        rate = rates.get("".join(test.nodes)) or min(rates.get(node, 9000) for node in test.nodes)
        for node in test.nodes:
            test.record(node, CheckOutcome("done", bytes_per_s=rate), 1.0)
    return verdict


@pytest.mark.parametrize("size", range(3, 9))
def test_a_slow_node_is_named_wherever_it_is_and_only_slow_nodes_are(size):
    nodes = list("abcdefgh"[:size])
    for slow in (set(some) for count in range(size + 1) for some in combinations(nodes, count)):
        verdict = measure(nodes, dict.fromkeys(slow, 1000))
        assert (verdict.passed_nodes, verdict.faulty_nodes) == (nodes, {})
        assert set(verdict.slow_nodes) <= slow
        if len(slow) == 1:
            assert set(verdict.slow_nodes) == slow
            assert "at most 1000 B/s" in verdict.summary


@pytest.mark.parametrize(("nodes", "rates"), [("ab", {"a": 1}), ("abcd", {"cd": 1}), ("abcd", {"c": 4000})])
def test_no_node_is_slow_without_a_comparison_by_one_bad_pair_or_by_a_little(nodes, rates):
    verdict = measure(list(nodes), rates)
    assert verdict.slow_nodes == {}
    assert {node for pair in verdict.bandwidths for node in pair[:2]} == set(nodes)
