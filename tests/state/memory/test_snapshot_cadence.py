"""The schedule of snapshots."""

from itertools import chain, repeat

import pytest

from zrun.state.memory.cadence import MemoryCadence, Occasion
from zrun.state.memory.measurements import Measurements, SlotState


def schedule(cadence, steps, costs, *, step_s=0.1, slot_at=lambda _: SlotState.READY, occasions=None, **measured):
    """The steps with a snapshot. `costs`: the seconds that each takes."""
    costs, taken, cost_s, spent_s = iter(costs), [], None, 0.0
    for step in steps:
        occasion = (occasions or {}).get(step, Occasion.PERIODIC)
        now = Measurements(step_s, cost_s, trained_s=step * step_s, spent_s=spent_s, slot=slot_at(step), **measured)
        if (cadence.due(step) or occasion is not Occasion.PERIODIC) and cadence.allows(step, now, occasion):
            cadence.schedule_after_snapshot(step, now)
            taken.append(step)
            cost_s = next(costs)
            spent_s += cost_s or 0
    return taken


def test_the_steady_interval_keeps_the_cost_within_the_budget():
    taken = schedule(MemoryCadence("auto"), range(5000), repeat(0.05))
    assert taken[-1] - taken[-2] == pytest.approx(100, abs=1)


def test_slow_first_and_occasional_copies_do_not_set_the_interval():
    costs = chain([0.3], repeat(0.001, 5), [0.1], repeat(0.001))
    assert schedule(MemoryCadence("auto"), range(41), costs) == [1, 2, 4, 5, *range(6, 41, 2)]


def test_a_young_attempt_takes_snapshots_more_often():
    assert schedule(MemoryCadence("auto"), range(20), repeat(0.02)) == [1, 2, 4, 6, 8, 10, 12, 15, 19]


@pytest.mark.parametrize("cost_s", [0.002, 0.03, 0.15, 0.6])
@pytest.mark.parametrize("step_s", [0.05, 0.4, 3.0])
def test_all_snapshots_but_the_first_stay_within_the_budget(step_s, cost_s):
    steps = round(300 / step_s)
    saves = dict.fromkeys(range(10, steps, 10), Occasion.FRAMEWORK_SAVE)
    for occasions, debt_s in ((None, 0.0), (saves, 0.5 + cost_s)):
        cadence = MemoryCadence("auto")
        taken = schedule(cadence, range(steps), repeat(cost_s), step_s=step_s, occasions=occasions)
        assert len(taken) >= 3
        assert (len(taken) - 1) * cost_s <= 0.5 + 0.005 * 300 + debt_s


def test_after_trainings_that_spent_the_opening_balance_a_short_one_gets_no_periodic_snapshot():
    occasions = {10: Occasion.FRAMEWORK_SAVE, 24: Occasion.NEEDED}
    assert schedule(MemoryCadence("auto"), range(25), repeat(0.01), occasions=occasions, earlier_s=0.6) == [10, 24]
    assert schedule(MemoryCadence("auto"), range(25), repeat(0.01), occasions=occasions, earlier_s=0.1)[0] == 1


def test_a_longer_one_gets_its_first_snapshot_after_five_seconds():
    assert schedule(MemoryCadence("auto"), range(100), repeat(0.01), earlier_s=0.6)[0] == pytest.approx(50, abs=1)


def test_an_expensive_first_snapshot_is_free_and_the_second_follows_after_a_minute():
    costs = chain([30.0], repeat(0.75))
    taken = schedule(MemoryCadence("auto"), range(600), costs, step_s=1, node_bytes=100e9)
    assert taken == pytest.approx([1, 61, 200, 350, 500], abs=1)


@pytest.mark.parametrize("resumed", [0, 5000])
@pytest.mark.parametrize("step_s", [0.1, 10.0])
def test_the_first_snapshot_follows_the_allocation_within_two_seconds_or_a_step(step_s, resumed):
    def slot_at(step):
        return SlotState.ALLOCATING if (step - resumed) * step_s < 55 else SlotState.READY

    steps = range(resumed, resumed + 2000)
    taken = schedule(MemoryCadence("auto", resumed), steps, repeat(3.0), step_s=step_s, slot_at=slot_at)
    assert 55 <= (taken[0] - resumed) * step_s <= 55 + max(2, step_s)


@pytest.mark.parametrize("step_s", [0.1, 10.0, 45.0, 600.0])
def test_a_slow_allocation_delays_the_first_snapshot_by_two_minutes_or_three_steps_at_most(step_s):
    cadence = MemoryCadence("auto")
    (first,) = schedule(cadence, range(2000), [3.0], step_s=step_s, slot_at=lambda _: SlotState.ALLOCATING)
    assert 80 <= (first - 1) * step_s <= max(115, 2 * step_s)


