"""Decides at which steps snapshots are taken. Pure: ranks that feed it the same measurements get the same schedule."""

import math
from collections import deque
from dataclasses import dataclass
from enum import Enum
from typing import Final

_BUDGET: Final = 0.005
"""The share of training time that snapshots may take."""
_OPENING_S: Final = 0.5
"""The balance at the start, which buys a small state its early snapshots."""
_LATER_WAIT_S: Final = 5.0
"""Once earlier trainings of the process have spent that much, a new one waits this long for a periodic snapshot."""
_EARLY_PACE: Final = 0.1
_EARLY_LOSS: Final = 0.25
"""While the balance lasts, the interval is at most this share of the steps done, as far as `_EARLY_PACE` allows."""
_RANK_BYTES_PER_S: Final = 1e9
_NODE_BYTES_PER_S: Final = 4e9
"""The assumed rates of allocating and pinning. Ranks allocate side by side, but pin under one lock of the driver."""
_LOAN_SHARE: Final = 0.5
"""The part of the remaining training's budget that may be borrowed for the slots. The rest pays for the copies."""
_LOAN_AFTER_S: Final = 300.0
_LOAN_AFTER_PRICES: Final = 20
_LOAN_AFTER_STEPS: Final = 3
"""A loan waits for the shorter of those two times and for these steps: the first steps say little about the length."""
_BUSY_SHARE: Final = 0.5
"""The share of the time in which an overlapped snapshot may be under way."""
_RECENT: Final = 3
_LONGEST: Final = 10_000
_MIRROR_S: Final = 5.0
"""The shortest interval on several nodes. An agent asks for more if its mirror needs it."""


def time_to_earn(cost_s: float) -> float:
    """Return how long the training must run before a new account can pay this much."""
    return max(0.0, cost_s - _OPENING_S) / _BUDGET


class Occasion(Enum):
    """Why a snapshot is wanted. The value is the debt, in seconds, up to which `auto` takes it."""

    PERIODIC = 0.0
    FRAMEWORK_SAVE = 0.5
    """A snapshot at this occasion spares a restart the framework's checkpoint, so periodic snapshots give way to it."""
    NEEDED = math.inf
    """A checkpoint would copy the state anyway, or the training is over."""


@dataclass(frozen=True, slots=True)
class Measurements:
    """The worst values over all ranks."""

    step_s: float
    cost_s: float | None = None
    """The cost of the previous snapshot, without allocation. None if there was none, or it failed."""
    node_bytes: float = 0
    overlapped_s: float = 0.0
    """If the previous snapshot overlapped with training, the time until it was sealed."""
    torn: bool = False
    """The previous snapshot was discarded, and later ones do not overlap."""
    trained_s: float = 0.0
    spent_s: float = 0.0
    """The time since the first step began, and all that snapshots have taken of it."""
    steps_left: float = 0
    """0 if the training's length is unknown."""
    earlier_s: float = 0.0
    """What snapshots have taken of the process's earlier trainings."""
    mirror_wait_s: float = 0.0
    """How much longer the agents need for the previous snapshot's mirrors, at least."""


@dataclass(frozen=True, slots=True)
class _Loan:
    """`amount_s` was borrowed at the training time `taken_at_s`, and is repaid evenly within `term_s`."""

    amount_s: float = 0.0
    taken_at_s: float = 0.0
    term_s: float = math.inf

    def outstanding_s(self, trained_s: float) -> float:
        repaid = min(1.0, (trained_s - self.taken_at_s) / self.term_s)
        return self.amount_s * (1 - repaid)


