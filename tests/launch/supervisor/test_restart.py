"""Restart backoff and crash counting."""

import signal

from zrun.launch.supervisor import crash_loop
from zrun.launch.supervisor.restart import RestartTracker


def test_the_delay_doubles_up_to_its_limit_until_it_is_reset():
    tracker = RestartTracker(0.5, 3.0)
    assert [tracker.record_exit(1, 1, reset_backoff=False) for _ in range(2000)] == [0.5, 1, 2] + [3] * 1997
    assert tracker.record_exit(1, 100, reset_backoff=True) == 0.5
    assert tracker.record_exit(1, 1, reset_backoff=False) == 1


def test_only_consecutive_crashes_exhaust_the_restarts():
    tracker = RestartTracker(0.5, 3.0)
    for code in [1, 1, -signal.SIGKILL] + [1] * crash_loop.LIMIT:
        assert not tracker.is_at_crash_limit
        tracker.record_exit(code, 1, reset_backoff=False)
    assert tracker.is_at_crash_limit
