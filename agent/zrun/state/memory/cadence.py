"""Decides at which steps snapshots are taken. Pure: ranks that feed it the same measurements get the same schedule.

Snapshots are paid from an *account* of time, which earns 0.5 % of the training time. With steps of 1 s and snapshots of
0.1 s, that allows one snapshot in 20 steps. The first few come sooner, and are paid from an opening balance.

A snapshot may also have to wait for two things:

- Its *slot*, the host memory that it is copied into. A thread first allocates a slot, and then pins it for fast copies.
- On several nodes, the previous snapshot's *mirror*, which is a copy that the agents send to another node.

The ranks exchange a snapshot's cost only when they try the next one, so the schedule always lags one snapshot behind.
"""

import math
from collections import deque
from dataclasses import dataclass
from enum import Enum, IntEnum
from typing import Final

# The account
_BUDGET: Final = 0.005
"""The share of training time that snapshots may take."""
_OPENING_S: Final = 0.5
"""The balance at the start, which buys a small state its early snapshots."""
_LATER_WAIT_S: Final = 5.0
"""If earlier trainings of the process have spent the opening balance, a new one waits this long for a snapshot."""
_EARLY_PACE: Final = 0.1
"""The share of the time that snapshots may take while the opening balance lasts."""
_EARLY_LOSS: Final = 0.25
"""While the balance lasts, the interval is at most this share of the steps done, as far as `_EARLY_PACE` allows."""

# The first two snapshots
_FIRST_WITHIN_S: Final = 100.0
_FIRST_WITHIN_STEPS: Final = 3
"""After this time and these steps, the training waits for the first snapshot's memory."""
FIRST_DELAY_S: Final = 60.0
"""How long the first snapshot may be put off to save its cost. That leaves time to allocate its memory."""
_SECOND_WAIT_S: Final = 60.0
"""The interval after a costly first snapshot."""
_COSTLY_BYTES: Final = 256 << 20
_COSTLY_S: Final = _OPENING_S / 2
"""A first snapshot is costly if it exceeds both of these. A small one is slow only because it is the first."""

# Waits and limits
_RETRY_S: Final = 10.0
"""A postponed snapshot is tried again after this time at the latest."""
_PINNED_BYTES_PER_S: Final = 0.5e9
"""How fast a node pins its slots. Pinning holds a lock of the GPU's driver, which this rate leaves mostly free."""
_PINNING_PAYS_S: Final = 240.0
"""Pinning is not worth its cost in a training that has less time left than this."""
_BUSY_SHARE: Final = 0.5
"""Snapshots that are copied while the next step runs may be under way for this share of the time."""
_REMEMBERED_COSTS: Final = 3
_MAX_INTERVAL_STEPS: Final = 10_000
_MIRROR_S: Final = 5.0
"""The shortest interval on several nodes. An agent asks for more if its mirror needs it."""


def time_to_earn(cost_s: float) -> float:
    """Return the time that a new account needs to afford `cost_s`, but at most FIRST_DELAY_S."""
    return min(FIRST_DELAY_S, max(0.0, cost_s - _OPENING_S) / _BUDGET)


def time_to_pin(node_bytes: float) -> float:
    """Return the time over which a node spreads the pinning of this much memory."""
    return node_bytes / _PINNED_BYTES_PER_S


class SlotState(IntEnum):
    """What a thread is still doing to the slot that is written next. The job's state is the largest of any rank."""

    READY = 0
    PINNING = 1
    ALLOCATING = 2


class Occasion(Enum):
    """Why a snapshot is wanted. The value says by how many seconds the account may be overdrawn for it."""

    PERIODIC = 0.0
    FRAMEWORK_SAVE = 0.5
    """The framework saves this step. With a snapshot of it, a restart need not load the framework's checkpoint."""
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
    """If the previous snapshot was copied while the next step ran, the time until it was complete."""
    torn: bool = False
    """Such an overlapped copy had to be discarded. Later snapshots block the training instead."""
    trained_s: float = 0.0
    """The time since the first step began."""
    spent_s: float = 0.0
    """How much of that time all snapshots together have taken, without allocation."""
    steps_left: float = 0
    """0 if the training's length is unknown."""
    earlier_s: float = 0.0
    """What snapshots have taken of the process's earlier trainings."""
    mirror_wait_s: float = 0.0
    """How much longer the agents need for the previous snapshot's mirrors, at least."""
    slot: SlotState = SlotState.READY


class _Account:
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
        earned_s = _OPENING_S + _BUDGET * measured.trained_s
        return (balance_s + charged_s - earned_s) / _BUDGET


