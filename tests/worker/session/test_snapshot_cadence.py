"""The schedule of snapshots."""

from itertools import chain, pairwise, repeat

import pytest

from zrun.worker.session.snapshot_cadence import Measurements, MemoryCadence


def schedule(cadence, steps, costs, **measured):
    """The steps with a snapshot, at 0.1 s per step. `costs`: the seconds that each snapshot takes."""
    previous = chain([None], costs)
    taken = []
    for step in steps:
        if cadence.due(step):
            cadence.taken(step, Measurements(0.1, next(previous), **measured))
            taken.append(step)
    return taken


@pytest.mark.parametrize(("fallback", "interval"), [(False, 100), (True, 250)])
def test_the_steady_interval_keeps_the_cost_within_the_budget(fallback, interval):
    taken = schedule(MemoryCadence("auto"), range(5000), repeat(0.05), fallback=fallback)
    assert taken[-1] - taken[-2] == interval


def test_slow_first_and_occasional_copies_do_not_set_the_interval():
    costs = chain([60.0], repeat(0.001, 5), [5.0], repeat(0.001))
    assert schedule(MemoryCadence("auto"), range(41), costs) == [1, 2, 4, 5, *range(6, 41, 2)]


def test_a_young_attempt_takes_snapshots_more_often():
    assert schedule(MemoryCadence("auto"), range(20), repeat(0.02)) == [1, 2, 4, 6, 8, 10, 12, 15, 19]


def test_failing_snapshots_are_retried_at_doubling_intervals():
    assert schedule(MemoryCadence("auto"), range(40), repeat(None)) == [1, 2, 4, 8, 16, 32]


@pytest.mark.parametrize(("every", "steps"), [("50", [7, 50, 100]), ("5.0s", [7, 8, 58, 108])])
def test_an_explicit_cadence_starts_at_the_resumed_step_and_ignores_the_cost(every, steps):
    assert schedule(MemoryCadence(every, resumed=7), range(7, 120), repeat(9.0)) == steps


def test_a_checkpoint_brings_one_snapshot_forward():
    cadence = MemoryCadence("auto")
    cadence.taken(100, Measurements(0.1, 1.0))
    assert not cadence.due(100, checkpoint=True)
    assert not cadence.due(101)
    assert cadence.due(101, checkpoint=True)


@pytest.mark.parametrize(("size", "interval"), [(1e6, 50), (10e9, 200)])
def test_on_several_nodes_a_snapshot_lives_long_enough_to_be_mirrored(size, interval):
    cadence = MemoryCadence("auto", nodes=2)
    cadence.taken(10, Measurements(0.1, 0.0001, node_bytes=size))
    assert not cadence.due(9 + interval)
    assert cadence.due(10 + interval)


def test_on_several_nodes_every_checkpoint_has_the_snapshot_of_its_step():
    cadence, taken = MemoryCadence("auto", nodes=16), []
    for step in range(1, 20_001):
        if cadence.due(step, checkpoint=step % 500 == 0):
            cadence.taken(step, Measurements(1.0, 0.5, node_bytes=100e9))
            taken.append(step)
    assert set(taken) >= set(range(500, 20_001, 500))
    assert all(later - step >= 200 or later % 500 == 0 for step, later in pairwise(taken))


def test_overlapped_snapshots_leave_a_step_for_comparison_and_time_to_seal():
    def interval(**measured):
        cadence = MemoryCadence("auto")
        cadence.taken(1000, Measurements(1.0, **measured))
        return cadence.next_at - 1000

    assert [interval(cost_s=0.001, overlapped_s=seconds) for seconds in (0, 0.4, 10)] == [1, 2, 20]
    assert interval(cost_s=0.1, overlapped_s=0.4) == 20
    assert interval(torn=True) == 1
