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
"""Captures the name `start` and the right-hand side in `start = …`, `self.start: float = …` or `state["start"] = …`."""
_COMPARES_OR_SUBTRACTS: Final = re.compile(r"^.*(?:[<>]|[\w)\]] *- *[\w(]).*$", re.MULTILINE)
"""Matches a line that compares or subtracts."""
_WORD: Final = re.compile(r"(\w+)(\(?)")
"""Captures a word, and the parenthesis that follows if it is called."""


class VariableClocks(Clocks):
    """Tells which of the script's variables hold readings of a clock.

    The base class does that for an `attribute` of a class, the `owner`. It checks whether the value is near a clock's
    present reading, and whether the owner's methods compute it from that clock. A variable has no such methods, so this
    class searches the text of the script's files, `own`, for assignments. Here, `attribute` is the variable's name.
    """

    def __init__(self, own: OwnCode) -> None:
        super().__init__(MethodSource())
        self._own = own

    @functools.cached_property
    def _assigned(self) -> dict[str, list[str]]:
        """For each name, the right-hand sides of the script's assignments to it."""
        assignments: dict[str, list[str]] = {}
        for text in self._own.texts().values():
            for name, value in _ASSIGNMENT.findall(text):
                # Leave out a difference such as `time.time() - start`, which is a duration and not a reading.
                if "-" not in value:
                    assignments.setdefault(name, []).append(value)
        return assignments

    def clock_of(self, value: Any, owner: type, attribute: str) -> str | None:
        """Return the name of the clock of which `value` is a reading, or None."""
        clock = super().clock_of(value, owner, attribute)
        # A seed, or a label such as `run_id = int(time.time())`, comes from a clock but must be restored as it was.
        # A label is an integer that the script never compares or subtracts.
        is_label = clock is not None and type(value) is int and attribute not in self._compared_or_subtracted
        return None if is_label or "seed" in attribute.lower() else clock

    @functools.cached_property
    def _compared_or_subtracted(self) -> set[str]:
        """The words in all lines of the script that compare or subtract."""
        lines = (line for text in self._own.texts().values() for line in _COMPARES_OR_SUBTRACTS.findall(text))
        return {word for line in lines for word, _ in _WORD.findall(line)}

    def _calls_behind(self, owner: type, attribute: str) -> set[str]:
        """Return the functions whose results are assigned to a name, directly or through one other variable.

        The base class asks this to learn whether a clock is among them. After `now = time.time(); start = now`, the
        answer for "start" has "time".
        """
        if (owner, attribute) not in self._calls:
            words = self._words_assigned_to(attribute)
            indirect = [word for name, is_call in words if not is_call for word in self._words_assigned_to(name)]
            self._calls[owner, attribute] = {name for name, is_call in (*words, *indirect) if is_call}
        return self._calls[owner, attribute]

    def _words_assigned_to(self, name: str) -> list[tuple[str, str]]:
        """Return the words that are assigned to a name. `start = now() + gap` gives [("now", "("), ("gap", "")]."""
        return [word for value in self._assigned.get(name, ()) for word in _WORD.findall(value)]


def names_in_signal_handlers(own: OwnCode) -> set[str]:
    """Return the names that the script's signal handlers use, and that no other code sets.

    Say that a handler sets `should_stop = True`. If a resume restored that flag, the next attempt would stop at once.
    """
    handler_codes = {getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()}
    texts = own.texts()
    names: set[str] = set()
    set_in_handlers: Counter[str] = Counter()
    for code in handler_codes:
        if code is not None and code.co_filename in texts:
            # A flag may be a global or an attribute (`co_names`), a nonlocal (`co_freevars`), or a key of a dict.
            strings = (constant for constant in code.co_consts if isinstance(constant, str))
            names.update(code.co_names, code.co_freevars, strings)
            last_line = max(line or 0 for _, _, line in code.co_lines())
            handler_lines = texts[code.co_filename].splitlines()[code.co_firstlineno - 1 : last_line]
            set_in_handlers += _flags_set_in("\n".join(handler_lines))
    if not names:
        return names

    # Subtracting the counts leaves the names that are also set outside the handlers. Those are ordinary state.
    set_elsewhere = _flags_set_in("\n".join(texts.values())) - set_in_handlers
    return names - set(set_elsewhere)


def _flags_set_in(text: str) -> Counter[str]:
    """Count, by name, the assignments that may set a flag. `stop = False` and `stop = None` only initialize one."""
    return Counter(name for name, value in _ASSIGNMENT.findall(text) if not value.startswith(("False", "None")))
