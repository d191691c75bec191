"""Continues a learning rate schedule without a jump, although the script has built it for another number of steps.

Say that a decay over 1000 steps was saved at step 400. With a doubled batch, the script builds it for 500 steps, so the
scheduler's count should become 200. But if the warm-up has a fixed length, the new schedule may have the saved rate
only at step 210. The training then continues with the rate of that *point*.

This module does that for a LambdaLR, and stepped_schedule.py for any other scheduler.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from torch.optim.lr_scheduler import LambdaLR

from zrun.state.resize.rate_search import counts_to_search, find_point


class Lead(NamedTuple):
    """How far ahead of its count a schedule is read, so that the learning rate does not jump at a resize.

    The lead is `steps` at the count `start`, and shrinks evenly to 0 at `end`. Without an `end`, it stays. With
    `Lead(10, 100, 200)`, count 100 reads point 110, count 150 reads 155, and count 200 reads 200.
    """

    steps: float
    start: int
    end: int | None

    def locate(self, step: int) -> float:
        """Return the point of the schedule that gives the rate after `step` steps."""
        if self.end is None:
            return step + self.steps
        return step + self.steps * max(0, self.end - step) / (self.end - self.start)


class Schedule(ABC):
    """One of the script's schedulers. Its `count` is how often it has been stepped."""

    def __init__(self, scheduler: Any) -> None:
        self.scheduler = scheduler
        self.lead: Lead | None = None

    @property
    def count(self) -> int:
        if hasattr(self.scheduler, "last_epoch"):
            return int(self.scheduler.last_epoch)
        return int(self.scheduler.last_batch_iteration) + 1  # DeepSpeed's

    @abstractmethod
    def move(self, target: int, end: int | None) -> bool:
        """Continue near the count `target`, of `end` in all. Return False if no point there has the saved rate."""

    def apply_lead(self) -> None:
        """Make the scheduler read ahead by the lead. Call once per attempt: the script builds its functions anew."""
        if self.lead is not None and isinstance(self.scheduler, LambdaLR):
            functions = self.scheduler.lr_lambdas
            self.scheduler.lr_lambdas = [partial(_read_ahead, function, self.lead) for function in functions]


class LambdaSchedule(Schedule):
    """A LambdaLR, whose function can be read at any point. In the example, it gets the count 200 and a lead of 10."""

    def move(self, target: int, end: int | None) -> bool:
        scheduler = self.scheduler
        saved_rates = [float(rate) for rate in scheduler.get_last_lr()]
        # Only the parameter group with the highest rate is compared.
        group = saved_rates.index(max(saved_rates))
        # An earlier resize may have left a lead.
        old_point = self.count if self.lead is None else self.lead.locate(self.count)

        def rate_at(point: float) -> float:
            return float(scheduler.base_lrs[group] * _interpolate(scheduler.lr_lambdas[group], point))

        # In the module's example, `counts` covers 200 to 400 and a margin. `distance` leads from its start to 210.
        counts = counts_to_search(old_point, target, end)
        distance = find_point(rate_at, saved_rates[group], counts, target)
        if distance is None:  # no point has the saved rate, so the rate will jump
            scheduler.last_epoch = target
            self.lead = None
            return False

        point = counts.start + distance
        # The lead normally shrinks, so that the schedule ends together with the training. But a schedule such as
        # 1 / sqrt(step) ignores the training's length: it still has the saved rate at the old point, 400. That test
        # counts only if the rate is not rising, because most warm-ups have a fixed length in any schedule.
        ignores_length = math.isclose(point, old_point) and rate_at(point + 1) <= rate_at(point)
        has_no_room_to_shrink = end is not None and max(point, target) >= end
        if ignores_length or has_no_room_to_shrink:
            end = None  # the lead stays constant
        scheduler.last_epoch = target
        self.lead = None if point == target else Lead(point - target, target, end)
        return True


def _read_ahead(function: Callable[[int], float], lead: Lead, count: int) -> float:
    return _interpolate(function, lead.locate(count))


def _interpolate(function: Callable[[int], float], point: float) -> float:
    """Evaluate a schedule between two counts. The script's function may accept only whole numbers."""
    count = math.floor(point)
    value = function(count)
    if point == count:
        return value
    return value + (point - count) * (function(count + 1) - value)
