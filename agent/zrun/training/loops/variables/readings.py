"""Recognizes the values that belong to one process, and that a resume must not put back as they were."""

import functools
import re
import signal
from typing import Final

from zrun.training.attributes.clocks import Clocks
from zrun.training.attributes.method_source import MethodSource
from zrun.training.loops.script.own_code import OwnCode

_ASSIGNMENT: Final = re.compile(r"(\w+)['\"]?\]?(?::[^=\n]+)? *=(?!=) *([^#\n]*)")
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

    def _calls_behind(self, owner: type, attribute: str) -> set[str]:
        if (owner, attribute) not in self._calls:
            words = self._words_in(attribute)
            copied = [word for name, is_call in words if not is_call for word in self._words_in(name)]
            self._calls[owner, attribute] = {name for name, is_call in (*words, *copied) if is_call}
        return self._calls[owner, attribute]

    def _words_in(self, name: str) -> list[tuple[str, str]]:
        return [word for value in self._assigned.get(name, ()) for word in _WORD.findall(value)]


def names_in_signal_handlers(own: OwnCode) -> set[str]:
    """Return the names that the script's signal handlers use. A restored flag would end the next attempt at once."""
    names: set[str] = set()
    for number in signal.valid_signals():
        handler = signal.getsignal(number)
        code = getattr(handler, "__code__", None)
        if code is not None and own.has(str(handler.__module__)):
            names.update(code.co_names, code.co_freevars, (one for one in code.co_consts if isinstance(one, str)))
    return names
