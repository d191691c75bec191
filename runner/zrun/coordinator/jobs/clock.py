"""The clocks used for decisions: machine time survives restarts, and silence time discounts coordinator stalls."""

import time
from collections.abc import Callable
from typing import Final

from zrun.core.host.clock import StallTolerantClock

SWEEP_S: Final = 0.25
"""The interval between sweeps, which are the rounds of the coordinator's periodic checks."""


class MachineClock:
    """Seconds since the journal's first event. A restarted process continues from the last journaled value."""

    def __init__(self, last: float = 0.0, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._monotonic = monotonic
        self.continue_from(last)

    def continue_from(self, last: float) -> None:
        """Continue from `last`."""
        self._offset = last - self._monotonic()

    def now(self) -> float:
        return self._monotonic() + self._offset


class SilenceClock:
    """Advances on each sweep by the elapsed time, but by at most two periods.

    Reports are stamped with it so that nodes do not look silent when this process stalls (SIGSTOP, a slow disk) while
    their reports wait in our sockets.
    """

    def __init__(self, period_s: float = SWEEP_S) -> None:
        self._clock = StallTolerantClock(max_gap_s=2 * period_s, stall_counts_s=2 * period_s)
        self.now = 0.0

    def advance_to(self, monotonic: float) -> float:
        """Advance the clock and return its new value."""
        self.now += self._clock.tick(monotonic)
        return self.now
