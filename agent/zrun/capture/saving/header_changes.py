"""Refuses an inner loop whose *header*, the expression after `in`, names a value that changes while the loop runs.

    for epoch in range(9):
        count = 10 * epoch        fine: `count` stays the same while the inner loop runs
        for i in range(count):
            shrink()              refused if it changes `count`: a resume would build a shorter range

zrun looks at the values only when it saves, which is too rare to tell when one has changed. So any change counts,
unless it is of a variable that only the outer loops can assign.
"""

from collections.abc import Mapping
from typing import Any

from zrun.capture.refusal import RefusalError
from zrun.capture.saving.marks import Mark
from zrun.capture.script.headers import Header
from zrun.capture.script.nest import Nest
from zrun.capture.variables.survey import MODEL, Watched


class HeaderChanges:
    """Compares the values that the headers name from one save to the next. `nest` has the loops, by level."""

    def __init__(self, nest: Nest) -> None:
        self._nest = nest
        self._marks: list[Mark] = []
        self._fingerprints: Mapping[Watched, Any] = {}

    def _inner_headers(self) -> dict[int, Header]:
        """Leave out the outermost header, which a resume evaluates before it restores any variable."""
        return {number: header for number, header in self._nest.headers.items() if number > 0}

    def names(self) -> set[str]:
        """Return the names of the variables and attributes whose fingerprints `check` needs."""
        return {name for header in self._inner_headers().values() for name in header.variables | header.attributes}

    def check(self, marks: list[Mark], fingerprints: Mapping[Watched, Any]) -> None:
        """Raise RefusalError if a header may give other items now. `marks` identify each loop's current iteration."""
        previous_marks = self._marks
        previous = self._fingerprints
        self._marks = marks
        self._fingerprints = fingerprints
        changed = [place for place, now in fingerprints.items() if previous and previous.get(place) != now]
        models = [place for place, now in fingerprints.items() if now is MODEL]

        for number, header in self._inner_headers().items():
            where = self._nest.levels[number].place
            for model in models:
                if model.name in header.used:
                    raise RefusalError(f"the header of the loop at {where} uses {model.path}, whose weights change")

            outer_loops_moved_on = previous_marks[:number] != marks[:number]
            for place in changed:
                if outer_loops_moved_on and _only_loops_assign(place, header):
                    continue
                if place.name in (header.variables if place.is_variable else header.attributes):
                    raise RefusalError(f"training changes {place.path}, on which the loop at {where} may depend")


def _only_loops_assign(place: Watched, header: Header) -> bool:
    """Return whether the loops assign the variable, and no function declares it global or nonlocal."""
    return place.is_late and place.name not in header.shared