class MemoryCadence:
    """`auto` keeps an account. Training earns 0.5 % of its time, and everything that snapshots cost is charged.

    A snapshot is taken only while the account is not in debt, so a cost that was higher than expected is made up for
    before the next one. The first also waits until the balance covers the estimated price of both slots. So a short
    job with a large state allocates and pins nothing.

    Each training has its own account. A script with many short ones would spend the opening balance again and again, so
    later ones begin without periodic snapshots.

    If the training's length is known, the slots are bought with a loan against the budget of the remaining time. A long
    job so gets its first snapshot within minutes, and still spends no more than its share in all.

    `every`: auto, a number of steps ("50") or of seconds ("30.0s"). `resumed`: the step the attempt starts after.
    """

    def __init__(self, every: str, resumed: int = 0, nodes: int = 1) -> None:
        self._every = every
        self._resumed = resumed
        self._nodes = nodes
        self._costs: deque[float] = deque(maxlen=_RECENT)
        self.next_at = self._earliest = max(1, resumed)
        self._delay = 1
        self._failures = 0
        self.priced = every != "auto"
        self._slots_s = 0.0
        """The estimated price of the slots, until the first snapshot."""
        self._loan = _Loan()

    def due(self, step: int, *, checkpoint: bool = False) -> bool:
        """`checkpoint`: the step is also saved to disk. The save is written from its snapshot, and so needs no copy.

        That snapshot does not wait for the previous one to be mirrored: it uses the other slot, and the disk is newer.
        """
        return step >= (self._earliest if checkpoint and self._every == "auto" else self.next_at)

    def price(self, rank_bytes: float, node_ranks: float) -> None:
        """Call once, unless `priced`, with the largest slot and the most ranks on any node."""
        self.priced = True
        self._slots_s = 2 * rank_bytes * max(1 / _RANK_BYTES_PER_S, node_ranks / _NODE_BYTES_PER_S)

    def shrunk(self) -> None:
        """The slots will be smaller than they were priced. If they are not bought yet, have them priced again."""
        if self._slots_s:
            self.priced = False
            self._slots_s = 0.0

    def allows(self, step: int, measured: Measurements, occasion: Occasion) -> bool:
        """Whether the mirrors and the account allow a snapshot of `step`. If not, schedule the next try."""
        has_previous = measured.cost_s is not None
        if measured.mirror_wait_s and has_previous and occasion is Occasion.PERIODIC:
            self.next_at = max(self.next_at, step + math.ceil(measured.mirror_wait_s / measured.step_s))
            return False

        if self._every != "auto":
            return True
        wait_s = _LATER_WAIT_S - measured.trained_s if measured.earlier_s >= _OPENING_S else 0.0
        if wait_s > 0 and occasion is Occasion.PERIODIC:
            steps = min(math.ceil(wait_s / measured.step_s), step - self._resumed)
            self.next_at = max(self.next_at, step + max(1, steps))
            return False
        if self._slots_s:
            return self._buy_slots(step, measured)
        needed_s = -occasion.value
        if self._balance_s(measured) >= needed_s:
            return True
        steps = self._steps_until(needed_s + min(self._costs, default=0), step, measured)
        self.next_at = max(self.next_at, step + steps)
        return False

    def _buy_slots(self, step: int, measured: Measurements) -> bool:
        """Allow the first snapshot if the balance and a loan cover the slots. If not, schedule the next try."""
        missing_s = self._slots_s - self._balance_s(measured)
        if missing_s <= 0:
            self._slots_s = 0.0
            return True
        done = step - self._resumed
        # The lower estimate, because a compilation or an evaluation inflates either.
        step_s = min(measured.step_s, measured.trained_s / max(1, done))
        left_s = measured.steps_left * step_s
        credit_s = _LOAN_SHARE * _BUDGET * left_s
        early_s = min(_LOAN_AFTER_S, _LOAN_AFTER_PRICES * self._slots_s) - measured.trained_s
        if missing_s <= credit_s and early_s <= 0 and done >= _LOAN_AFTER_STEPS:
            self._loan = _Loan(missing_s, measured.trained_s, left_s)
            self._slots_s = 0.0
            return True
        unaided = self._steps_until(self._slots_s, step, measured)
        until_credit = self._steps_until(self._slots_s - credit_s, step, measured)
        with_loan = max(until_credit, math.ceil(early_s / measured.step_s))
        self.next_at = max(self.next_at, step + min(unaided, with_loan))
        return False

    def postponed(self, step: int) -> None:
        """No snapshot was possible at `step`. Retry at doubling intervals, because each try synchronizes the device."""
        self.next_at, self._delay = step + self._delay, min(2 * self._delay, _LONGEST)

    def taken(self, step: int, measured: Measurements) -> None:
        """Schedule the snapshot that follows the one of `step`."""
        self._delay = 1
        self.next_at = self._earliest = step + 1
        if self._every.isdigit():
            self.next_at = step + int(self._every) - step % int(self._every)
        if step == self._resumed:
            return  # no step has been timed yet
        if self._every == "auto":
            self.next_at = step + self._interval(step, measured)
        elif self._every.endswith("s"):
            self.next_at = step + round(float(self._every[:-1]) / measured.step_s)
        if self._nodes > 1:
            self.next_at = max(self.next_at, step + math.ceil(_MIRROR_S / measured.step_s))
        self.next_at = max(self.next_at, self._earliest)

    def _interval(self, step: int, measured: Measurements) -> int:
        done = step - self._resumed
        step_s = measured.step_s
        if measured.torn:
            self._costs.clear()
            return 1  # to learn what a blocking copy costs
        if measured.cost_s is None:
            self._failures += 1
            return min(1 << (self._failures - 1), _LONGEST)  # retry at doubling intervals
        self._failures = 0
        self._costs.append(measured.cost_s)
        cost_s = min(self._costs)  # the steady cost: cold caches and interruptions only ever add time
        early = max(done * _EARLY_LOSS, cost_s / _EARLY_PACE / step_s)
        # At most doubling, so that a slow first snapshot is soon measured again.
        steps = round(min(cost_s / _BUDGET / step_s, early, done, _LONGEST))
        if measured.overlapped_s:  # the second step is the baseline for the cost
            steps = max(steps, 2, min(math.ceil(measured.overlapped_s / _BUSY_SHARE / step_s), done))
        return max(steps, self._steps_until(2 * cost_s, step, measured))  # this one is not charged yet

    def _steps_until(self, balance_s: float, step: int, measured: Measurements) -> int:
        """At most doubling, because the steps so far may have been shorter than later ones."""
        steps = (balance_s - self._balance_s(measured)) / _BUDGET / measured.step_s
        return max(1, min(math.ceil(steps), step - self._resumed))

    def _balance_s(self, measured: Measurements) -> float:
        earned_s = _OPENING_S + _BUDGET * measured.trained_s
        return earned_s + self._loan.outstanding_s(measured.trained_s) - measured.spent_s
