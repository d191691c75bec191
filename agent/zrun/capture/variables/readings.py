"""Recognizes the values that belong to one process, and that a resume must not put back as they were."""

import functools
import re
import signal
from collections import Counter
from typing import Any, Final

from zrun.capture.script.own_code import OwnCode
from zrun.state.attributes.clocks import Clocks
from zrun.state.attributes.method_source import MethodSource

_ASSIGNMENT: Final = re.compile(r"(\w+)['\"]?\]?(?::[^=\n]+)? *=(?!=) *([^#\n]*)")
_MEASUREMENT: Final = re.compile(r"^.*(?:[<>]|[\w)\]] *- *[\w(]).*$", re.MULTILINE)
_WORD: Final = re.compile(r"(\w+)(\(?)")


class VariableClocks(Clocks):
    """Judges a value by all assignments to its name, because a variable has no class whose methods could tell."""

    def __init__(self, own: OwnCode) -> None:
        super().__init__(MethodSource())
        self._own = own

    @functools.cached_property
    def _assigned(self) -> dict[str, list[str]]:
        found: dict[str, list[str]] = {}
        for text in self._own.texts().values():
            for name, value in _ASSIGNMENT.findall(text):
                if "-" not in value:  # a difference is a duration
                    found.setdefault(name, []).append(value)
        return found

    def clock_of(self, value: Any, owner: type, attribute: str) -> str | None:
        """A seed or a name that was made from the time must be restored. The script measures nothing with those."""
        clock = super().clock_of(value, owner, attribute)
        is_label = clock is not None and type(value) is int and attribute not in self._in_measurements
        return None if is_label or "seed" in attribute.lower() else clock

    @functools.cached_property
    def _in_measurements(self) -> set[str]:
        lines = (line for text in self._own.texts().values() for line in _MEASUREMENT.findall(text))
        return {word for line in lines for word, _ in _WORD.findall(line)}

    def _calls_behind(self, owner: type, attribute: str) -> set[str]:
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
    inside: Counter[str] = Counter()
    for code in codes:
        if code is not None and code.co_filename in texts:
            names.update(code.co_names, code.co_freevars, (one for one in code.co_consts if isinstance(one, str)))
            last = max(line or 0 for _, _, line in code.co_lines())
            inside += _raised_in("\n".join(texts[code.co_filename].splitlines()[code.co_firstlineno - 1 : last]))
    return names - set(_raised_in("\n".join(texts.values())) - inside) if names else names


def _raised_in(text: str) -> Counter[str]:
    return Counter(name for name, value in _ASSIGNMENT.findall(text) if not value.startswith(("False", "None")))
