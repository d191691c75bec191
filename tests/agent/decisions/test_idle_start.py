"""Ranks that stand idle before their first step are named once, and the finding goes when they move."""

import pytest

from zrun.agent.decisions.idle_start import IDLE_S, IdleStart, StartingRank

IDLE = [StartingRank(rank, 0, works=False, waits_for_peers=False) for rank in range(2)]


def asked_at(watch, ranks_at, until=200, since=0):
    return [(now, ranks) for now in range(since, until) if (ranks := watch.look(ranks_at(now), now))]


def test_idle_ranks_are_named_once_and_withdrawn_when_the_steps_begin():
    watch = IdleStart()
    assert asked_at(watch, lambda _: IDLE) == [(IDLE_S, [0, 1])]
    watch.create_finding({0: "train.py:7", 1: "train.py:7"})
    (finding,) = watch.findings
    assert (finding.text, finding.over) == (
        "before the first step, ranks 0-1 have been idle for 45 s at train.py:7",
        False,
    )
    assert asked_at(watch, lambda _: [], since=200, until=400) == []
    assert [(one.key, one.over) for one in watch.findings] == [(finding.key, True)]


def test_a_rank_that_spins_in_a_collective_does_not_hide_the_idle_one():
    ranks = [IDLE[0], StartingRank(1, 0, works=True, waits_for_peers=True)]
    assert asked_at(IdleStart(), lambda _: ranks) == [(IDLE_S, [0])]


@pytest.mark.parametrize(
    "ranks_at",
    [
        lambda now: [IDLE[0], IDLE[1]._replace(works=now % 30 == 0)],
        lambda now: [IDLE[0], IDLE[1]._replace(place=now // 30)],
        lambda _: [rank._replace(waits_for_peers=True) for rank in IDLE],
    ],
    ids=["one works now and then", "one progresses", "all wait for another node"],
)
def test_a_start_that_moves_is_not_reported(ranks_at):
    assert asked_at(IdleStart(), ranks_at) == []


def test_stacks_that_arrive_after_the_ranks_have_moved_are_dropped():
    watch = IdleStart()
    asked_at(watch, lambda now: IDLE if now <= IDLE_S else [])
    watch.create_finding({0: "train.py:7"})
    assert watch.findings == []
