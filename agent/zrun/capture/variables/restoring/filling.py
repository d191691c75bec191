"""Restores one object of a captured script in place: its items, its content and its attributes.

A *node* is the dict that describes the saved object, and a View describes the live one in the same terms. A node's
`keys`, `items` and `members` (attributes) are *references*, of four kinds:

    0.5                           an *atom*, which is an immutable value
    [7]                           the object of node 7
    {"clock": [name, seconds]}    a clock reading, such as a start time, relative to the moment of the save
    {"left": true}                a value that is *left* as the restarted script has set it

MISSING stands for a value that does not exist or cannot be made.
"""

import errno
import os
from collections import OrderedDict, deque
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from zrun.capture.variables import atoms, caches, graph
from zrun.capture.variables.atoms import MISSING
from zrun.capture.variables.graph import Node
from zrun.capture.variables.restoring import building
from zrun.capture.variables.restoring.overrides import Overrides
from zrun.capture.variables.views.torch_values import MODULE_DEFAULTS
from zrun.capture.variables.views.view import Kind, View
from zrun.core.storage import reads
from zrun.core.strings.secret_references import has_reference
from zrun.state.attributes import clocks


class ReferenceResolver(Protocol):
    def resolve(self, reference: Any, current: Any = MISSING) -> Any:
        """Return the value that a reference stands for. `current` is the live value in its place."""

    def resolve_items(self, node: Node, view: View | None) -> list[Any] | None:
        """Return the values of a node's items, or None if one is missing."""


@dataclass(frozen=True, slots=True)
class Filler:
    references: ReferenceResolver
    overrides: Overrides
    """Collects the settings that the restore undoes, such as an `lr` edited since the save, to tell the user."""
    is_reading: Callable[[Any, str], bool]
    """Tells from a live value and its name whether it is a reading of this process's clock."""
    final: bool
    """A resume visits the nodes several times. At a final visit, the script's loops are back where they were."""

    def fill(self, node: Node, value: Any, view: View, *, is_new: bool) -> None:
        """Make `value` equal to `node`. With `is_new`, the restore has created the value, and not the script."""
        if node["kind"] == Kind.DICT:
            self._fill_dict(node, value, view)
        elif node["kind"] == Kind.CACHE:
            self._fill_cache(node, value)
        elif node["kind"] == Kind.LIST:
            self._fill_list(node, value, view, is_new=is_new)
        elif view.content != node.get("content"):  # any state besides items and attributes, such as a position
            building.set_content(node, value)
        self._fill_members(node, value, view)

    def _fill_list(self, node: Node, value: Any, view: View, *, is_new: bool) -> None:
        items = self.references.resolve_items(node, view)
        if items is None or are_same(view.items, items):
            return

        # The script has built a list of plain values, such as `milestones = [30, 60]`, and the saved one differs.
        has_only_atoms = not any(map(graph.is_node, node.get("items", ())))
        if has_only_atoms and not is_new:
            self.overrides.note_content(node)

        base: Any = deque if isinstance(value, deque) else list  # so that no code of a subclass runs
        base.clear(value)
        base.extend(value, items)

    def _fill_dict(self, node: Node, value: dict[Any, Any], view: View) -> None:
        """Give a dict its saved items, in their saved order. If one cannot be made, leave the dict as it is."""
        assert view.keys is not None
        live = dict(zip(view.keys, view.items, strict=True))
        pairs = []
        for position, saved_key in enumerate(node["keys"]):
            if (key := self.references.resolve(saved_key)) is MISSING:
                return
            item = self._resolve_named(node, "items", position, key, live.get(key, MISSING))
            if item is not MISSING:
                pairs.append((key, item))
            elif not graph.is_left(node["items"][position]):  # an item that is left to the script may be absent
                return

        has_same_keys = are_same(view.keys, [key for key, _ in pairs])
        if not (has_same_keys and are_same(view.items, [item for _, item in pairs])):
            base: Any = OrderedDict if isinstance(value, OrderedDict) else dict
            base.clear(value)
            for key, item in pairs:
                base.__setitem__(value, key, item)

    def _fill_cache(self, node: Node, cache: Any) -> None:
        """Refill an `lru_cache` by repeating its saved calls.

        Only a `final` visit does that, because the calls' arguments must be restored first. The next visit then pairs
        the new results with the saved ones.
        """
        calls = [self.references.resolve(call) for call in node["keys"]]
        if self.final and not any(call is MISSING for call in calls):
            caches.replay_calls(cache, calls)

    def _fill_members(self, node: Node, value: Any, view: View) -> None:
        saved = node.get("members", {})
        changes = {}
        for name in saved:
            current = view.members.get(name, MISSING)
            member = self._resolve_named(node, "members", name, name, current)
            if member is not MISSING and not are_same([current], [member]):
                changes[name] = member
        if changes:
            building.assign(value, view.kind, changes)
        # Delete the attributes that the saved object did not have, except those that every nn.Module has.
        if view.kind in {Kind.OBJECT, Kind.DICT}:
            for name in view.members.keys() - saved.keys() - MODULE_DEFAULTS:
                with suppress(AttributeError):
                    object.__delattr__(value, name)

    def _resolve_named(self, node: Node, field: str, place: Any, name: Any, current: Any) -> Any:
        """Return the value that an attribute or a dict's item must get. `current` is its live value.

        For the attribute `lr`, the `field`, `place` and `name` are "members", "lr" and "lr". For a dict whose first
        key is "lr", they are "items", 0 and "lr".
        """
        reference = node[field][place]
        if graph.is_left(reference):
            return current
        if graph.is_clock(reference):
            # Keep a reading that the restarted script has taken. Otherwise make one: a start time that was 60 s old
            # at the save becomes the time 60 s ago.
            has_live_reading = current is not MISSING and self.is_reading(current, name)
            return current if has_live_reading else clocks.clock_value_after(*reference[graph.CLOCK])

        value = self.references.resolve(reference, current)
        if graph.is_node(reference):  # an object is compared when its own node is filled
            return value
        if current is MISSING or value is MISSING or are_same([current], [value]):  # no live value is overridden
            return value

        # The saved atom replaces a different live one. That is expected of data, such as `counts[3]`, and of a value
        # that training changes, such as a counter. Anything else is a setting, which the script has now set otherwise.
        path = graph.child_path(node, name, is_member=field == "members")
        if type(name) is not str or path in self.overrides.changed_by_training:
            return value
        lacks_secret = isinstance(value, str) and has_reference(value)  # its variable is not set in this attempt
        if lacks_secret or _is_stale_file_path(value, current):
            # Keep the new value. Mark it in the node, so that later visits and checks accept it too.
            node[field][place] = graph.LEFT
            return current
        self.overrides.entries.append((node, path))
        return value


def are_same(live: Collection[Any], saved: Collection[Any]) -> bool:
    """Return whether both hold the same objects or equal scalars, in the same order."""
    return len(live) == len(saved) and all(
        first is second or (type(first) in atoms.PLAIN and type(first) is type(second) and atoms.is_same(first, second))
        for first, second in zip(live, saved, strict=True)
    )


def _is_stale_file_path(saved: Any, current: Any) -> bool:
    """Whether both are paths, and only the new one exists, as with a temporary folder on another machine."""
    are_paths = type(saved) is type(current) and isinstance(saved, (str, Path)) and "/" in str(saved)
    if not are_paths or not os.path.exists(current):  # noqa: PTH110 - after an error, the saved value is restored
        return False
    try:
        return not reads.exists(Path(saved))
    except OSError as error:
        if isinstance(error, PermissionError) or error.errno == errno.ENAMETOOLONG:
            return True
        raise
