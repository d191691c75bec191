"""Reads the settings of an optimizer's groups, and gives a restored optimizer and its schedulers new ones.

A group's *base rate* is the learning rate that the script has chosen. A scheduler keeps it in `initial_lr`, and
derives `lr` from it. When the base rate changes, the schedule stays at its step, and its rates change in proportion.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

Settings = dict[str, Any]
"""One group's numbers as JSON values, with the base rate as "lr"."""
Group = dict[str, Any]
_STANDARD: Final = ("lr", "max_lr", "min_lr", "weight_decay", "eps", "betas", "momentum")
"""These settings of torch's optimizers and schedulers never hold an optimizer's running state."""


def read_settings(group: Mapping[str, Any]) -> Settings:
    """Flags such as `fused` may follow the hardware, and are left out."""
    settings = {key: _to_numbers(value) for key, value in group.items() if key != "params"}
    if "initial_lr" in settings:
        settings["lr"] = settings.pop("initial_lr")
    return {key: value for key, value in settings.items() if value is not None}


def estimate_settings(restored_group: Mapping[str, Any]) -> Settings:
    """Return what a restored group still shows of the settings with which it was built."""
    cycled = ("betas", "momentum") if "base_momentum" in restored_group else ()
    return {
        key: value for key, value in read_settings(restored_group).items() if key in _STANDARD and key not in cycled
    }


def _to_numbers(value: Any) -> Any:
    if type(value) in (tuple, list):
        numbers = [_to_numbers(element) for element in value[:9]]
        return numbers if 0 < len(numbers) <= 8 and None not in numbers else None
    if getattr(value, "shape", None) == () and hasattr(value, "item"):  # a tensor, or one of NumPy's numbers
        value = value.item()
    return value if type(value) in (int, float) and math.isfinite(value) else None


def find_changes(old: Settings, new: Settings) -> Settings:
    """Return the new values of the settings that both have, and that differ by more than rounding."""
    return {key: new[key] for key in old if key in new and not _is_close(old[key], new[key])}


def _is_close(first: Any, second: Any) -> bool:
    if isinstance(first, list) and isinstance(second, list):
        return len(first) == len(second) and all(map(_is_close, first, second))
    return not isinstance(first, list) and not isinstance(second, list) and math.isclose(first, second, rel_tol=1e-6)


class Schedulers:
    """The script's schedulers, with those inside them. Create it before a restore overwrites their attributes."""

    def __init__(self, outermost: Iterable[Any]) -> None:
        schedulers_by_id: dict[int, Any] = {}
        pending = list(outermost)
        while pending:
            candidate = pending.pop()
            if id(candidate) in schedulers_by_id or not _is_scheduler(candidate):
                continue
            schedulers_by_id[id(candidate)] = candidate
            for value in vars(candidate).values():
                pending += value if type(value) in (list, tuple) else [value]
        self._built = [(scheduler, _read_floats(scheduler)) for scheduler in schedulers_by_id.values()]

    def __bool__(self) -> bool:
        return bool(self._built)

    def find_floor(self, group: Group) -> float:
        """Return the rate towards which a cosine schedule is taking the group, or else 0."""
        for scheduler, _ in self._built:
            has_begun = getattr(scheduler, "last_epoch", 0) > 0  # it may be a later part of a SequentialLR
            if hasattr(scheduler, "eta_min") and has_begun and any(own is group for own in _groups_of(scheduler)):
                return float(scheduler.eta_min)
        return 0.0

    def take_built_rates(self, base_rates: Sequence[tuple[float, float]]) -> None:
        """Undo the restore of each attribute that the script has changed in proportion to an old and new base rate.

        Those are `base_lrs`, a minimum such as `lr / 10`, and whatever a scheduler of the script's own calls its rate.
        """

        def choose(built: float, restored: float) -> float:
            follows_rate = any(_is_close(built * old, restored * new) for old, new in base_rates)
            return built if follows_rate else restored

        for scheduler, built_floats in self._built:
            for name, restored in _read_floats(scheduler).items():
                built = built_floats.get(name, ())
                if len(built) != len(restored) and len(built) < len(_groups_of(scheduler)):
                    built = [*built, *restored[len(built) :]]  # the training has added groups
                if len(built) == len(restored):
                    _write_floats(scheduler, name, list(map(choose, built, restored)))

    def show_rates(self) -> None:
        """Have `get_last_lr()` return the groups' present rates."""
        for scheduler, _ in self._built:
            rates = [float(group["lr"]) for group in _groups_of(scheduler)]
            if rates and len(vars(scheduler).get("_last_lr", ())) == len(rates):
                _write_floats(scheduler, "_last_lr", rates)


