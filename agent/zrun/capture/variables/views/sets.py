"""Describes a set among the script's variables as a View, the form in which a captured loop saves or compares a value.

A set of *atoms*, which are immutable values such as numbers and strings, is saved and restored. A set of objects cannot
be: objects hash by their addresses, so a restart could not tell which member is which. Such a set gets a View of the
kind FIXED, for which a resume only checks that the new process has an equal description.
"""

from collections.abc import Callable, Mapping
from numbers import Number
from types import FunctionType
from typing import Any, Final

from torch import nn

from zrun.capture.variables import atoms, bulk
from zrun.capture.variables.atoms import MISSING, name_of
from zrun.capture.variables.views.view import Kind, UnseenError, View
from zrun.state.data.walker import CONTAINERS
from zrun.watch.objects import digests

_MAX_VISITED_VALUES: Final = 50_000
_MAX_DEPTH_IN_SET: Final = 48


def view_set(value: Any, view_of: Callable[[Any], View], held: Mapping[int, str]) -> View:
    """View a set. `view_of` views any other value.

    `held` has a name for each object that belongs to a model, by its id. That name stands for the object's contents.
    """
    encoded = [atoms.encode(item) for item in value]
    if any(item is MISSING for item in encoded):  # some member is not an atom
        members = _SetMembers(view_of, held, value)
        return View(Kind.FIXED, shape=sorted(map(members.describe, value)))

    # Numbers hash alike in every process, so their order can be restored. Strings do not, so they are stored sorted.
    has_fixed_order = all(isinstance(leaf, Number) for leaf in digests.leaves(list(value)))
    return View(Kind.SET, shape=name_of(type(value)), content=encoded if has_fixed_order else sorted(encoded, key=repr))


def is_saved_elsewhere(member: Any) -> bool:
    """Whether a set need not look into this member, because it is saved elsewhere or has no state."""
    return isinstance(member, (nn.Parameter, nn.Module, FunctionType))


class _SetMembers:
    """Describes each member of one set by all that it holds, in a way that is equal in every process.

    For example, each member of `{Tag("a"), Tag("b")}` is described as "Tag DIGEST". To compute that digest, `_digest`
    and `_contents` call each other until they reach atoms.
    """

    def __init__(self, view_of: Callable[[Any], View], held: Mapping[int, str], members: Any) -> None:
        self._view_of = view_of
        self._held = held
        self._ancestor_ids = [id(members)]
        """The ids of the values that are being digested, from the set itself down to the current one."""
        self._visits_left = _MAX_VISITED_VALUES
        """How many more values may be visited before the set counts as too large."""

    def describe(self, member: Any) -> str:
        """Return the member's description. Raises UnseenError if it cannot be compared."""
        if (atom := atoms.encode(member)) is not MISSING:
            return repr(atom)
        if is_saved_elsewhere(member):
            return f"{type(member).__name__} {list(getattr(member, 'shape', ()))}"
        try:
            return f"{type(member).__name__} {self._digest(member)}"
        except bulk.NotDataError:
            raise UnseenError("a set whose members hold too much to compare") from None
        except UnseenError as error:
            raise UnseenError(f"a set that holds {error}") from None

    def _digest(self, value: Any) -> str:
        """Return a text that stands for the value and all that it holds. Raises NotDataError if that is too much."""
        if (atom := atoms.encode(value)) is not MISSING:
            return repr(atom)
        if id(value) in self._held:
            return self._held[id(value)]
        # A cycle leads back to a value that is being digested, so name that by its depth.
        if id(value) in self._ancestor_ids:
            return f"holder {self._ancestor_ids.index(id(value))}"
        self._visits_left -= 1
        if self._visits_left < 0 or len(self._ancestor_ids) > _MAX_DEPTH_IN_SET:
            raise bulk.NotDataError
        self._ancestor_ids.append(id(value))
        digest = bulk.digest(self._contents(value))
        self._ancestor_ids.pop()
        return digest

    def _contents(self, value: Any) -> Any:
        """Return plain data that stands for the value, for `bulk.digest` to hash."""
        if isinstance(value, (str, bytes)) or (isinstance(value, CONTAINERS) and bulk.is_large(value)):
            return value  # hashed as a whole, which is faster than a visit to each item
        if isinstance(value, (set, frozenset)):
            return sorted(map(self._digest, value))
        view = self._view_of(value)
        if view.kind is Kind.TABLE:  # a library's table of data
            return bulk.rows_of(value)

        # A function's content has its line number, which any edit above it would change.
        content = None if view.kind is Kind.FUNCTION else view.content
        memory_digest = None if view.data is None else bulk.digest(view.data)
        # For `Tag("a")`, the description has the class and the attribute's name, and the only inner value is "a".
        inner_values = [*(view.keys or ()), *view.items, *view.members.values()]
        description = repr([view.shape, content, memory_digest, *view.members])
        return [description, *map(self._digest, inner_values)]
