"""Gives process groups created without a timeout one that fires only after zrun's own limits.

It also remembers the timeout that each group would have under torchrun: the default of `watchdog.collective`.

torch's timeout would end a hung rank before zrun has found the cause. Say that torch's default is 600 s, and that zrun
may wait 1,800 s. The group then gets 1,920 s, and `_default_by_timeout[1920]` is 600.
"""

import contextlib
import sys
import traceback
from collections.abc import Callable
from datetime import timedelta
from typing import Any, Final

from zrun.core.diagnosis.user_code import UserCode
from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches
from zrun.watch.rank.context import RankContext

_MARGIN_S: Final = 120.0
"""The time that zrun gets to collect evidence and end the ranks, before torch's timeout fires."""


class GroupTimeouts:
    """Replaces torch's default timeout whenever torch asks for it, and remembers the timeout of each new group."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._settings = rank.settings
        self._default_by_timeout: dict[float, float] = {}
        """For each timeout that zrun has chosen, the default of torch that it has replaced, in seconds."""
        self._timeout_by_group: dict[str, float] = {}
        """By group name, the timeout with which the group was created."""
        self._longest_s = 0.0
        """The longest timeout that any group so far would have under torchrun."""
        self.creating_packages: dict[str, list[str]] = {}
        """By group, the packages through which the script has created it. Each has its own timeout setting."""

    def install(self, patches: Patches) -> None:
        """Hook the two private functions through which every public way of creating a group passes."""

        def default_timeout(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            return self._choose(original(*args, **kwargs))

        patches.around("_get_default_timeout", default_timeout, optional=True)
        patches.observe("_new_process_group_helper", self._record)

    def adopt(self, earlier: "GroupTimeouts") -> None:
        """Take over the known groups when a process that the script has started gets a new RankContext."""
        vars(self).update(vars(earlier), _rank=self._rank)

    def of(self, group: Any) -> tuple[float, float]:
        """Return the group's actual timeout, and its timeout under torchrun. Both are 0.0 if they are unknown."""
        actual = _configured_s(group) or self._timeout_by_group.get(group.group_name, 0.0)
        return actual, self._default_by_timeout.get(actual, actual)

    def _choose(self, default: timedelta) -> timedelta:
        """Return the timeout to use in the place of torch's `default`."""
        default_s = default.total_seconds()
        settings = self._settings
        if settings.longest_wait_s is None:  # only torch will end a hang
            return timedelta(seconds=settings.collective_s or default_s)

        seconds = round(max(settings.longest_wait_s, self._longest_s, default_s) + _MARGIN_S)
        # A group that is split from another inherits only the number. So each default needs a number of its own,
        # by which `of` can find it again.
        while self._default_by_timeout.setdefault(seconds, default_s) != default_s:
            seconds += 1
        return timedelta(seconds=seconds)

    def _record(self, *args: Any, **kwargs: Any) -> Observation:
        """Note the timeout of a new group, which torch creates at the `yield`."""
        # Ranks may connect in this call. A wait for that is a new stall, and not part of the work that came before.
        self._rank.report_progress()
        result, error = yield
        if error is None and hasattr(group := result[0], "group_name"):  # a rank outside the group gets a placeholder
            (timeout,) = (argument for argument in (*args, *kwargs.values()) if isinstance(argument, timedelta))
            self._timeout_by_group[group.group_name] = timeout.total_seconds()
            self.creating_packages[group.group_name] = _calling_libraries()
            self._longest_s = max(self._longest_s, self.of(group)[1])


def _calling_libraries() -> list[str]:
    """Return the packages on the stack between torch and the user's own code."""
    packages = set()
    for frame, _ in traceback.walk_stack(sys._getframe()):  # noqa: SLF001 - the documented way to the current frame
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package not in {"zrun", "torch"}:
            if UserCode().is_user_file(frame.f_code.co_filename):
                break
            packages.add(package)
    return sorted(packages)


def _configured_s(group: Any) -> float:
    """The shortest timeout among the group's backends; 0.0 if none exposes its options."""
    timeouts: list[float] = []
    with contextlib.suppress(AttributeError, RuntimeError):
        for device in group._device_types:  # noqa: SLF001 - no public accessor
            options = group._get_backend(device).options  # noqa: SLF001
            timeouts.append(options._timeout.total_seconds())  # noqa: SLF001
    return min(timeouts, default=0.0)
