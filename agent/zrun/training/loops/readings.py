"""Recognizes the values that belong to one process, and that a resume must not put back as they were."""

import functools
import re
import signal
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from zrun.training.attributes.clocks import Clocks
from zrun.training.attributes.method_source import MethodSource
from zrun.training.loops.nest import OwnCode
from zrun.worker.process.own_modules import file_of

_ASSIGNMENT: Final = re.compile(r"(\w+)['\"]?\]?(?::[^=\n]+)? *=(?!=) *([^#\n]*)")
_WORD: Final = re.compile(r"(\w+)(\(?)")


class ScriptText:
    """The text of the script's modules. Each is read once."""

    def __init__(self, own: OwnCode) -> None:
        self._own = own

    def by_file(self) -> dict[str, str]:
        files = (file_of(name) for name in ("__main__", *self._own.modules()))
        return {file: _read(file) for file in files if file is not None and file.endswith(".py")}

    def mentions(self, names: Iterable[str]) -> set[str]:
        """Return the names that appear as string literals."""
        texts = self.by_file().values()
        return {name for name in names if any(f'"{name}"' in text or f"'{name}'" in text for text in texts)}


@functools.cache
def _read(file: str) -> str:
    try:
        return Path(file).read_text(errors="replace")
    except OSError:
        return ""


class VariableClocks(Clocks):
    """Judges a value by all assignments to its name, because a variable has no class whose methods could tell."""

    def __init__(self, text: ScriptText) -> None:
        super().__init__(MethodSource())
        self._text = text

    @functools.cached_property
    def _assigned(self) -> dict[str, list[str]]:
        found: dict[str, list[str]] = {}
        for text in self._text.by_file().values():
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
