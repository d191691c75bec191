"""Continues a learning rate schedule without a jump, although the script has built it for another number of steps.

The restored scheduler counts steps of the old size. So it goes to the point at which the schedule that the script has
built now gives the saved rate. That point is at the same share of the training, unless a part such as a warm-up has a
fixed length. A schedule that does not depend on the size stays where it is.

For example, a decay over 1000 steps was saved at count 400. With a doubled batch, the script builds it for 500 steps
(the `end`), and the `target` count is 200. If the new schedule has the saved rate only at the *point* 210, a LambdaLR
takes the count 200 and is read 10 steps ahead. That *lead* shrinks to 0 by the end. Any other scheduler is stepped to
210.
"""

import math
import warnings
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch.optim.lr_scheduler import LambdaLR, ReduceLROnPlateau
from torch.utils._pytree import tree_map_only

from zrun.state.resize.rate_search import ROUNDING_STEPS, collect_rates, counts_to_search, find_point


def find_schedules(schedulers: Iterable[Any]) -> list["Schedule"]:
    """Return a Schedule for each scheduler that goes by a count of steps. Call before their state is loaded."""
    schedules = []
    for outer in schedulers:
        scheduler = getattr(outer, "scheduler", outer)  # Accelerate's wrapper
        has_count = hasattr(scheduler, "last_epoch") or hasattr(scheduler, "last_batch_iteration")
        if isinstance(scheduler, LambdaLR) and type(scheduler).get_lr is LambdaLR.get_lr:
            schedules.append(Schedule(scheduler))
        elif has_count and hasattr(scheduler, "optimizer") and not isinstance(scheduler, ReduceLROnPlateau):
            schedules.append(SteppedSchedule(scheduler))
    return schedules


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


class Schedule:
    """A LambdaLR, which can be read at any point. It takes the new count, and a `lead` makes up for the rest."""

    def __init__(self, scheduler: Any) -> None:
        self.scheduler = scheduler
        self.lead: Lead | None = None

    @property
    def count(self) -> int:
        if hasattr(self.scheduler, "last_epoch"):
            return int(self.scheduler.last_epoch)
        return int(self.scheduler.last_batch_iteration) + 1  # DeepSpeed's

    def move(self, target: int, end: int | None) -> bool:
        """Continue near the count `target`, of `end` in all. Return False if no point there has the saved rate."""
        scheduler = self.scheduler
        saved_rates = [float(rate) for rate in scheduler.get_last_lr()]
        # Only the parameter group with the highest rate is compared.
        group = saved_rates.index(max(saved_rates))
        old_point = self.count if self.lead is None else self.lead.locate(self.count)

        def rate_at(point: float) -> float:
            return float(scheduler.base_lrs[group] * _interpolate(scheduler.lr_lambdas[group], point))

        # In the module's example, `counts` covers 200 to 400 and a margin. `distance` leads from its start to 210.
        counts = counts_to_search(old_point, target, end)
        distance = find_point(rate_at, saved_rates[group], counts, target)
        if distance is None:
            scheduler.last_epoch = target
            self.lead = None
            return False

        point = counts.start + distance
        # If the old point still has the saved rate, the schedule does not depend on the size. A rising rate does not
        # show that, because most warm-ups have a fixed length anyway.
        is_fixed = math.isclose(point, old_point) and rate_at(point + 1) <= rate_at(point)
        has_no_room_to_shrink = end is not None and max(point, target) >= end
        if is_fixed or has_no_room_to_shrink:
            end = None  # the lead stays constant
        scheduler.last_epoch = target
        self.lead = None if point == target else Lead(point - target, target, end)
        return True

    def apply_lead(self) -> None:
        """Make the scheduler read ahead by the lead. Call once per attempt: the script builds its functions anew."""
        if self.lead is not None and isinstance(self.scheduler, LambdaLR):
            functions = self.scheduler.lr_lambdas
            self.scheduler.lr_lambdas = [partial(_read_ahead, function, self.lead) for function in functions]


