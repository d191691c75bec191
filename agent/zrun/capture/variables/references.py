"""Gives each node of a graph its references to what the object holds. survey.py calls this for each object.

A *node* is the dict that describes one object. Immutable values such as numbers are *atoms*, and are stored in the node
of their holder. Any other value is referred to as `[index]`, by the index of its own node.

So for `losses = [0.5, best]`, the list's node gets the items `[0.5, [7]]`. That reserves an empty node 7 for `best`,
which the survey fills in when its walk gets there.
"""

from datetime import datetime
from enum import Enum
from typing import Any, Final

from zrun.capture.refusal import refuse_value
from zrun.capture.variables import atoms, graph, readings
from zrun.capture.variables.atoms import MISSING, PLAIN
from zrun.capture.variables.graph import Node
from zrun.capture.variables.history import History
from zrun.capture.variables.views.view import Kind, View
from zrun.capture.variables.watched import WatchedValues
from zrun.core import lazy_imports
from zrun.state.attributes.clocks import offset_s
from zrun.state.audit.exemptions import Exemptions, declared_transient

_ADDRESS: Final = 1 << 40
"""A larger key is probably the result of id() or data_ptr()."""
_CLOCK_TYPES: Final = frozenset({int, float, datetime})
"""The types that a reading of a clock can have, as in `start = time.time()`."""


class NodeLinker:
    """Reserves and links the `nodes` of one survey. A View lists an object's items, keys and attributes."""

    def __init__(self, nodes: list[Node], history: History, watched: WatchedValues) -> None:
        self.values: list[Any] = []
        """The live value of each node."""
        self.indexes: dict[int, int] = {}
        """The index of each value's node, by the value's id."""
        self.classes: dict[type, None] = {}
        """The script's classes that the walk has met, as an ordered set. Their attributes are saved too."""

        self._nodes = nodes
        self._history = history
        """Finds what training changes, by comparing each value with the *baseline*, which is the first survey."""
        self._watched = watched
        """Takes the values that a loop's header names, such as `epochs` in `range(args.epochs)`."""
        self._exemptions = Exemptions()
        """The paths that the user has declared transient."""
        self._signal_flags = readings.names_in_signal_handlers(history.own)  # `own` is the script's own code

    def reference(self, value: Any) -> Any:
        """Return an atom, or else the reference to the value's node, which is reserved at its first use."""
        if (atom := atoms.encode(value)) is not MISSING:
            if isinstance(value, type):
                self.note_class(value)
            return atom
        if id(value) not in self.indexes:
            self.indexes[id(value)] = len(self.values)
            self.values.append(value)
            self._nodes.append({})
        return [self.indexes[id(value)]]

    def note_class(self, kind: type) -> None:
        """Add a class and its bases to `classes`, if the script has defined them. An Enum has only constants."""
        for base in kind.__mro__:
            if base in self.classes:
                continue
            is_of_script = self._history.own.includes_module(str(base.__module__))
            if is_of_script and not issubclass(base, Enum):
                self.classes[base] = None

    def link_items(self, node: Node, view: View) -> list[tuple[Any, Any]]:
        """Store a sequence's items in its node. Return (position, item) for those that the walk must follow."""
        if not view.items:
            return []
        if PLAIN.issuperset(map(type, view.items)):  # a shortcut for atoms that need no encoding
            node["items"] = list(view.items)
            return []
        node["items"] = [self.reference(item) for item in view.items]
        return [(position, item) for position, item in enumerate(view.items) if graph.is_node(node["items"][position])]

    def link_keyed_items(self, node: Node, view: View) -> list[tuple[Any, Any]]:
        """Store a mapping's keys and items in its node. Return (label, value) for those that the walk must follow.

        A label names the value in its path. It is the key in a dict, and the position in any other mapping.
        """
        assert view.keys is not None
        node["keys"] = [self.reference(key) for key in view.keys]
        node["items"] = []

        to_follow: list[tuple[Any, Any]] = []
        for position, (key, item) in enumerate(zip(view.keys, view.items, strict=True)):
            if type(key) is int and key >= _ADDRESS:
                raise refuse_value(node["path"], "has keys that look like addresses, which differ in a restart")
            # A string key, as in `state["start"]`, is a name, to which the same rules apply as to an attribute's.
            reference = self._named_reference(node, key, item, None) if type(key) is str else self.reference(item)
            node["items"].append(reference)
            if graph.is_node(reference):
                label = key if view.kind is Kind.DICT else position
                to_follow.append((label, item))
            # The key may be an object too, as in a dict whose keys are parameters.
            if graph.is_node(node["keys"][position]):
                to_follow.append((f"key {position}", key))
        return to_follow

    def link_members(self, node: Node, view: View, owner: Any) -> dict[str, Any]:
        """Store the attributes of `owner` in its node. Return those that the walk must follow."""
        if not view.members:
            return {}
        node["members"] = {
            name: self._named_reference(node, name, member, owner) for name, member in view.members.items()
        }
        return {name: member for name, member in view.members.items() if graph.is_node(node["members"][name])}

    def _named_reference(self, node: Node, name: str, value: Any, owner: Any) -> Any:
        """Return the reference for the attribute `name` of `owner`. With no `owner`, `name` is a key of a dict."""
        path = graph.child_path(node, name, is_member=owner is not None)
        kind = type(value)

        # Transient values, the flags of signal handlers and unused lazy imports are not saved. Their marker, LEFT, has
        # a restore leave the restarted script's own value in place.
        is_declared = owner is not None and hasattr(type(owner), "zrun_transient") and name in declared_transient(owner)
        is_flag = kind is bool and name in self._signal_flags
        if is_declared or is_flag or lazy_imports.is_placeholder(value) or self._exemptions.covers(path, type(owner)):
            return graph.LEFT

        # A value such as `start = time.time()` is saved as its distance from the clock's present reading.
        if kind in _CLOCK_TYPES and (clock := self._history.clocks.clock_of(value, object, name)) is not None:
            return {graph.CLOCK: [clock, offset_s(clock, value)]}

        if name in self._watched.names:
            self._watched.add(path, name, value, owner)

        reference = self.reference(value)
        if not graph.is_node(reference):
            self._history.note(path, reference)
        elif path in self._history.baseline_values:
            # The place held an atom at the baseline, such as None, and holds an object now.
            self._history.changed_paths.add(path)
        return reference
