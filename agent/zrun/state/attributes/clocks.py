"""Recognizes the readings of a clock among a script's attributes, because a resume must not restore them as they are.

A restored start time would count the time in the queue, and a monotonic clock differs between hosts. So a save stores
a reading as the clock's name and a number of seconds from now, from which `clock_value_after` computes a new value.

A count of tokens may be as large as a Unix time. So a number is taken for a reading only if it is in a clock's range,
and the class's source agrees. `self.deadline = time.time() + 600` passes both tests: the value lies between the start
of the process and a month from now, and it is computed from a call of `time`.

The same look at the code also recognizes the paths of temporary files, which a restart may not find.
"""

import ast
import re
import time
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta, timezone
from typing import Any, Final

from zrun.state.attributes.method_source import MethodSource, assignments, chain_of, inputs_of, is_own

_CLOCKS: Final[dict[str, Callable[[], Any]]] = {
    "time": time.time,
    "time_ms": lambda: time.time() * 1e3,
    "time_ns": time.time_ns,
    "monotonic": time.monotonic,
    "monotonic_ns": time.monotonic_ns,
}
"""Saves contain these names, so they must not change. On Linux, `perf_counter` is the monotonic clock."""
_PER_SECOND: Final = {"time": 1, "time_ms": 10**3, "time_ns": 10**9, "monotonic": 1, "monotonic_ns": 10**9}
_NAIVE_DATE: Final = "datetime"
_UTC_DATE: Final = "datetime_utc"
"""Two more clock names: for a datetime without a time zone, and for one with any zone, which is restored in UTC."""
_DAY_S: Final = 86400
_FURTHEST_DEADLINE_S: Final = 31 * _DAY_S
_CLOCK_WORD: Final = re.compile(r"(^|_)(time|timer|timestamp|clock|now|monotonic|perf_counter|deadline)($|_)")
_MONOTONIC_CALL: Final = re.compile(r"(monotonic|perf_counter)(_ns)?|default_timer|_?(clock|now)")
_TEMPFILE_CALLS: Final = frozenset({"mkdtemp", "mkstemp"})