class SteppedSchedule(Schedule):
    """Any other scheduler. Its saved state includes its old length, so it is stepped again from its built state."""

    def __init__(self, scheduler: Any) -> None:
        super().__init__(scheduler)
        self._built_count = self.count
        self._built_state = _copy(scheduler.state_dict())
        self._built_groups = self._read_groups()

    def move(self, target: int, end: int | None) -> bool:
        saved_state = _copy(self.scheduler.state_dict())
        saved_groups = self._read_groups()
        is_moved = False
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # about steps without the optimizer's
                # A scheduler that was built at a later count than 0 cannot be rewound.
                is_moved = not self._built_count and self._step_to_rate(target, end, saved_state, saved_groups)
        finally:
            self._write_groups(saved_groups)
            if not is_moved:
                self.scheduler.load_state_dict(saved_state)
        return is_moved

    def _step_to_rate(self, target: int, end: int | None, saved_state: Any, saved_groups: list[dict[str, Any]]) -> bool:
        """Step the scheduler to the count that gives the saved rate, and return whether there is one."""
        old_count = self.count
        saved_rate = self._rate()
        counts = counts_to_search(old_count, target, end)

        self._rewind(saved_state, saved_groups)
        distance = find_point(self._step_until, saved_rate, counts, target)

        # If the old count still gives the saved state, the schedule does not depend on the size.
        self._rewind(saved_state, saved_groups)
        if self._reaches(old_count, saved_rate) and self.scheduler.state_dict() == saved_state:
            return True
        if distance is None:
            return False

        count = counts.start + round(distance)
        if abs(count - target) <= ROUNDING_STEPS:  # OneCycleLR raises if it gets one step too many
            count = target
        self._rewind(saved_state, saved_groups)
        self._step_until(count)
        return True

    def _rewind(self, saved_state: Any, saved_groups: list[dict[str, Any]]) -> None:
        """Return to count 0 of the new schedule, but with the saved base rates.

        The script may now have chosen another base rate, as by scaling it with the number of ranks. An ordinary resume
        overwrites that with the saved one, and so does this.
        """
        state = _copy(self._built_state)
        _keep_base_rates(state, saved_state)
        self.scheduler.load_state_dict(state)

        groups = []
        for built, saved in zip(self._built_groups, saved_groups, strict=True):
            scale = saved["initial_lr"] / built["initial_lr"] if built.get("initial_lr") else 1
            groups.append({"lr": built["lr"] * scale})
        self._write_groups(groups)

    def _reaches(self, count: int, rate: float) -> bool:
        """Step to `count`, and return whether that raises no error and gives `rate`."""
        # A scheduler may raise beyond its end. `map` is lazy, so `collect_rates` catches that, and returns no rate.
        rates = collect_rates(map(self._step_until, [count]))
        return bool(rates) and math.isclose(rates[0], rate)

    def _step_until(self, count: int) -> float:
        for _ in range(count - self.count):
            self.scheduler.step()
        return self._rate()

    def _rate(self) -> float:
        return max(float(group["lr"]) for group in self.scheduler.optimizer.param_groups)

    def _read_groups(self) -> list[dict[str, Any]]:
        names = ("lr", "initial_lr", "momentum", "betas")
        groups = self.scheduler.optimizer.param_groups
        return [{name: _copy(group[name]) for name in names if name in group} for group in groups]

    def _write_groups(self, settings: list[dict[str, Any]]) -> None:
        for group, values in zip(self.scheduler.optimizer.param_groups, settings, strict=True):
            for name, value in values.items():
                if isinstance(group[name], torch.Tensor):
                    group[name].fill_(value)
                else:
                    group[name] = value


def _read_ahead(function: Callable[[int], float], lead: Lead, count: int) -> float:
    return _interpolate(function, lead.locate(count))


def _interpolate(function: Callable[[int], float], point: float) -> float:
    """Evaluate a schedule between two counts. The script's function may accept only whole numbers."""
    count = math.floor(point)
    value = function(count)
    if point == count:
        return value
    return value + (point - count) * (function(count + 1) - value)


def _keep_base_rates(state: dict[str, Any], saved: dict[str, Any]) -> None:
    """Copy the saved base rates into `state`, and into those of nested schedulers, as in a SequentialLR."""
    if "base_lrs" in saved:
        state["base_lrs"] = _copy(saved["base_lrs"])
    for inner, saved_inner in zip(state.get("_schedulers", ()), saved.get("_schedulers", ()), strict=False):
        _keep_base_rates(inner, saved_inner)


def _copy(value: Any) -> Any:
    """Copy containers and tensors, but no other object that a scheduler refers to."""
    return tree_map_only(torch.Tensor, torch.Tensor.clone, value)