class MemoryCadence:
    """Schedules one training's snapshots.

    `every` is "auto", a number of steps ("50") or of seconds ("30.0s"). The attempt starts after the step `resumed`.

    The caller asks `due` after each step. If so, the ranks exchange their Measurements and ask `allows`. They then call
    `taken`, or `postponed` if something else prevents the snapshot. Each of these three may move `next_at`.

    Under "auto":

    1. The first snapshot is taken as soon as a thread has allocated its slot.
    2. The second waits until its slot is pinned too. The first copy was cold and not pinned, and so says little about
       later ones. If it was costly, the second comes a minute later, and measures the cost again.
    3. Any other waits until the balance covers it, so a cost that was higher than expected is made up for.
    """

    def __init__(self, every: str, resumed: int = 0, nodes: int = 1) -> None:
        self._every = every
        self._resumed = resumed
        self._nodes = nodes

        self._costs: deque[float] = deque(maxlen=_REMEMBERED_COSTS)
        self.next_at = max(1, resumed)
        """The step of the next periodic try."""
        self._earliest = self.next_at
        """The first step that has no snapshot yet."""
        self._retry_steps = 1
        """By how many steps the next postponement puts a snapshot off."""
        self._failures = 0

        self._began_s: float | None = None
        """The training time of the first try after a step."""
        self._taken_s = 0.0
        """The training time of the newest snapshot."""
        self._taken_step: int | None = None
        self._gap_s = math.inf
        """The time between the two newest snapshots."""

        self._account = _Account()
        self._has_taken_second = False
        """A snapshot after the first has been taken, so the measured cost predicts that of the next."""
        self._follows_costly_first = False
        """The first snapshot was costly, and the second has not been taken yet."""

    def due(self, step: int, *, checkpoint: bool = False) -> bool:
        """Whether to try a snapshot of `step`.

        `checkpoint` says that the step is also saved to disk. That needs a copy of the state anyway, so under "auto"
        it is made as a snapshot, even if none is due.
        """
        return step >= (self._earliest if checkpoint and self._every == "auto" else self.next_at)

    def checkpoint_lead_s(self, step: int) -> float:
        """Return by how much a checkpoint may come early, so that it is written from the snapshot just taken of `step`.

        Say that snapshots are 60 s apart, and a checkpoint is due in 20 s. It would then take another snapshot, without
        waiting for this one's mirror, and could overwrite the only one that has a mirror. So it should be written now.
        """
        if self._nodes == 1 or self._every != "auto" or step != self._taken_step:
            return 0.0
        return self._gap_s

    def allows(self, step: int, measured: Measurements, occasion: Occasion) -> bool:
        """Whether the mirrors, the slot and the account allow a snapshot of `step`. If not, schedule the next try."""
        self.observe(step, measured)
        has_previous = measured.cost_s is not None
        if measured.mirror_wait_s and has_previous and occasion is Occasion.PERIODIC:
            self.next_at = max(self.next_at, step + math.ceil(measured.mirror_wait_s / measured.step_s))
            return False

        if self._every != "auto":
            return True
        if self._awaits_slot(step, measured, occasion):
            self.postponed(step, measured)
            return False

        wait_s = self._wait_s(measured, occasion)
        if wait_s > 0:
            self.next_at = max(self.next_at, step + self._steps_in(wait_s, step, measured))
        return wait_s <= 0

    def observe(self, step: int, measured: Measurements) -> None:
        """Note when the training began, and what its first snapshot cost. `allows` does this too."""
        if self._began_s is None and step > self._resumed:
            self._began_s = measured.trained_s
        if self._account.awaits_free_cost and measured.cost_s is not None:
            self._account.end_free_snapshot(measured)
            self._follows_costly_first = measured.cost_s > _COSTLY_S and measured.node_bytes > _COSTLY_BYTES

    def is_first_late(self, step: int, measured: Measurements, limit_s: float) -> bool:
        """Whether the first snapshot is overdue: after one more step, it would have been put off for over `limit_s`."""
        if self._account.knows_first_cost or self._began_s is None or step - self._resumed < _FIRST_WITHIN_STEPS:
            return False
        return measured.trained_s + measured.step_s - self._began_s > limit_s

    def pinning_pays(self, measured: Measurements) -> bool:
        """Whether to pin the slot of the next snapshot. It does unless the training is known to end soon."""
        if self._every != "auto" or self._began_s is None or not measured.steps_left:
            return True
        return measured.steps_left * measured.step_s > _PINNING_PAYS_S

    def _awaits_slot(self, step: int, measured: Measurements, occasion: Occasion) -> bool:
        """Whether to put the snapshot off until its slot is ready. A checkpoint cannot wait for the pinning."""
        if measured.slot is SlotState.ALLOCATING:
            return not self.is_first_late(step, measured, _FIRST_WITHIN_S)
        return measured.slot is SlotState.PINNING and occasion is not Occasion.NEEDED

    def _wait_s(self, measured: Measurements, occasion: Occasion) -> float:
        """Return the training time until the account allows a snapshot."""
        if occasion is not Occasion.PERIODIC:
            # Such an occasion may overdraw the account by its value.
            return self._account.time_until(-occasion.value, measured)
        # Each training has its own account. A script with many short ones must not spend an opening balance on each.
        if measured.earlier_s >= _OPENING_S and measured.trained_s < _LATER_WAIT_S:
            return _LATER_WAIT_S - measured.trained_s
        if self._follows_costly_first:
            return self._taken_s + _SECOND_WAIT_S - measured.trained_s
        # Until the usual cost is known, it is enough to be out of debt. Afterwards the balance must cover that cost.
        if measured.cost_s is None or not self._has_taken_second:
            return self._account.time_until(0.0, measured)
        return self._account.time_until(min([*self._costs, measured.cost_s]), measured)

    def postponed(self, step: int, measured: Measurements) -> None:
        """No snapshot was possible at `step`. Retry at growing intervals, because each try synchronizes the device."""
        self.next_at = step + max(1, min(self._retry_steps, int(_RETRY_S / measured.step_s)))
        self._retry_steps = min(2 * self._retry_steps, _MAX_INTERVAL_STEPS)

    def taken(self, step: int, measured: Measurements) -> None:
        """Schedule the snapshot that follows the one of `step`."""
        self._retry_steps = 1
        if self._taken_step is not None:
            self._gap_s = measured.trained_s - self._taken_s
        self._taken_step = step
        self._taken_s = measured.trained_s
        self._has_taken_second = self._account.knows_first_cost  # if that cost is known, this one is not the first
        if self._has_taken_second and measured.slot is SlotState.PINNING:
            # A copy into a slot that is not pinned yet is unusually slow, so it is not charged.
            self._account.begin_free_snapshot(measured)
        self._schedule_next(step, measured)

    def _schedule_next(self, step: int, measured: Measurements) -> None:
        self._earliest = step + 1
        self.next_at = step + 1
        if self._every.isdigit():
            interval = int(self._every)
            self.next_at = step + interval - step % interval  # its next multiple
        if step == self._resumed:
            return  # the rules below need the duration of a step, and none has run yet

        if self._every == "auto":
            self.next_at = step + self._learn_interval(step, measured)
        elif self._every.endswith("s"):
            self.next_at = step + round(float(self._every[:-1]) / measured.step_s)
        if self._nodes > 1:
            self.next_at = max(self.next_at, step + math.ceil(_MIRROR_S / measured.step_s))
        self.next_at = max(self.next_at, self._earliest)

    def _learn_interval(self, step: int, measured: Measurements) -> int:
        """Record how the previous snapshot went, and return the number of steps until the next under `auto`."""
        if measured.torn:
            self._costs.clear()
            return 1  # to learn what a blocking copy costs
        if measured.cost_s is None:  # the previous snapshot has failed, or there was none
            self._failures += 1
            return min(1 << (self._failures - 1), _MAX_INTERVAL_STEPS)  # retry at doubling intervals
        self._failures = 0
        if self._follows_costly_first:
            self._follows_costly_first = False
            return 1  # to learn what this one has cost

        self._costs.append(measured.cost_s)
        return self._affordable_interval(step, measured)

    def _affordable_interval(self, step: int, measured: Measurements) -> int:
        """Return the interval, in steps, for snapshots of a known cost.

        With steps of 1 s and snapshots of 0.1 s, the budget's interval is 20 steps. Early on, a quarter of the steps
        done is shorter: 2 steps after step 8, and 10 after step 40. That applies as long as the balance pays for it.
        """
        steps_done = step - self._resumed
        step_s = measured.step_s
        cost_s = min(self._costs)  # the steady cost: cold caches and interruptions only ever add time
        budget_interval = cost_s / _BUDGET / step_s
        early_interval = max(steps_done * _EARLY_LOSS, cost_s / _EARLY_PACE / step_s)
        # The interval is at most the steps done so far, so that a slow early snapshot is soon measured again.
        steps = round(min(budget_interval, early_interval, steps_done, _MAX_INTERVAL_STEPS))

        # An overlapped snapshot's cost is measured by comparing the two steps after it, so both must pass first.
        if measured.overlapped_s:
            overlap_interval = math.ceil(measured.overlapped_s / _BUSY_SHARE / step_s)
            steps = max(steps, 2, min(overlap_interval, steps_done))

        # The balance must cover two snapshots: the one just taken, which is not charged yet, and the next.
        wait_s = self._account.time_until(2 * cost_s, measured)
        return max(steps, self._steps_in(wait_s, step, measured))

    def _steps_in(self, seconds: float, step: int, measured: Measurements) -> int:
        """Convert a time to steps, but to no more than were done so far, because later steps may be longer."""
        return max(1, min(math.ceil(seconds / measured.step_s), step - self._resumed))
