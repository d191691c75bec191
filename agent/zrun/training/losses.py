"""Implements `data.on_bad_loss`: a non-finite loss or a loss spike on any rank raises an error on every rank.

The step is neither counted nor saved. The coordinator decides what happens next.
"""

import math
from collections import deque
from collections.abc import Mapping
from statistics import median
from typing import Any, Final

from zrun.core.errors import BadLossError
from zrun.state.consensus import Consensus
from zrun.worker.rank.context import RankContext

LOSS: Final = "loss"
"""The `run.report` keyword that is checked."""
_LOOK_BACK: Final = 100
_ENOUGH: Final = 20
"""The number of losses required before spikes are detected."""


class NoLossMonitor:
    """Stands in for LossMonitor if `data.on_bad_loss` is off."""

    active = False

    def check(self, _: object) -> None: ...

    record = check


class LossMonitor:
    """Checks reported losses. Create it on every rank or on none."""

    active = True

    def __init__(self, context: RankContext, rank: int, world_size: int) -> None:
        self._context = context
        self._consensus = Consensus(rank, world_size)
        self._factor = context.settings.bad_loss_factor
        self._before: deque[float] = deque(maxlen=_LOOK_BACK)
        self._now: float | None = None
        self._missed = False

    def record(self, metrics: Mapping[str, Any]) -> None:
        if LOSS in metrics:
            self._now = float(metrics[LOSS])

    def check(self, step: int) -> None:
        """Call on every rank at the end of a step. Raises BadLossError on all ranks if any has a bad loss."""
        problem = self._find_problem()
        heard, flawed = self._consensus.largest([self._now is not None, problem is not None])
        if flawed:
            bad = self._consensus.problems(problem)
            where = "every rank" if len(bad) == self._consensus.world_size > 1 else f"rank {', '.join(map(str, bad))}"
            raise BadLossError(f"the loss of step {step} is {next(iter(bad.values()))} on {where}")
        if not self._missed and not heard and self._consensus.rank == 0:
            self._missed = True
            self._context.warn(
                "data.on_bad_loss is set, but no loss was reported; call run.report(loss=…) in each step"
            )
        if self._now is not None:
            self._before.append(self._now)
        self._now = None

    def _find_problem(self) -> str | None:
        if self._now is None:
            return None
        if not math.isfinite(self._now):
            return str(self._now)
        if self._factor is None or len(self._before) < _ENOUGH:
            return None
        usual = median(map(abs, self._before))
        if abs(self._now) <= self._factor * usual:
            return None
        return f"{self._now:.6g}, more than {self._factor:g} times the usual {usual:.6g}"
