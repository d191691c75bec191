"""Moves a scheduler other than LambdaLR to the point at which the script's new schedule has the saved rate.

Say that a CosineAnnealingLR with T_max=1000 was saved at step 400, and the script now builds it with T_max=500. Loading
the saved state brings back the old T_max. Nor can every scheduler be asked for its rate at an arbitrary step. So it is
rewound to the state in which the script has built it, and is stepped until it has the saved rate, here 200 times.
"""

import math
import warnings
from typing import Any

import torch
from torch.utils._pytree import tree_map_only

from zrun.state.resize.rate_search import ROUNDING_STEPS, collect_rates, counts_to_search, find_point
from zrun.state.resize.schedules import Schedule


class SteppedSchedule(Schedule):
    """Create it before the restore, to copy the *built* state. `move` runs afterwards, and finds the *saved* one."""

    def __init__(self, scheduler: Any) -> None:
        super().__init__(scheduler)
        self._built_count = self.count
        self._built_state = _copy(scheduler.state_dict())
        self._built_groups = self._read_groups()

    def move(self, target: int, end: int | None) -> bool:
        """Continue near the count `target`, of `end` in all. Return False if no point there has the saved rate.

        A *count* is the number of the scheduler's steps. In the module's example, `target` is 200 and `end` is 500.
        """
        saved_state = _copy(self.scheduler.state_dict())
        saved_groups = self._read_groups()
        is_moved = False
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # torch warns if a scheduler steps before its optimizer
                # A scheduler that was built at a later count than 0 cannot be rewound.
                is_moved = not self._built_count and self._step_to_rate(target, end, saved_state, saved_groups)
        finally:
            # Stepping has changed the optimizer's rates and momenta. The next update must use the saved ones.
            self._write_groups(saved_groups)
            if not is_moved:
                self.scheduler.load_state_dict(saved_state)
        return is_moved

    def _step_to_rate(self, target: int, end: int | None, saved_state: Any, saved_groups: list[dict[str, Any]]) -> bool:
        """Step the scheduler to the count that gives the saved rate, and return whether there is one."""
        old_count = self.count
        saved_rate = self._rate()
        counts = counts_to_search(old_count, target, end)

        # Step through these counts. The saved rate is `distance` steps after the first, if it is among them.
        self._rewind(saved_state, saved_groups)
        distance = find_point(self._step_until, saved_rate, counts, target)

        # A schedule that ignores the training's length, such as a StepLR with a fixed step size, reaches the saved
        # state at the old count again. It stays there.
        self._rewind(saved_state, saved_groups)
        if self._reaches(old_count, saved_rate) and self.scheduler.state_dict() == saved_state:
            return True
        if distance is None:
            return False

        count = counts.start + round(distance)
        # Ignore a difference that rounding explains, since OneCycleLR raises if it ends up with one step too many.
        if abs(count - target) <= ROUNDING_STEPS:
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
        """Copy the settings of the optimizer's parameter groups that a scheduler may change."""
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


def _keep_base_rates(state: dict[str, Any], saved: dict[str, Any]) -> None:
    """Copy the saved base rates into `state`, and into those of nested schedulers, as in a SequentialLR."""
    if "base_lrs" in saved:
        state["base_lrs"] = _copy(saved["base_lrs"])
    for inner, saved_inner in zip(state.get("_schedulers", ()), saved.get("_schedulers", ()), strict=False):
        _keep_base_rates(inner, saved_inner)


def _copy(value: Any) -> Any:
    """Copy containers and tensors, but no other object that a scheduler refers to."""
    return tree_map_only(torch.Tensor, torch.Tensor.clone, value)
