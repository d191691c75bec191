"""The stall-tolerant clock."""

from zrun.core.host.clock import StallTolerantClock


def test_stalls_and_backward_steps_are_not_counted():
    clock = StallTolerantClock(10.0)
    assert [clock.tick(now) for now in (10.5, 70.0, 70.25, 70.0)] == [0.5, 0.0, 0.25, 0.0]
    assert clock.elapsed_s == 0.75


def test_a_stall_can_count_a_fixed_time():
    clock = StallTolerantClock(max_gap_s=1.0, stall_counts_s=1.0)
    assert [clock.tick(now) for now in (10.0, 10.75, 70.0)] == [0.0, 0.75, 1.0]
