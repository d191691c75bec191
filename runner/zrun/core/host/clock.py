"""A clock for timeouts that discounts the time during which this process was stalled."""


class StallTolerantClock:
    """Accumulates the intervals between ticks in `elapsed_s`, in seconds.

    While a process is stopped or blocked, its peers' messages wait unread. Counting that time would make healthy
    peers appear to have timed out.

    Args:
        start: The current monotonic time. If omitted, the first tick starts the clock.
        max_gap_s: A longer interval between two ticks is a stall.
        stall_counts_s: How far a stall advances the clock. With a positive value, timeouts still expire in a process
            whose every tick is late.

    """

    def __init__(self, start: float | None = None, *, max_gap_s: float = 0.5, stall_counts_s: float = 0.0) -> None:
        self._last = start
        self._max_gap_s = max_gap_s
        self._stall_counts_s = stall_counts_s
        self.elapsed_s = 0.0

    def tick(self, now: float) -> float:
        """Advance to the monotonic time `now` and return the seconds counted since the previous tick."""
        gap = 0.0 if self._last is None else max(now - self._last, 0.0)
        self._last = now
        counted = gap if gap <= self._max_gap_s else self._stall_counts_s
        self.elapsed_s += counted
        return counted
