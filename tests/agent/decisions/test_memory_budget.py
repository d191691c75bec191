"""The memory budget, on a node of 1,000 GB whose job has 100 GB of state."""

from hypothesis import given
from hypothesis import strategies as st

from zrun.agent.decisions.memory_budget import FREE_WITHIN_S, REMEMBER_S, Limits, MemoryBudget, Reading, Use

GB = 1 << 30
FULL = {Use.SNAPSHOTS: 200, Use.STAGING: 0, Use.STANDBYS: 4, Use.MIRRORS: 200}


def decide(
    budget: MemoryBudget,
    ranks: int | None,
    held: dict[Use, int],
    *,
    others: int = 0,
    now: float = 0.0,
    size: int = 1000,
) -> Limits:
    free = size - others - (ranks or 0) - sum(held.values())
    in_bytes = {use: gb * GB for use, gb in held.items()}
    return budget.decide(Reading(free * GB, size * GB, in_bytes, ranks and ranks * GB, 100 * GB), now)


def test_with_room_for_everything_nothing_is_given_up():
    limits = decide(MemoryBudget(), 50, FULL)
    assert (limits.given_up, limits.why) == ((), "")
    assert all(limits.allowed_bytes[use] > held * GB for use, held in FULL.items())


def test_growing_training_takes_the_mirrors_then_the_standbys_then_the_snapshots():
    budget, held, order = MemoryBudget(), FULL | {Use.STANDBYS: 20}, []
    for others in range(0, 940, 5):
        limits = decide(budget, 50, held, others=others)
        assert 1000 - others - 50 - sum(held.values()) >= 0, "training ran out of memory"
        order += [limits.given_up] if limits.given_up else []
        held |= dict.fromkeys(limits.given_up, 0)
    assert order == [(Use.MIRRORS,), (Use.STANDBYS,), (Use.SNAPSHOTS,)]


def test_if_what_was_given_up_is_not_being_freed_the_next_use_goes():
    def after_waiting(staging: int) -> tuple[Use, ...]:
        budget, held = MemoryBudget(), {Use.SNAPSHOTS: 200, Use.STAGING: 100}
        assert decide(budget, 695, held).given_up == (Use.STAGING,)
        return decide(budget, 795 - staging, held | {Use.STAGING: staging}, now=FREE_WITHIN_S).given_up

    assert after_waiting(100) == (Use.SNAPSHOTS, Use.STAGING)
    assert after_waiting(90) == (Use.STAGING,)


def test_mirrors_leave_room_for_the_second_snapshot():
    limits = decide(MemoryBudget(), 20, {Use.SNAPSHOTS: 100}, size=340)
    assert limits.allowed_bytes[Use.SNAPSHOTS] >= 200 * GB
    assert limits.allowed_bytes[Use.MIRRORS] < 20 * GB


def test_every_use_leaves_room_for_a_consolidated_copy_of_a_state_that_is_sharded_over_nodes():
    budget = MemoryBudget()
    unaware = budget.decide(Reading(900 * GB, 1000 * GB, {}), 0)
    assert (unaware.allowed_bytes[Use.SNAPSHOTS], unaware.max_save_bytes) == (600 * GB, 284 * GB)
    limits = budget.decide(Reading(900 * GB, 1000 * GB, {}, state=800 * GB), 0)
    assert set(limits.allowed_bytes.values()) == {84 * GB}
    assert budget.decide(Reading(900 * GB, 1000 * GB, {}), 0) == limits, "a restart forgot the state's size"


def test_on_a_small_node_it_leaves_what_a_script_can_allocate_between_two_readings():
    limits = MemoryBudget().decide(Reading(1700 << 20, 2640 << 20, {}), 0)
    assert set(limits.allowed_bytes.values()) == {0}


def test_what_outlives_the_ranks_leaves_room_for_their_next_setup():
    def with_peak(per_rank: int, held: dict[Use, int]) -> Limits:
        budget = MemoryBudget()
        for rank in range(8):
            for size in (1, per_rank, 2):
                budget.record_setup(rank, size * GB)
        return decide(budget, 50, held)

    assert with_peak(28, FULL).given_up == ()
    assert with_peak(80, FULL).given_up == (Use.MIRRORS,)
    tight = with_peak(110, FULL)
    assert tight.given_up == (Use.SNAPSHOTS, Use.MIRRORS)
    assert tight.why == "a restart needs 901120 MiB of host memory for the script's set-up"
    fresh = with_peak(110, {})
    assert fresh.allowed_bytes[Use.SNAPSHOTS] < 100 * GB < fresh.allowed_bytes[Use.STAGING]


def test_the_memory_of_dying_ranks_does_not_cost_the_snapshots_that_the_restart_needs():
    budget = MemoryBudget()
    budget.record_setup(0, 450 * GB)
    assert decide(budget, None, FULL, others=450).given_up == ()


def test_after_an_oom_everything_goes_unless_it_is_too_small_to_matter():
    budget = MemoryBudget()
    budget.record_setup(0, 300 * GB)
    budget.after_oom = True
    limits = decide(budget, None, FULL | {Use.STAGING: 1})
    assert limits.given_up == (Use.SNAPSHOTS, Use.STANDBYS, Use.MIRRORS)
    assert set(decide(budget, 50, {}).allowed_bytes.values()) == {3 * GB}


def test_what_was_given_up_does_not_come_back_right_after_a_spike():
    budget, without = MemoryBudget(), FULL | {Use.MIRRORS: 0}
    assert decide(budget, 50, FULL, others=530).given_up == (Use.MIRRORS,)
    assert decide(budget, 50, without, now=REMEMBER_S - 1).allowed_bytes[Use.MIRRORS] < 200 * GB
    assert decide(budget, 50, without, now=REMEMBER_S).allowed_bytes[Use.MIRRORS] >= 200 * GB


@given(st.integers(1, 900), st.integers(0, 900))
def test_uses_that_grow_to_their_limits_in_order_are_never_given_up(ranks, setup):
    budget, held = MemoryBudget(), dict.fromkeys(Use, 0)
    budget.record_setup(0, setup * GB)
    for use in Use:
        held[use] = decide(budget, ranks, held).allowed_bytes[use] // GB
    assert decide(budget, ranks, held).given_up == ()


@given(free=st.integers(0, 500), state=st.integers(0, 400))
def test_eight_nodes_on_a_host_together_get_what_one_node_would(free, state):
    def limits_of(nodes):
        held = {use: gb * GB // nodes for use, gb in FULL.items()}
        reading = Reading(free * GB, 1000 * GB, held, 48 * GB // nodes, 100 * GB // nodes, state * GB, nodes)
        return MemoryBudget().decide(reading, 0.0)

    whole = limits_of(1)
    share = limits_of(8)
    assert share.given_up == whole.given_up
    assert abs(share.max_save_bytes - whole.max_save_bytes) < 100
    assert all(abs(8 * share.allowed_bytes[use] - whole.allowed_bytes[use]) < 100 for use in Use)
