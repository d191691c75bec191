"""Chooses the interval of `checkpoint.every: auto`, and estimates the work that a crash would lose."""

import math
import statistics
import time
from collections import deque
from collections.abc import Callable
from typing import Final

SHORTEST_S: Final = 60.0
LONGEST_S: Final = 1500.0
RISK_LIMIT_S: Final = 1800.0
_DAY_S: Final = 86_400.0
_RANK_MTBF_S: Final = 8 * 1000 * _DAY_S / 6.5
"""The default rate of `zrun plan`: 6.5 failures per 1,000 days of a node with eight ranks."""
_BACKGROUND_COST: Final = 0.1
"""The assumed slowdown of training during a background write."""
_SAMPLES: Final = 5


def choose_interval(blocked_s: float, save_s: float, ranks: int, restarts: int, trained_s: float) -> float:
    """Apply Young's formula, with a failure rate that moves from an assumed one towards the job's own."""
    mtbf_s = (min(_DAY_S, _RANK_MTBF_S / ranks) + trained_s) / (1 + restarts)
    cost_s = blocked_s + _BACKGROUND_COST * (save_s - blocked_s)
    return max(SHORTEST_S, 2 * save_s, min(LONGEST_S, math.sqrt(2 * cost_s * mtbf_s)))


class SaveInterval:
    """Measures steps and saves on one rank."""

    def __init__(self, ranks: int, restarts: int, clock: Callable[[], float] = time.monotonic) -> None:
        self._ranks = ranks
        self._restarts = restarts
        self._clock = clock
        self._durations: deque[float] = deque(maxlen=_SAMPLES)
        self._step = 0
        self._step_ended: float | None = None
        self._unsaved_s = 0.0
        self._cost = (0.0, 0.0)
        self._warned = False

    def step_done(self, step: int) -> None:
        now = self._clock()
        if self._step_ended is not None:
            self._durations.append(now - self._step_ended)
            self._unsaved_s += now - self._step_ended
        self._step = step
        self._step_ended = now

    def save_done(self, blocked_s: float, save_s: float) -> None:
        self._cost = (blocked_s, save_s)
        self._unsaved_s = 0.0

    def save_skipped(self) -> None:
        self._unsaved_s = 0.0

    def seconds(self) -> float:
        step_s = statistics.median(self._durations) if self._durations else 0.0
        return choose_interval(*self._cost, self._ranks, self._restarts, self._step * step_s)

    def warning(self, every_steps: int | None, total_steps: int | None) -> str | None:
        """Return a warning, once, if more than RISK_LIMIT_S of training is or will be unsaved."""
        risk_s = self._unsaved_s
        if every_steps and len(self._durations) == _SAMPLES:  # the minimum ignores evaluations and compilation
            risk_s = max(risk_s, min(self._durations) * min(every_steps, total_steps or every_steps))
        if self._warned or risk_s <= RISK_LIMIT_S:
            return None
        self._warned = True
        return (
            f"checkpoints are at least {risk_s / 60:.0f} minutes apart, and that work is lost if all nodes fail; "
            "set checkpoint.every to auto or to a shorter interval"
        )
