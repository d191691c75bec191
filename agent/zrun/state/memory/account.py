"""Limits the time that snapshots take from the training, and computes the interval that this allows. Pure.

Snapshots are paid from an *account* of time, which earns 0.5 % of the training time. With steps of 1 s and snapshots of
0.1 s, that allows one snapshot in 20 steps. The first few come sooner, and are paid from an opening balance.
"""

import math
from typing import Final

from zrun.state.memory.measurements import Measurements

_BUDGET: Final = 0.005
"""The share of training time that snapshots may take."""
OPENING_S: Final = 0.5
"""The balance at the start, which buys a small state its early snapshots."""
FIRST_DELAY_S: Final = 60.0
"""How long the first snapshot may be put off to save its cost. That leaves time to allocate its memory."""
MAX_INTERVAL_STEPS: Final = 10_000
_EARLY_BUDGET: Final = 0.1
"""The share of the time that snapshots may take while the opening balance lasts."""
_EARLY_INTERVAL_SHARE: Final = 0.25
"""While the balance lasts, the interval is at most this share of the steps done, if `_EARLY_BUDGET` allows."""
_MAX_OVERLAP_SHARE: Final = 0.5
"""Snapshots that are copied while the next step runs may be under way for this share of the time."""


class SnapshotAccount:
    """The time that snapshots may still take: an opening balance and a share of the training, less what they have cost.

    A *free* snapshot, such as the first, is not charged. Its cost is the growth of `spent_s` from `begin_free_snapshot`
    to `end_free_snapshot`. If the first took 2 s and three more took 0.1 s each, `spent_s` is 2.3, and 0.3 is charged.
    """

    def __init__(self) -> None:
        self.knows_first_cost = False
        self.awaits_free_cost = True
        """A free snapshot has begun, and its cost is not known yet. A new account is waiting for that of the first."""
        self._spent_before_free_s = 0.0
        self._free_s = 0.0
        """The total cost of the free snapshots."""

    def begin_free_snapshot(self, measured: Measurements) -> None:
        self.awaits_free_cost = True
        self._spent_before_free_s = measured.spent_s

    def end_free_snapshot(self, measured: Measurements) -> None:
        self._free_s = self._free_s + measured.spent_s - self._spent_before_free_s
        self.awaits_free_cost = False
        self.knows_first_cost = True

    def time_until(self, balance_s: float, measured: Measurements) -> float:
        """Return the training time until the account has this balance. It is negative if the account has more."""
        charged_s = measured.spent_s - self._free_s if self.knows_first_cost else 0.0
        earned_s = OPENING_S + _BUDGET * measured.trained_s
        return (balance_s + charged_s - earned_s) / _BUDGET

    def affordable_interval(self, cost_s: float, steps_done: int, measured: Measurements) -> int:
        """Return the interval, in steps, for snapshots that take `cost_s` each.

        With steps of 1 s and snapshots of 0.1 s, the budget's interval is 20 steps. Early on, a quarter of the steps
        done is shorter: 2 steps after step 8, and 10 after step 40. That applies as long as the balance pays for it.
        """
        step_s = measured.step_s
        budget_interval = cost_s / _BUDGET / step_s
        early_interval = max(steps_done * _EARLY_INTERVAL_SHARE, cost_s / _EARLY_BUDGET / step_s)
        # The interval is at most the steps done so far, so that a slow early snapshot is soon measured again.
        steps = round(min(budget_interval, early_interval, steps_done, MAX_INTERVAL_STEPS))

        # An *overlapped* snapshot is copied while the next step runs, and takes `overlapped_s` to complete. Its cost is
        # measured by comparing the two steps after it, so the interval is at least 2.
        if measured.overlapped_s:
            overlap_interval = math.ceil(measured.overlapped_s / _MAX_OVERLAP_SHARE / step_s)
            steps = max(steps, 2, min(overlap_interval, steps_done))

        # The balance must cover two snapshots: the one just taken, which is not charged yet, and the next.
        wait_s = self.time_until(2 * cost_s, measured)
        return max(steps, steps_in(wait_s, steps_done, measured))


def steps_in(seconds: float, steps_done: int, measured: Measurements) -> int:
    """Convert a time to steps, but to no more than were done so far, because later steps may be longer."""
    return max(1, min(math.ceil(seconds / measured.step_s), steps_done))


def time_to_earn(cost_s: float) -> float:
    """Return the time that a new account needs to afford `cost_s`, but at most FIRST_DELAY_S."""
    return min(FIRST_DELAY_S, max(0.0, cost_s - OPENING_S) / _BUDGET)