def _is_scheduler(candidate: Any) -> bool:
    has_methods = all(callable(getattr(type(candidate), name, None)) for name in ("step", "state_dict"))
    return has_methods and hasattr(candidate, "__dict__") and not hasattr(candidate, "param_groups")


def _groups_of(scheduler: Any) -> list[Group]:
    return list(getattr(getattr(scheduler, "optimizer", None), "param_groups", ()))


def _read_floats(scheduler: Any) -> dict[str, list[float]]:
    """Return the attributes that may be rates, each as a list. Counts of steps are integers."""
    lists = {name: value if type(value) is list else [value] for name, value in vars(scheduler).items()}
    numbers = {name: [_to_numbers(element) for element in values] for name, values in lists.items()}
    return {
        name: values
        for name, values in numbers.items()
        if all(type(value) in (int, float) for value in values) and float in map(type, values)
    }


def _write_floats(scheduler: Any, name: str, values: list[float]) -> None:
    current = getattr(scheduler, name)
    setattr(scheduler, name, _assign(current, values if type(current) is list else values[0]))


def _assign(current: Any, value: Any) -> Any:
    """Return `value` in the form of `current`. A tensor is changed in place, because compiled steps refer to it."""
    if type(current) in (tuple, list) and isinstance(value, list) and len(current) == len(value):
        return type(current)(map(_assign, current, value))
    return current.fill_(value) if hasattr(current, "fill_") else value


def apply(groups: Sequence[Group], schedulers: Schedulers, old: Sequence[Settings], new: Sequence[Settings]) -> None:
    """Change restored groups, which were built with the `old` settings, as if they had been built with the `new`."""
    changes = list(map(find_changes, old, new))
    base_rates = {index: (old[index]["lr"], change["lr"]) for index, change in enumerate(changes) if "lr" in change}
    factors = [new_rate / old_rate for old_rate, new_rate in base_rates.values() if old_rate]
    # A group that the training has added, as by unfreezing a layer, follows a change that all the others share.
    if len(factors) == len(old) and all(_is_close(factor, factors[0]) for factor in factors):
        added_rates = {index: read_settings(groups[index])["lr"] for index in range(len(old), len(groups))}
        base_rates |= {index: (rate, rate * factors[0]) for index, rate in added_rates.items()}

    old_floors = [schedulers.find_floor(group) for group in groups]
    schedulers.take_built_rates(list(base_rates.values()))
    for group, change in zip(groups, changes, strict=False):
        group.update({key: _assign(group.get(key), value) for key, value in change.items() if key != "lr"})
    for index, (group, old_floor) in enumerate(zip(groups, old_floors, strict=True)):
        present_rate = read_settings(group).get("lr")
        old_rate, new_rate = base_rates.get(index, (present_rate, present_rate))
        new_floor = schedulers.find_floor(group)
        # It has the new rate already if it has not been restored, as when the optimizer is of another class.
        if present_rate is None or (_is_close(present_rate, new_rate) and new_floor == old_floor):
            continue
        share = 1.0 if old_rate == old_floor else (float(group["lr"]) - old_floor) / (old_rate - old_floor)
        group["lr"] = _assign(group["lr"], new_floor + share * (new_rate - new_floor))
        if "initial_lr" in group:
            group["initial_lr"] = _assign(group["initial_lr"], new_rate)
    schedulers.show_rates()
