"""Walks all that the script's variables reach, and turns it into a Graph. Each save makes one such *survey*.

The *graph* is the saved form of the script's variables (graph.py). It has a *node*, which is a dict, for each object.
Immutable values such as numbers are *atoms*, which need no node. A node refers to another as `[index]`, and takes its
fields from the object's View (views/). A value whose state cannot be seen is *refused* with a RefusalError, and zrun
then stops saving the loop.

    scope    the variables of one frame, module or class
    path     the way from a scope to a value, such as `main.trainer.history[loss]`
"""

from collections.abc import Collection, Mapping
from datetime import datetime
from enum import Enum
from typing import Any, Final, NamedTuple

import torch
from torch.utils.data import DataLoader

from zrun.capture.refusal import refuse_value
from zrun.capture.script import frames
from zrun.capture.script.frames import Scope
from zrun.capture.variables import atoms, bulk, graph, parts, readings
from zrun.capture.variables.atoms import MISSING, PLAIN
from zrun.capture.variables.contents import Contents
from zrun.capture.variables.graph import Graph, Node
from zrun.capture.variables.history import History
from zrun.capture.variables.views.view import DIGESTED, Kind, UnseenError, View
from zrun.capture.variables.views.viewer import Viewer
from zrun.state.attributes.clocks import offset_s
from zrun.state.audit.exemptions import Exemptions, declared_transient
from zrun.state.data.walker import Found, Walker

MODEL: Final = "(a model)"
"""The fingerprint of a watched value that is a model."""
_WATCHED_ITEMS: Final = 16
_ADDRESS: Final = 1 << 40
"""A larger key is probably the result of id() or data_ptr()."""
_CLOCK_TYPES: Final = frozenset({int, float, datetime})
"""The types that a reading of a clock can have, as in `start = time.time()`."""
_NOT_ENTERED: Final = frozenset({Kind.TENSOR, Kind.HELD, Kind.SHARDED, Kind.ARRAY_VIEW, Kind.FIXED, Kind.RANDOM})
"""The kinds of value that the Walker may not enter by itself."""


class Watched(NamedTuple):
    """A variable, attribute or key whose name appears in a training loop's *header*, the expression after `in`.

    For `for epoch in range(args.epochs)`, one is `epochs`. The caller checks that such values do not change.
    """

    path: str
    name: str
    is_variable: bool
    is_late: bool
    """It is a variable that the training loops assign."""


class _Children(NamedTuple):
    """The objects in a value that need nodes of their own."""

    items: list[tuple[Any, Any]]
    """Each item, after its label for the path."""
    members: dict[str, Any]


