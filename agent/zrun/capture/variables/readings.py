"""Recognizes the values that belong to one process, and that a resume must not put back as they were.

Those are readings of a clock, as after `start = time.time()`, and the flags that a signal handler sets. The text of the
script's files helps to recognize both.
"""

import functools
import re
import signal
from collections import Counter
from typing import Any, Final

from zrun.capture.script.own_code import OwnCode
from zrun.state.attributes.clocks import Clocks
from zrun.state.attributes.method_source import MethodSource

_ASSIGNMENT: Final = re.compile(r"(\w+)['\"]?\]?(?::[^=\n]+)? *=(?!=) *([^#\n]*)")
"""Captures the name and the right-hand side of an assignment to a variable, an attribute or a key."""
_MEASUREMENT: Final = re.compile(r"^.*(?:[<>]|[\w)\]] *- *[\w(]).*$", re.MULTILINE)
"""Matches a line that compares or subtracts."""
_WORD: Final = re.compile(r"(\w+)(\(?)")
"""Captures a word, and the parenthesis that follows if it is called."""


class VariableClocks(Clocks):
    """Judges a value by all assignments to its name, because a variable has no class whose methods could tell."""

    def __init__(self, own: OwnCode) -> None:
        super().__init__(MethodSource())
        self._own = own

    @functools.cached_property
    def _assigned(self) -> dict[str, list[str]]:
        assignments: dict[str, list[str]] = {}
        for text in self._own.texts().values():
            for name, value in _ASSIGNMENT.findall(text):
                if "-" not in value:  # a difference is a duration
                    assignments.setdefault(name, []).append(value)
        return assignments

    def clock_of(self, value: Any, owner: type, attribute: str) -> str | None:
        """Return the name of the clock of which `value` is a reading, or None.

        A seed or a name that was made from the time must be restored. The script measures nothing with those.
        """
        clock = super().clock_of(value, owner, attribute)
        is_label = clock is not None and type(value) is int and attribute not in self._in_measurements
        return None if is_label or "seed" in attribute.lower() else clock

    @functools.cached_property
    def _in_measurements(self) -> set[str]:
        lines = (line for text in self._own.texts().values() for line in _MEASUREMENT.findall(text))
        return {word for line in lines for word, _ in _WORD.findall(line)}

    def _calls_behind(self, owner: type, attribute: str) -> set[str]:
        """Return the functions whose results are assigned to a name, directly or through one other variable.

        The base class asks this to learn whether a clock is among them. After `now = time.time(); start = now`, the
        answer for "start" has "time".
        """
        if (owner, attribute) not in self._calls:
            words = self._words_in(attribute)
            copied = [word for name, is_call in words if not is_call for word in self._words_in(name)]
            self._calls[owner, attribute] = {name for name, is_call in (*words, *copied) if is_call}
        return self._calls[owner, attribute]

    def _words_in(self, name: str) -> list[tuple[str, str]]:
        return [word for value in self._assigned.get(name, ()) for word in _WORD.findall(value)]


def names_in_signal_handlers(own: OwnCode) -> set[str]:
    """Return the names that only the script's signal handlers set. A restored flag would end the next attempt."""
    codes = {getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()}
    texts = own.texts()
    names: set[str] = set()
    set_in_handlers: Counter[str] = Counter()
    for code in codes:
        if code is not None and code.co_filename in texts:
            strings = (constant for constant in code.co_consts if isinstance(constant, str))
            names.update(code.co_names, code.co_freevars, strings)
            last = max(line or 0 for _, _, line in code.co_lines())
            handler_lines = texts[code.co_filename].splitlines()[code.co_firstlineno - 1 : last]
            set_in_handlers += _flags_set_in("\n".join(handler_lines))
    if not names:
        return names

    set_elsewhere = _flags_set_in("\n".join(texts.values())) - set_in_handlers
    return names - set(set_elsewhere)


def _flags_set_in(text: str) -> Counter[str]:
    """Count, by name, the assignments that may set a flag: all but those of False and None."""
    return Counter(name for name, value in _ASSIGNMENT.findall(text) if not value.startswith(("False", "None")))
