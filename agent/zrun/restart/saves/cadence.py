"""Schedules checkpoints every N steps, every N epochs or every S seconds. All ranks get the same answer for a step.

A time-based schedule uses rank 0's clock. At a few agreed steps, rank 0 broadcasts whether a save is due and the step
of the next check.
"""

import time
from collections.abc import Callable
from typing import Any, Final

_MAX_WAIT_STEPS: Final = 10_000
"""The most steps between two checks."""
_MAX_WAIT_S: Final = 120.0
"""The ranks check at least this often, because a deadline can move closer."""


class EverySteps:
    """Saves every `every` steps, or never if it is None."""

    def __init__(self, every: int | None) -> None:
        self._every = every

    def due(self, step: int) -> bool:
        """Return whether to save. Call once at the end of each step."""
        return bool(self._every) and step % (self._every or 1) == 0  # `or 1` is only for the type checker

    def saved(self) -> None:
        """Do nothing: other saves do not shift this schedule."""


class EveryEpochs:
    """Saves after every `every` epochs, or never if it is None. `completed` returns their number so far."""

    def __init__(self, every: int | None, completed: Callable[[], int]) -> None:
        self._every = every
        self._completed = completed
        self._intervals = completed() // every if every else 0
        """How many whole intervals of `every` epochs had passed at the last check."""

    def due(self) -> bool:
        """Return whether to save. Call once at the end of each step."""
        if not self._every:
            return False
        earlier_intervals = self._intervals
        self._intervals = self._completed() // self._every
        return self._intervals > earlier_intervals


class Countdown:
    """Tells all ranks at the same step that rank 0's `left_s` has run out.

    An exchange in every step would be slow. So each one also fixes the step of the next, from the pace so far.
    """

    def __init__(
        self,
        left_s: Callable[[], float],
        broadcast_from_rank_zero: Callable[[Any], Any],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._left_s = left_s
        self._broadcast = broadcast_from_rank_zero
        self._clock = clock
        self._last_check: tuple[int, float] | None = None
        """The step and the time of the last check."""
        self._next_check_step = 0

    def due(self, step: int) -> bool:
        """Return whether to save. Call once at the end of each step, on every rank."""
        if step < self._next_check_step:
            return False
        now = self._clock()
        left_s = self._left_s()
        step_s = None
        if self._last_check is not None:
            last_step, last_time = self._last_check
            if step > last_step:
                step_s = (now - last_time) / (step - last_step)
        self._last_check = (step, now)

        # Check again after half the remaining time, so that a slowdown is noticed early enough.
        # With 60 s left and steps of 2 s, that is 15 steps ahead. While the pace is unknown, it is the next step.
        wait_s = min(left_s / 2, _MAX_WAIT_S)
        steps_ahead = 1 if not step_s else max(1, min(_MAX_WAIT_STEPS, int(wait_s / step_s)))
        # Every rank has computed its own values, but all go by those of rank 0.
        is_due, steps_ahead = self._broadcast([left_s <= 0, steps_ahead])
        self._next_check_step = step + steps_ahead
        return bool(is_due)


class EverySeconds(Countdown):
    """Saves every `every_s` seconds."""

    def __init__(
        self,
        every_s: float | Callable[[], float],
        broadcast_from_rank_zero: Callable[[Any], Any],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        interval = every_s if callable(every_s) else lambda: every_s
        self._saved_at = clock()
        super().__init__(lambda: self._saved_at + interval() - clock(), broadcast_from_rank_zero, clock)

    def saved(self) -> None:
        """Restart the interval after any save."""
        self._saved_at = self._clock()
