"""The schedule of snapshots."""

from dataclasses import replace
from itertools import chain, pairwise, repeat

import pytest

from zrun.state.memory.cadence import Measurements, MemoryCadence, Occasion


def schedule(cadence, steps, costs, *, step_s=0.1, setups=(), occasions=None, **measured):
    """The steps with a snapshot. `costs` and `setups`: the seconds that each takes to copy and to allocate."""
    costs, setups, taken, cost_s, spent_s = iter(costs), iter(setups), [], None, 0.0
    for step in steps:
        occasion = (occasions or {}).get(step, Occasion.PERIODIC)
        now = Measurements(step_s, cost_s, trained_s=step * step_s, spent_s=spent_s, **measured)
        if (cadence.due(step) or occasion is not Occasion.PERIODIC) and cadence.allows(step, now, occasion):
            cadence.taken(step, now)
            taken.append(step)
            cost_s = next(costs)
            spent_s += (cost_s or 0) + next(setups, 0)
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
def test_all_costs_of_the_first_five_minutes_stay_below_one_percent(step_s, cost_s):
    steps = round(300 / step_s)
    saves = dict.fromkeys(range(10, steps, 10), Occasion.FRAMEWORK_SAVE)
    for occasions, share in ((None, 0.0085), (saves, 0.01)):
        cadence = MemoryCadence("auto")
        taken = schedule(cadence, range(steps), repeat(cost_s), step_s=step_s, setups=[0.2, 0.2], occasions=occasions)
        assert len(taken) >= 3
        assert len(taken) * cost_s + 0.4 <= 300 * share


def test_after_trainings_that_spent_the_opening_balance_a_short_one_gets_no_periodic_snapshot():
    occasions = {10: Occasion.FRAMEWORK_SAVE, 24: Occasion.NEEDED}
    assert schedule(MemoryCadence("auto"), range(25), repeat(0.01), occasions=occasions, earlier_s=0.6) == [10, 24]
    assert schedule(MemoryCadence("auto"), range(25), repeat(0.01), occasions=occasions, earlier_s=0.1)[0] == 1


def test_a_longer_one_gets_its_first_snapshot_after_five_seconds():
    assert schedule(MemoryCadence("auto"), range(100), repeat(0.01), earlier_s=0.6)[0] == pytest.approx(50, abs=1)


def test_slow_pinning_is_paid_off_before_the_next_snapshot():
    taken = schedule(MemoryCadence("auto"), range(1200), repeat(0.01), step_s=1, setups=[3, 3])
    assert taken[:3] == pytest.approx([1, (3 - 0.5) / 0.005, (6 - 0.5) / 0.005], rel=0.01)


def test_a_short_job_pins_no_large_state_on_any_occasion_and_a_long_one_does():
    cadence = MemoryCadence("auto")
    cadence.price(12.5e9, 8)  # 200 GB in two slots each
    occasions = {100: Occasion.FRAMEWORK_SAVE, 500: Occasion.NEEDED}
    taken = schedule(cadence, range(20_000), repeat(0.5), step_s=1, setups=[25, 25], occasions=occasions)
    assert taken[0] == pytest.approx(9900, abs=1)
    assert len(taken) > 90


def test_in_debt_only_other_occasions_get_a_snapshot():
    def allowed(spent_s):
        measured = Measurements(1.0, spent_s=spent_s)
        return [MemoryCadence("auto").allows(9, measured, occasion) for occasion in Occasion]

    assert [allowed(0.4), allowed(0.9), allowed(9)] == [[True] * 3, [False, True, True], [False, False, True]]


def test_failing_snapshots_are_retried_at_doubling_intervals():
    assert schedule(MemoryCadence("auto"), range(40), repeat(None)) == [1, 2, 4, 8, 16, 32]


@pytest.mark.parametrize(("every", "steps"), [("50", [7, 50, 100]), ("5.0s", [7, 8, 58, 108])])
def test_an_explicit_cadence_starts_at_the_resumed_step_and_ignores_the_cost(every, steps):
    assert schedule(MemoryCadence(every, resumed=7), range(7, 120), repeat(9.0)) == steps


def test_a_checkpoint_brings_one_snapshot_forward():
    cadence = MemoryCadence("auto")
    cadence.taken(100, Measurements(0.1, 1.0, trained_s=10))
    assert not cadence.due(100, checkpoint=True)
    assert not cadence.due(101)
    assert cadence.due(101, checkpoint=True)


def test_on_several_nodes_a_snapshot_lives_long_enough_to_be_mirrored():
    cadence = MemoryCadence("auto", nodes=2)
    cadence.taken(10, Measurements(0.1, 0.0001))
    assert cadence.next_at == 60
    assert not cadence.allows(60, Measurements(0.1, 0.0001, mirror_wait_s=15), Occasion.PERIODIC)
    assert cadence.next_at == 210


def test_on_several_nodes_every_checkpoint_has_the_snapshot_of_its_step():
    occasions = {500: Occasion.NEEDED, 1000: Occasion.NEEDED}
    taken = schedule(MemoryCadence("auto", nodes=16), range(1200), repeat(0.01), occasions=occasions, mirror_wait_s=9)
    assert taken == [1, 500, 1000]


def test_overlapped_snapshots_leave_a_step_for_comparison_and_time_to_seal():
    def interval(**measured):
        cadence = MemoryCadence("auto")
        cadence.taken(1000, Measurements(1.0, **measured))
        return cadence.next_at - 1000

    assert [interval(cost_s=0.001, overlapped_s=seconds) for seconds in (0, 0.4, 10)] == [1, 2, 20]
    assert interval(cost_s=0.1, overlapped_s=0.4) == 20
    assert interval(torn=True) == 1


def large_state(steps, step_s=1.0, first_step_s=0.0):
    """The times of the snapshots of 100 GB in a training of known length, and all that they cost."""
    cadence, taken, cost_s, spent_s = MemoryCadence("auto"), [], None, 0.0
    cadence.price(12.5e9, 8)
    for step in range(1, steps):
        trained_s = first_step_s + step * step_s
        now = Measurements(trained_s if step == 1 else step_s, cost_s, trained_s=trained_s, spent_s=spent_s)
        now = replace(now, steps_left=steps - step)
        if cadence.due(step) and cadence.allows(step, now, Occasion.PERIODIC):
            cadence.taken(step, now)
            taken.append(trained_s)
            cost_s = 2.0
            spent_s += cost_s + (25 if len(taken) <= 2 else 0)
    return taken, spent_s


@pytest.mark.parametrize(("hours", "step_s"), [(8, 1.0), (48, 4.0), (48, 120.0)])
def test_a_long_training_of_known_length_has_a_snapshot_within_ten_minutes_and_keeps_its_budget(hours, step_s):
    taken, spent_s = large_state(round(hours * 3600 / step_s), step_s)
    assert taken[0] <= 600
    assert max(later - earlier for earlier, later in pairwise(taken)) <= 1800
    assert spent_s <= 0.5 + 0.005 * hours * 3600 + 2


@pytest.mark.parametrize("first_step_s", [0.0, 900.0])
def test_a_short_training_borrows_nothing_even_if_its_first_step_is_slow(first_step_s):
    assert large_state(3600, first_step_s=first_step_s) == ([], 0.0)
