"""Decides at which steps snapshots are taken. Pure: ranks that feed it the same measurements get the same schedule.

By default, snapshots may take 0.5 % of the training time. They are paid from an *account* (account.py), which starts
with a small opening balance and earns that share.

A snapshot may also have to wait for two things:

- Its *slot*, the host memory that it is copied into. A thread first allocates a slot, and then pins it for fast copies.
- On several nodes, the previous snapshot's *mirror*, which is a copy that the agents send to another node.

The ranks exchange a snapshot's cost only when they try the next one, so the schedule always lags one snapshot behind.
Thus `measured.cost_s` is the cost of the previous snapshot. It is None if there was none, or if that one has failed.
"""

import math
from collections import deque
from enum import Enum
from typing import Final

from zrun.state.memory.account import MAX_INTERVAL_STEPS, OPENING_S, SnapshotAccount, steps_in
from zrun.state.memory.measurements import Measurements, SlotState

# The first two snapshots
_FIRST_WITHIN_S: Final = 100.0
_FIRST_WITHIN_STEPS: Final = 3
"""After this time and these steps, the training waits for the first snapshot's memory."""
_FIRST_PINNED_WITHIN_S: Final = 15.0
"""After this time, the first snapshot no longer waits for the pinning, since a fault would lose all steps so far."""
_LATER_TRAINING_WAIT_S: Final = 5.0
"""If earlier trainings of the process have spent the opening balance, a new one waits this long for a snapshot."""
_WAIT_AFTER_COSTLY_S: Final = 60.0
"""The interval after a costly first snapshot."""
_COSTLY_BYTES: Final = 256 << 20
_COSTLY_S: Final = OPENING_S / 2
"""A first snapshot is costly if it exceeds both of these. A small one is slow only because it is the first."""

# Waits and limits
_RETRY_S: Final = 2.0
"""A postponed snapshot is tried again after this time at the latest."""
_PINNING_PAYS_S: Final = 240.0
"""Pinning is not worth its cost in a training that has less time left than this."""
_REMEMBERED_COSTS: Final = 3
_MIRROR_S: Final = 5.0
"""The shortest interval on several nodes. An agent asks for more if its mirror needs it."""


class Occasion(Enum):
    """Why a snapshot is wanted. The value says by how many seconds the account may be overdrawn for it."""

    PERIODIC = 0.0
    FRAMEWORK_SAVE = 0.5
    """The framework saves this step. With a snapshot of it, a restart need not load the framework's checkpoint."""
    NEEDED = math.inf
    """A checkpoint would copy the state anyway, or the training is over."""