class GraphSurvey(Walker):
    """One walk over the script's variables. Call `run` once.

    A value gets its index when its holder is described, and its node when the walk reaches it.

    For `losses = [0.5, best]`, the base class, Walker, yields an *entry* with the list and its path. The list's node
    gets the items `[0.5, [7]]`, which reserves node 7 for `best`. The Walker then asks what the list holds, and later
    yields `best`.

    `held` has the ids of the models, the optimizers and their tensors, whose memory the TrainState saves. `names` are
    those in the loops' headers.
    """

    max_depth = 256

    def __init__(self, history: History, held: Mapping[int, str], names: Collection[str]) -> None:
        super().__init__()
        self.graph = Graph()
        self.passes: list[tuple[Node, Any]] = []
        """The node of each DataLoader's iterator, with that iterator. The caller gives these nodes their content."""
        self.loaders: dict[int, Any] = {}
        """The DataLoaders, by the index of their node."""
        self.watched: dict[Watched, Any] = {}
        """The fingerprint of each value that has one of the `names`."""
        self.values: list[Any] = []
        """The live value of each node."""

        self._names = names
        self._history = history
        """What earlier surveys have seen. The first of them is the *baseline*, and saves nothing."""
        self._contents = Contents(history, self.graph)
        """Records the data of tensors, arrays and large containers."""
        self._held = held
        self._viewer = Viewer(history.own, held)
        self._exemptions = Exemptions()
        """The paths that the user has declared transient."""
        self._signal_flags = readings.names_in_signal_handlers(history.own)  # `own` is the script's own code

        self._indexes: dict[int, int] = {}
        """The index of each value's node, by the value's id."""
        self._classes: dict[type, None] = {}
        """The script's classes that the walk has met, as an ordered set. Their attributes are saved too."""
        self._children: dict[int, _Children] = {}
        """By a value's id, from its description until the walk enters it."""

    def run(self, scopes: list[Scope]) -> Graph:
        """Describe the scopes. Raises RefusalError."""
        history = self._history
        # A variable is *late* if the training loops assign it, or its scope has appeared since the baseline. A
        # restart's set-up may not make those. They are walked last, so that a value with several paths gets one that
        # the set-up has too.
        early: list[tuple[str, Any]] = []
        late: list[tuple[str, Any]] = []
        for scope in scopes:
            is_new = history.has_baseline and scope.name not in history.scopes
            for name, value in self._add_scope(scope).items():
                roots = late if is_new or name in scope.late else early
                roots.append((f"{scope.name}.{name}", value))

        self._follow(early)
        self._contents.is_late = True
        self._follow(late)
        self._follow_classes()
        self.graph.modules = [name for name in history.own.modules() if name in self.graph.scopes]

        if history.has_baseline:
            self._record_shared_parts()
            self._contents.link_memory()
        else:
            history.has_baseline = True
            history.scopes = set(self.graph.scopes)
        return self.graph

    def _record_shared_parts(self) -> None:
        """Record which nodes are also inside data of which only a digest is saved.

        For example, a variable may refer to one record of a large dataset that never changes.
        """
        for node, value in zip(self.graph.nodes, self.values, strict=True):
            if node["kind"] in DIGESTED and (shared_parts := parts.find(value, self._indexes)):
                node["parts"] = shared_parts

    # Walking

    def _follow(self, roots: list[tuple[str, Any]]) -> None:
        for entry in self.walk(roots):
            index = self._indexes[id(entry.value)]
            # An empty node has been reserved, but not described yet.
            if not self.graph.nodes[index]:
                self._add(entry, index)
        if not self.is_complete:
            # `cut` has the paths at which the Walker has reached its limits.
            raise refuse_value(next(reversed(self.cut)), "is one of too many objects to save")

    def _follow_classes(self) -> None:
        done = 0
        while done < len(self._classes):  # their attributes may lead to further ones
            kind = list(self._classes)[done]
            done += 1
            scope = frames.scope_of_class(kind)
            if scope.variables and scope.name not in self.graph.scopes:
                self.graph.classes[scope.name] = atoms.name_of(kind)
                self._follow([(f"{scope.name}.{name}", member) for name, member in self._add_scope(scope).items()])

    # Nodes

    def _reference(self, value: Any) -> Any:
        """Return an atom, or else the reference to the value's node, which is reserved at its first use."""
        if (atom := atoms.encode(value)) is not MISSING:
            if isinstance(value, type):
                self._note_class(value)
            return atom
        if id(value) not in self._indexes:
            self._indexes[id(value)] = len(self.values)
            self.values.append(value)
            self.graph.nodes.append({})
        return [self._indexes[id(value)]]

    def _note_class(self, kind: type) -> None:
        for base in kind.__mro__:
            if base not in self._classes and self._history.own.has(str(base.__module__)) and not issubclass(base, Enum):
                self._classes[base] = None

    def _add_scope(self, scope: Scope) -> dict[str, Any]:
        """Describe a scope, and return those of its variables that the walk must follow."""
        (index,) = self._reference(scope)
        self.graph.scopes[scope.name] = index
        self._add(Found(scope.name, scope, self.budget), index)
        return self._children.pop(id(scope)).members

    def _add(self, entry: Found, index: int) -> None:
        """Fill in the reserved node of a value that the walk has reached."""
        value = entry.value
        node = self.graph.nodes[index]
        node["path"] = entry.path
        # A large text or container that training has not changed is saved only as a digest, and is not entered.
        if (digest := self._contents.digest_if_unchanged(entry)) is not None:
            node |= {"kind": Kind.UNCHANGED, "shape": atoms.name_of(type(value)), "content": digest}
            return

        try:
            view = self._viewer.view(value)
        except UnseenError as error:
            raise refuse_value(entry.path, f"is {error}") from None
        node["kind"] = view.kind
        if view.shape is not None:
            node["shape"] = view.shape
        if (content := self._contents.content_of(entry, view, index)) is not None:
            node["content"] = content

        if view.kind is Kind.OBJECT:
            self._note_object(node, index, value)
        elif view.kind is Kind.PASS:
            self.passes.append((node, value))

        # Refuse a value that a resume could not create again, such as a closure that the training has made.
        self._history.check_can_be_made(entry.path, value, view, is_late=self._contents.is_late)
        self._link(entry, node, view)
        if view.kind is Kind.LIST:
            # Let the history see whether training changes the list's atoms. Its other items have their own nodes.
            atomic = [None if graph.is_node(item) else item for item in node.get("items", ())]
            self._history.note(entry.path + graph.CONTENT, bulk.digest(atomic))

    def _note_object(self, node: Node, index: int, value: Any) -> None:
        self._note_class(type(value))
        if id(value) in self._held:
            node["held"] = self._held[id(value)]
        if issubclass(type(value), DataLoader):
            self.loaders[index] = value

    def _link(self, entry: Found, node: Node, view: View) -> None:
        """Give a node its references, and have the walk follow those that are nodes."""
        items = self._link_items(node, view) if view.keys is None else self._link_keyed_items(node, view)
        members = self._link_members(node, view, entry.value)

        # The Walker takes items only from containers. Other items become members, so a tensor's storage is "(0)".
        if view.kind not in {Kind.LIST, Kind.TUPLE, Kind.DICT}:
            members |= {f"({key})": item for key, item in items}
            items = []

        # The Walker also skips the strings in a container, although a long one is a node.
        members |= {f"(text {position})": item for position, (_, item) in enumerate(items) if type(item) is str}
        if view.kind in _NOT_ENTERED:
            self._follow([(f"{entry.path}.{name}", member) for name, member in members.items()])
        else:
            self._children[id(entry.value)] = _Children(items, members)

    def _link_items(self, node: Node, view: View) -> list[tuple[Any, Any]]:
        """Store a sequence's items in its node. Return (position, item) for those that the walk must follow."""
        if not view.items:
            return []
        if PLAIN.issuperset(map(type, view.items)):  # a shortcut for atoms that need no encoding
            node["items"] = list(view.items)
            return []
        node["items"] = [self._reference(item) for item in view.items]
        return [(position, item) for position, item in enumerate(view.items) if graph.is_node(node["items"][position])]

    def _link_keyed_items(self, node: Node, view: View) -> list[tuple[Any, Any]]:
        """Store a mapping's keys and items in its node. Return (label, value) for those that the walk must follow."""
        assert view.keys is not None
        node["keys"] = [self._reference(key) for key in view.keys]
        node["items"] = []

        items: list[tuple[Any, Any]] = []
        for position, (key, item) in enumerate(zip(view.keys, view.items, strict=True)):
            if type(key) is int and key >= _ADDRESS:
                raise refuse_value(node["path"], "has keys that look like addresses, which differ in a restart")
            reference = self._named_reference(node, key, item, None) if type(key) is str else self._reference(item)
            node["items"].append(reference)
            if graph.is_node(reference):
                label = key if view.kind is Kind.DICT else position
                items.append((label, item))
            if graph.is_node(node["keys"][position]):
                items.append((f"key {position}", key))
        return items

    def _link_members(self, node: Node, view: View, owner: Any) -> dict[str, Any]:
        """Store the attributes of `owner` in its node. Return those that the walk must follow."""
        if not view.members:
            return {}
        node["members"] = {
            name: self._named_reference(node, name, member, owner) for name, member in view.members.items()
        }
        return {name: member for name, member in view.members.items() if graph.is_node(node["members"][name])}

    def _named_reference(self, node: Node, name: str, value: Any, owner: Any) -> Any:
        """Return the reference for the attribute `name` of `owner`. With no `owner`, `name` is a key of a dict.

        Transient values and the flags of signal handlers are not saved. Their marker, LEFT, has a restore leave the
        restarted script's own value in place.
        """
        path = graph.child_path(node, name, is_member=owner is not None)
        kind = type(value)
        is_variable = type(owner) is Scope
        is_declared = owner is not None and hasattr(type(owner), "zrun_transient") and name in declared_transient(owner)
        is_flag = kind is bool and name in self._signal_flags
        if is_declared or is_flag or self._exemptions.covers(path, type(owner)):
            return graph.LEFT

        # A value such as `start = time.time()` is saved as its distance from the clock's present reading.
        if kind in _CLOCK_TYPES and (clock := self._history.clocks.clock_of(value, object, name)) is not None:
            return {graph.CLOCK: [clock, offset_s(clock, value)]}
        if name in self._names:
            place = Watched(path, name, is_variable, is_variable and name in owner.late)
            self.watched[place] = self.fingerprint(value, _WATCHED_ITEMS, nesting=1)

        reference = self._reference(value)
        if not graph.is_node(reference):
            self._history.note(path, reference)
        elif path in self._history.first:
            # The place held an atom at the baseline, such as None, and holds an object now.
            self._history.changed.add(path)
        return reference

    # Overrides of the Walker

    def items(self, entry: Found) -> list[tuple[Any, Any]] | None:
        children = self._children.get(id(entry.value))
        return children.items if children is not None and children.items else None

    def members(self, entry: Found) -> Mapping[str, Any] | None:
        children = self._children.pop(id(entry.value), None)  # the Walker has asked for the items already
        return None if children is None else children.members

    def of_object(self, value: Any, *_: Any) -> str | None:
        """Return the fingerprint of a watched object.

        Only a model has one. For `range(args.epochs)`, `args` needs none, because `epochs` is watched by itself.
        """
        return MODEL if id(value) in self._held and isinstance(value, torch.nn.Module) else None
