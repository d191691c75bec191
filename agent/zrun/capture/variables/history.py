"""Remembers the script's values from one *survey*, or walk over them, to the next, to tell what training changes.

A value is named by its *path*, such as `main.trainer.history[loss]`.

A restarted script runs its set-up again, and zrun then restores the saved values. But zrun cannot create some values,
such as closures and generators. The history also checks that the script itself will create those.
"""

from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from zrun.capture.refusal import refuse_value
from zrun.capture.script.own_code import OwnCode
from zrun.capture.variables import atoms, readings
from zrun.capture.variables.atoms import MISSING
from zrun.capture.variables.bulk_changes import Digests
from zrun.capture.variables.views.sets import is_saved_elsewhere
from zrun.capture.variables.views.view import Kind, View

_UNCREATABLE_KINDS: Final = frozenset({Kind.FIXED, Kind.CACHE, Kind.GENERATOR, Kind.INPUT})
"""CACHE is a function under `lru_cache`, INPUT a file open for reading, and FIXED any other that zrun cannot create."""


class _UncreatableValue(NamedTuple):
    """A value that zrun cannot create, as the first survey saw it."""

    object_id: int
    shape: Any
    """What cannot be changed in place, such as a class or a size."""


@dataclass(slots=True)
class History:
    """What the surveys of one attempt have learned. The first of them is the *baseline*, and saves nothing."""

    own: OwnCode
    """Tells the script's modules from libraries."""
    clocks: readings.VariableClocks
    """Tells which variables hold a reading of a clock, such as `start = time.time()`."""
    has_baseline: bool = False
    large_value_digests: Digests = field(default_factory=Digests)
    """Taken at the baseline. A save omits the values that still match, such as a data set in memory."""
    baseline_values: dict[str, Any] = field(default_factory=dict)
    """The immutable values at the baseline by path, and digests of what small lists and tensors held."""
    changed_paths: set[str] = field(default_factory=set)
    """The paths of the values that training has changed, in any attempt."""
    baseline_scope_names: set[str] = field(default_factory=set)
    """The names of the frames, modules and classes at the baseline."""
    _uncreatable_by_path: dict[str, _UncreatableValue] = field(default_factory=dict)
    """The values at the baseline that a resume could not make, by path."""
    _uncreatable_ids: set[int] = field(default_factory=set)

    @classmethod
    def of(cls, own: OwnCode) -> "History":
        return cls(own, readings.VariableClocks(own))

    def note(self, path: str, atom: Any) -> None:
        """Remember an immutable value at the baseline. In later surveys, note whether it has changed."""
        if not self.has_baseline:
            self.baseline_values[path] = atom
        elif not atoms.is_same(self.baseline_values.get(path, MISSING), atom):
            self.changed_paths.add(path)

    def has_changed(self, key: str, summary: Any) -> bool:
        """Return whether `summary` differs from the first one given for `key`. This adds nothing to `changed_paths`."""
        first_summary = self.baseline_values.setdefault(key, summary)
        return bool(first_summary != summary)

    def check_can_be_made(self, path: str, value: Any, view: View, *, is_late: bool) -> None:
        """Raise RefusalError for a value that neither zrun nor the restarted script would create as it is now.

        `view` has the value's kind and shape. `is_late` means that the value is reached only through variables that
        the training loops assign, as with `key = lambda ...` in a loop's body.
        """
        # A function's shape has its qualified name second. An inner function's contains "<locals>" or "<lambda>".
        is_inner_function = view.kind is Kind.FUNCTION and "<" in view.shape[1]
        if not (is_inner_function or view.kind in _UNCREATABLE_KINDS):
            return  # zrun can create it

        # A set gets here only if it holds objects. It cannot be restored, so its shape, which lists the members, must
        # stay the same. A set of only parameters, modules and functions is exempt, because those are saved elsewhere.
        is_set_of_objects = isinstance(value, (set, frozenset)) and not all(map(is_saved_elsewhere, value))
        if is_set_of_objects and self.has_changed(f"{path} (members)", view.shape):
            raise refuse_value(path, "is a set of objects that training changes")

        # What exists at the baseline is taken to come from the set-up, which a restart runs again.
        if not self.has_baseline:
            self._uncreatable_by_path[path] = _UncreatableValue(id(value), view.shape)
            self._uncreatable_ids.add(id(value))
            return
        if is_late:
            return  # the loops may create it again

        subject = f"is a {type(value).__name__} that training has"
        at_baseline = self._uncreatable_by_path.get(path)
        # A value is new only if both its path and its identity are. Otherwise it was merely moved or replaced.
        if at_baseline is None and id(value) not in self._uncreatable_ids:
            raise refuse_value(path, f"{subject} created, and that a resume could not create again")
        if at_baseline is not None and at_baseline.object_id == id(value) and at_baseline.shape != view.shape:
            raise refuse_value(path, f"{subject} changed, and that a resume could not change again")