class MemoryCadence:
    """Schedules one training's snapshots.

    `every` is "auto", a number of steps ("50") or of seconds ("30.0s"). The attempt starts after the step `resumed`.

    The caller asks `due` after each step. If so, the ranks make a *try*: they exchange their Measurements, and ask
    `allows`. A refusal schedules the next try by itself. Otherwise the caller calls `schedule_after_snapshot`, or
    `schedule_retry` if something else has prevented the snapshot.

    Under "auto":

    1. The first snapshot is taken as soon as a thread has prepared its slot, or has been pinning it for long.
    2. The second waits until its slot is pinned. The first copy was cold, and so says little about later ones. If it
       was costly, the second comes a minute later, and measures the cost again.
    3. Any other waits until the balance covers it, so a cost that was higher than expected is made up for.
    """

    def __init__(self, every: str, resumed: int = 0, nodes: int = 1) -> None:
        self._every = every
        self._resumed = resumed
        self._nodes = nodes

        self._costs: deque[float] = deque(maxlen=_REMEMBERED_COSTS)
        self.next_try_step = max(1, resumed)
        """The step of the next periodic try."""
        self._first_unsaved_step = self.next_try_step
        """The first step that has no snapshot yet."""
        self._retry_steps = 1
        """By how many steps the next postponement puts a snapshot off."""
        self._failures = 0
        """How many snapshots in a row have found that the previous one had failed, or that there was none."""

        self._began_s: float | None = None
        """The training time of the first try after a step."""
        self._taken_s = 0.0
        """The training time of the newest snapshot."""
        self._taken_step: int | None = None
        self._gap_s = math.inf
        """The time between the two newest snapshots."""

        self._account = SnapshotAccount()
        self._has_taken_second = False
        """A snapshot after the first has been taken, so the measured cost predicts that of the next."""
        self._follows_costly_first = False
        """The first snapshot was costly, and the second has not been taken yet."""

    # Whether to take a snapshot now

    def due(self, step: int, *, checkpoint: bool = False) -> bool:
        """Whether to try a snapshot of `step`.

        `checkpoint` says that the step is also saved to disk. That needs a copy of the state anyway, so under "auto"
        it is made as a snapshot, even if none is due.
        """
        if checkpoint and self._every == "auto":
            return step >= self._first_unsaved_step
        return step >= self.next_try_step

    def allows(self, step: int, measured: Measurements, occasion: Occasion) -> bool:
        """Whether the mirrors, the slot and the account allow a snapshot of `step`. If not, schedule the next try."""
        self.observe(step, measured)

        # A periodic snapshot waits while the previous one is being sent to another node.
        has_previous = measured.cost_s is not None
        if measured.mirror_wait_s and has_previous and occasion is Occasion.PERIODIC:
            self.next_try_step = max(self.next_try_step, step + math.ceil(measured.mirror_wait_s / measured.step_s))
            return False

        if self._every != "auto":
            return True  # the user has chosen the interval, whatever it costs
        if self._awaits_slot(step, measured, occasion):
            self.schedule_retry(step, measured)
            return False

        wait_s = self._wait_s(measured, occasion)
        if wait_s > 0:
            self.next_try_step = max(self.next_try_step, step + steps_in(wait_s, step - self._resumed, measured))
        return wait_s <= 0

    def observe(self, step: int, measured: Measurements) -> None:
        """Note when the training began, and what its first snapshot cost. `allows` does this too."""
        if self._began_s is None and step > self._resumed:
            self._began_s = measured.trained_s
        # Two kinds of snapshot are unusually slow: the first, and one into a slot that is still being pinned. Paying
        # off 2 s would hold up all snapshots for minutes, so these are *free*: the account does not charge them.
        if self._account.awaits_free_cost and measured.cost_s is not None:
            self._account.end_free_snapshot(measured)
            self._follows_costly_first = measured.cost_s > _COSTLY_S and measured.node_bytes > _COSTLY_BYTES

    def _awaits_slot(self, step: int, measured: Measurements, occasion: Occasion) -> bool:
        """Whether to put the snapshot off until its slot is ready. A checkpoint cannot wait for the pinning."""
        if measured.slot is SlotState.ALLOCATING:
            return not self.is_first_late(step, measured, _FIRST_WITHIN_S)
        can_wait = occasion is not Occasion.NEEDED and not self.is_first_late(step, measured, _FIRST_PINNED_WITHIN_S)
        return measured.slot is SlotState.PINNING and can_wait

    def is_first_late(self, step: int, measured: Measurements, limit_s: float) -> bool:
        """Whether the first snapshot is overdue: after one more step, it would have been put off for over `limit_s`."""
        if self._account.knows_first_cost:  # it has been taken
            return False
        if self._began_s is None or step - self._resumed < _FIRST_WITHIN_STEPS:  # the training has only just begun
            return False
        return measured.trained_s + measured.step_s - self._began_s > limit_s

    def _wait_s(self, measured: Measurements, occasion: Occasion) -> float:
        """Return the training time until the account allows a snapshot."""
        if occasion is not Occasion.PERIODIC:
            # Such an occasion may overdraw the account by its value.
            return self._account.time_until(-occasion.value, measured)

        # Each training has its own account. A script with many short ones, such as folds, must not spend an opening
        # balance on each. `earlier_s` is what the snapshots of its earlier trainings have cost.
        if measured.earlier_s >= OPENING_S and measured.trained_s < _LATER_TRAINING_WAIT_S:
            return _LATER_TRAINING_WAIT_S - measured.trained_s
        if self._follows_costly_first:
            return self._taken_s + _WAIT_AFTER_COSTLY_S - measured.trained_s

        # Until the usual cost is known, it is enough to be out of debt. Afterwards the balance must cover that cost.
        if measured.cost_s is None or not self._has_taken_second:
            return self._account.time_until(0.0, measured)
        return self._account.time_until(min([*self._costs, measured.cost_s]), measured)

    # When to try the next one

    def schedule_retry(self, step: int, measured: Measurements) -> None:
        """No snapshot was possible at `step`. Retry at growing intervals, because each try synchronizes the device."""
        self.next_try_step = step + max(1, min(self._retry_steps, int(_RETRY_S / measured.step_s)))
        self._retry_steps = min(2 * self._retry_steps, MAX_INTERVAL_STEPS)

    def schedule_after_snapshot(self, step: int, measured: Measurements) -> None:
        """Schedule the snapshot that follows the one of `step`."""
        self._retry_steps = 1
        if self._taken_step is not None:
            self._gap_s = measured.trained_s - self._taken_s
        self._taken_step = step
        self._taken_s = measured.trained_s

        self._has_taken_second = self._account.knows_first_cost  # if that cost is known, this one is not the first
        # A checkpoint could not wait for the pinning, so this snapshot is free. `observe` will learn its cost.
        if self._has_taken_second and measured.slot is SlotState.PINNING:
            self._account.begin_free_snapshot(measured)

        self._first_unsaved_step = step + 1
        self.next_try_step = step + self._steps_until_next(step, measured)

    def _steps_until_next(self, step: int, measured: Measurements) -> int:
        steps = 1
        if self._every.isdigit():
            interval = int(self._every)
            steps = interval - step % interval  # up to its next multiple
        if step == self._resumed:
            return steps  # the rules below need the duration of a step, and none has run yet

        if self._every == "auto":
            steps = self._learn_interval(step, measured)
        elif self._every.endswith("s"):
            steps = round(float(self._every[:-1]) / measured.step_s)
        steps_for_mirror = math.ceil(_MIRROR_S / measured.step_s) if self._nodes > 1 else 0
        return max(1, steps, steps_for_mirror)

    def _learn_interval(self, step: int, measured: Measurements) -> int:
        """Record how the previous snapshot went, and return the number of steps until the next under `auto`."""
        if measured.torn:
            # A copy that ran beside the next step had to be discarded. Later snapshots block the training instead.
            self._costs.clear()
            return 1  # to learn what a blocking copy costs
        if measured.cost_s is None:  # the previous snapshot has failed, or there was none
            self._failures += 1
            return min(1 << (self._failures - 1), MAX_INTERVAL_STEPS)  # retry at doubling intervals
        self._failures = 0
        if self._follows_costly_first:
            self._follows_costly_first = False
            return 1  # to learn what this one has cost

        self._costs.append(measured.cost_s)
        cost_s = min(self._costs)  # the steady cost: cold caches and interruptions only ever add time
        return self._account.affordable_interval(cost_s, step - self._resumed, measured)

    # Advice on checkpoints and on pinning

    def checkpoint_lead_s(self, step: int) -> float:
        """Return by how much a checkpoint may come early, so that it is written from the snapshot just taken of `step`.

        Say that snapshots are 60 s apart, and a checkpoint is due in 20 s. It would then take another snapshot, without
        waiting for this one's mirror, whose copy would have to begin again. So it should be written now.
        """
        # One node has no mirrors, a fixed interval takes no snapshot for a checkpoint, and an older one is of no use.
        if self._nodes == 1 or self._every != "auto" or step != self._taken_step:
            return 0.0
        return self._gap_s

    def pinning_pays(self, measured: Measurements) -> bool:
        """Whether to pin the slot of the next snapshot. It does unless the training is known to end soon."""
        if self._every != "auto":  # the user has chosen the interval, so costs are not weighed
            return True
        if self._began_s is None or not measured.steps_left:  # the remaining time is unknown
            return True
        return measured.steps_left * measured.step_s > _PINNING_PAYS_S