@pytest.mark.parametrize(("pinning_s", "first_s"), [(5, 5), (90, 15)])
def test_the_first_snapshot_waits_only_briefly_for_the_pinning(pinning_s, first_s):
    def slot_at(step):
        return SlotState.PINNING if step < 10 * pinning_s else SlotState.READY

    taken = schedule(MemoryCadence("auto"), range(1000), repeat(0.01), slot_at=slot_at)
    assert first_s <= taken[0] / 10 <= first_s + 2


def test_only_a_checkpoint_copies_into_a_slot_that_is_being_pinned():
    measured = Measurements(1.0, 0.1, slot=SlotState.PINNING)
    assert [MemoryCadence("auto").allows(9, measured, occasion) for occasion in Occasion] == [False, False, True]


def test_the_slow_copy_of_such_a_checkpoint_leaves_no_debt():
    def slot_at(step):
        return SlotState.PINNING if 1 < step < 120 else SlotState.READY

    costs = chain([4.0, 4.0], repeat(0.3))
    options = {"slot_at": slot_at, "occasions": {20: Occasion.NEEDED}, "node_bytes": 50e9}
    taken = schedule(MemoryCadence("auto"), range(1000), costs, step_s=1, **options)
    assert taken[:2] == [1, 20]
    assert taken[2] <= 130


@pytest.mark.parametrize(("steps_left", "pays"), [(10, False), (100, True), (0, True)])
def test_a_training_that_ends_soon_pins_nothing(steps_left, pays):
    cadence = MemoryCadence("auto")
    measured = Measurements(10.0, steps_left=steps_left)
    cadence.observe(3, measured)
    assert cadence.pinning_pays(measured) == pays


def test_in_debt_only_other_occasions_get_a_snapshot():
    def allowed(spent_s):
        cadence = MemoryCadence("auto")
        cadence.observe(2, Measurements(1.0, 0.0))
        return [cadence.allows(9, Measurements(1.0, 0.0, spent_s=spent_s), occasion) for occasion in Occasion]

    assert [allowed(0.4), allowed(0.9), allowed(9)] == [[True] * 3, [False, True, True], [False, False, True]]


def test_failing_snapshots_are_retried_at_doubling_intervals():
    assert schedule(MemoryCadence("auto"), range(40), repeat(None)) == [1, 2, 4, 8, 16, 32]


@pytest.mark.parametrize(("every", "steps"), [("50", [7, 50, 100]), ("5.0s", [7, 8, 58, 108])])
def test_an_explicit_cadence_starts_at_the_resumed_step_and_ignores_the_cost(every, steps):
    assert schedule(MemoryCadence(every, resumed=7), range(7, 120), repeat(9.0)) == steps


def test_a_checkpoint_brings_one_snapshot_forward():
    cadence = MemoryCadence("auto")
    cadence.schedule_after_snapshot(100, Measurements(0.1, 1.0, trained_s=10))
    assert not cadence.due(100, checkpoint=True)
    assert not cadence.due(101)
    assert cadence.due(101, checkpoint=True)


def test_on_several_nodes_a_snapshot_lives_long_enough_to_be_mirrored():
    cadence = MemoryCadence("auto", nodes=2)
    cadence.schedule_after_snapshot(10, Measurements(0.1, 0.0001))
    assert cadence.next_try_step == 60
    assert not cadence.allows(60, Measurements(0.1, 0.0001, mirror_wait_s=15), Occasion.PERIODIC)
    assert cadence.next_try_step == 210


def test_on_several_nodes_every_checkpoint_has_the_snapshot_of_its_step():
    occasions = {500: Occasion.NEEDED, 1000: Occasion.NEEDED}
    taken = schedule(MemoryCadence("auto", nodes=16), range(1200), repeat(0.01), occasions=occasions, mirror_wait_s=9)
    assert taken == [1, 500, 1000]


def test_overlapped_snapshots_leave_a_step_for_comparison_and_time_to_seal():
    def interval(**measured):
        cadence = MemoryCadence("auto")
        cadence.schedule_after_snapshot(1000, Measurements(1.0, **measured))
        return cadence.next_try_step - 1000

    assert [interval(cost_s=0.001, overlapped_s=seconds) for seconds in (0, 0.4, 10)] == [1, 2, 20]
    assert interval(cost_s=0.1, overlapped_s=0.4) == 20
    assert interval(torn=True) == 1