class Clocks:
    """Tells which of one training's values are readings. `source` has the syntax trees of the classes' methods."""

    def __init__(self, source: MethodSource) -> None:
        self._source = source
        self._calls: dict[tuple[type, str], set[str]] = {}
        """The cache of `_calls_behind`."""
        self._leads: dict[str, tuple[Any, float]] = {}
        """For each attribute that `lead_s` was asked about, its latest reading and the answer."""
        age_s = _process_age_s()
        self._earliest = {name: read() - age_s * _PER_SECOND[name] for name, read in _CLOCKS.items()}
        """What each clock read when this process began. A smaller number cannot be one of its readings."""

    def clock_of(self, value: Any, owner: type, attribute: str) -> str | None:
        """Return the clock from which `value` was read, if any. The value is in `attribute` of the class `owner`."""
        if type(value) is datetime:
            return self._clock_of_date(value)
        if type(value) not in {int, float}:
            return None

        for name, earliest in self._earliest.items():
            if value < earliest:
                continue
            now = _CLOCKS[name]()
            # A Unix time within this process's life, with a fraction, cannot be a count. The code need not agree.
            is_unmistakable = name == "time" and value <= now and value != int(value)
            is_in_range = value <= now + _FURTHEST_DEADLINE_S * _PER_SECOND[name]
            if is_unmistakable or (is_in_range and self._source_suggests_reading(name, owner, attribute)):
                return name
        return None

    def _clock_of_date(self, date: datetime) -> str | None:
        if date.year <= 1970:  # too old, and `timestamp` may fail for a value such as `datetime.min`
            return None
        date_offset_s = date.timestamp() - time.time()
        process_start_offset_s = self._earliest["time"] - time.time()
        # The day's margin is for a date without a time zone, which may have been read in any.
        if not process_start_offset_s - _DAY_S <= date_offset_s <= _FURTHEST_DEADLINE_S:
            return None
        return _NAIVE_DATE if date.tzinfo is None else _UTC_DATE

    def is_temporary_path(self, value: Any, owner: type, attribute: str) -> bool:
        """Whether the value names a temporary file or folder, as after `self.cache = tempfile.mkdtemp()`."""
        is_path = type(value) is str and value.startswith("/")
        return is_path and not _TEMPFILE_CALLS.isdisjoint(self._calls_behind(owner, attribute))

    def lead_s(self, path: str, clock: str, value: Any) -> float:
        """Return how far in the future a reading lay when it was first seen. `path` identifies its attribute.

        For `time.time() + 600`, that stays about 600 in all later saves, so a resume gets the whole ten minutes again.
        For a start time it is 0, so a resume starts counting anew.
        """
        if path not in self._leads or self._leads[path][0] != value:
            self._leads[path] = value, max(0.0, offset_s(clock, value))
        return self._leads[path][1]

    def _source_suggests_reading(self, clock: str, owner: type, attribute: str) -> bool:
        """Whether the code of the class `owner` suggests that the attribute holds a reading of `clock`."""
        calls = self._calls_behind(owner, attribute)
        # Few numbers are as large as a Unix time, so a name such as `start_time` is evidence enough.
        if clock.startswith("time"):
            return any(map(_CLOCK_WORD.search, (attribute, *calls)))
        # A monotonic clock starts at boot, so almost any number fits it. Only a call of such a clock is evidence.
        return any(map(_MONOTONIC_CALL.fullmatch, calls))

    def _calls_behind(self, owner: type, attribute: str) -> set[str]:
        """Return the names of the functions from whose results the class computes this attribute.

        Calls inside a subtraction do not count, because `time.time() - start` is a duration and no reading.
        """
        if (owner, attribute) not in self._calls:
            calls = self._calls[owner, attribute] = set()
            attributes = [attribute]
            for current in attributes:  # grows during the iteration
                for node in self._inputs_of_attribute(owner, current):
                    if isinstance(node, ast.Call):
                        calls.update(chain_of(node.func)[-1:])  # "monotonic", of `time.monotonic`
                    elif isinstance(node, ast.Attribute) and is_own(node, node.attr) and node.attr not in attributes:
                        attributes.append(node.attr)  # it is computed from another attribute of `self`
        return self._calls[owner, attribute]

    def _inputs_of_attribute(self, owner: type, attribute: str) -> Iterator[ast.AST]:
        """Yield the syntax nodes of all that the class's methods assign to the attribute."""
        for method in self._source.methods_mentioning(owner, attribute):
            for target, value in assignments(method.tree):
                if is_own(target, attribute):
                    yield from inputs_of(method.tree, value)


def offset_s(clock: str, value: Any) -> float:
    """Return how far a reading lies in the future."""
    if clock in {_NAIVE_DATE, _UTC_DATE}:
        return float(value.timestamp() - time.time())
    return float(value - _CLOCKS[clock]()) / _PER_SECOND[clock]


def clock_value_after(clock: str, seconds: float) -> Any:
    """Return what the clock will read in so many seconds."""
    if clock in {_NAIVE_DATE, _UTC_DATE}:
        return datetime.now(timezone.utc if clock == _UTC_DATE else None) + timedelta(seconds=seconds)
    now = _CLOCKS[clock]()
    return now + type(now)(seconds * _PER_SECOND[clock])


def _process_age_s() -> float:
    """Return the time since this process began, with a margin of a second. If that is unknown, guess an hour."""
    try:
        with open("/proc/self/stat") as file:  # noqa: PTH123
            # Field 22, the start time in hundredths of a second since boot. Field 3 follows the command's ")".
            ticks = int(file.read().rpartition(")")[2].split()[19])
    except (OSError, ValueError, IndexError):
        return 3600.0
    return max(0.0, time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / 100) + 1
