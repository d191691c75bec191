"""Decides at which steps snapshots are taken. Pure: ranks that feed it the same measurements get the same schedule."""

import math
from collections import deque
from dataclasses import dataclass
from typing import Final

_BUDGET: Final = 0.005
"""The share of training time that snapshots may take: half of zrun's overhead target."""
_BUDGET_AS_FALLBACK: Final = 0.002
"""The share while the copy at a fault, which covers many faults, has its own cost at every step."""
_EARLY_BUDGET: Final = 0.1
_EARLY_LOSS: Final = 0.25
"""Early in an attempt, the interval is at most this share of the steps done, as far as `_EARLY_BUDGET` allows."""
_BUSY_SHARE: Final = 0.5
"""The share of the time in which an overlapped snapshot may be under way."""
_RECENT: Final = 3
_LONGEST: Final = 10_000
_MIRROR_S: Final = 5.0
_MIRROR_BYTES_PER_S: Final = 500e6


@dataclass(frozen=True, slots=True)
class Measurements:
    """The worst values over all ranks since the previous snapshot."""

    step_s: float
    cost_s: float | None = None
    """Of the previous snapshot, without allocation. None if there was none, or it failed."""
    node_bytes: float = 0
    fallback: bool = False
    """The state is also tracked for the copy at a fault."""
    overlapped_s: float = 0.0
    """If the previous snapshot overlapped with training, the time until it was sealed."""
    torn: bool = False
    """The previous snapshot was discarded, and later ones do not overlap."""


class MemoryCadence:
    """`every`: auto, a number of steps ("50") or of seconds ("30.0s"). `resumed`: the step the attempt starts after."""

    def __init__(self, every: str, resumed: int = 0, nodes: int = 1) -> None:
        self._every, self._resumed, self._nodes = every, resumed, nodes
        self._costs: deque[float] = deque(maxlen=_RECENT)
        self.next_at = self._earliest = max(1, resumed)
        self._delay = 1

    def due(self, step: int, *, checkpoint: bool = False) -> bool:
        """`checkpoint`: the step is also saved to disk. The save is written from its snapshot, and so needs no copy.

        That snapshot does not wait for the previous one to be mirrored: it uses the other slot, and the disk is newer.
        """
        return step >= (self._earliest if checkpoint and self._every == "auto" else self.next_at)

    def postponed(self, step: int) -> None:
        """No slot was free at `step`. Retry at doubling intervals, because each try synchronizes the device."""
        self.next_at, self._delay = step + self._delay, min(2 * self._delay, _LONGEST)

    def taken(self, step: int, measured: Measurements) -> None:
        """Schedule the snapshot that follows the one of `step`."""
        self._delay = 1
        self.next_at = self._earliest = step + 1
        if self._every.isdigit():
            self.next_at = step + int(self._every) - step % int(self._every)
        if step == self._resumed:
            return  # no step has been timed yet
        step_s = max(measured.step_s, 1e-6)
        if self._every == "auto":
            self.next_at = step + self._affordable(step - self._resumed, step_s, measured)
        elif self._every.endswith("s"):
            self.next_at = step + round(float(self._every[:-1]) / step_s)
        if self._nodes > 1:  # the next node must have time to mirror it
            mirror_s = max(_MIRROR_S, measured.node_bytes / _MIRROR_BYTES_PER_S)
            self.next_at = max(self.next_at, step + math.ceil(mirror_s / step_s))
        self.next_at = max(self.next_at, self._earliest)

    def _affordable(self, done: int, step_s: float, measured: Measurements) -> int:
        if measured.torn:
            self._costs.clear()
            return 1  # to learn what a blocking copy costs
        if measured.cost_s is None:
            return min(done, _LONGEST)  # retry at doubling intervals
        self._costs.append(measured.cost_s)
        cost = min(self._costs) / step_s  # the steady cost: cold caches and interruptions only ever add time
        steady = cost / (_BUDGET_AS_FALLBACK if measured.fallback else _BUDGET)
        early = max(done * _EARLY_LOSS, cost / _EARLY_BUDGET)
        # At most doubling, so that a slow first snapshot is soon measured again.
        steps = round(min(steady, early, done, _LONGEST))
        if measured.overlapped_s:  # the second step is the baseline for the cost
            steps = max(steps, 2, min(math.ceil(measured.overlapped_s / _BUSY_SHARE / step_s), done))
        return steps
