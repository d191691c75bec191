"""Pairs each saved object with at most one live value: the one at the same place, if it has the same kind and shape.

A restarted script has rebuilt its objects. A resume updates them in place where it can, so it must know which live
value stands for which saved object.

A *node* is the dict that describes one saved object, and a View describes a live value in the same terms. `shape` is
what cannot be changed in place, such as a class or a size, and `content` is what can. MISSING stands for a value that
does not exist.

A node's `keys`, `items` and `members` (attributes) are *references*: `[index]` for another node, or an *atom*, which is
an immutable value such as a number. If `stats = [meter, 3]` was saved with the meter as node 7, the list's items are
`[[7], 3]`. Once the list is paired with the live `stats`, node 7 is tried with the live `stats[0]`.
"""

from collections import deque
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from zrun.capture.script.frames import Scope
from zrun.capture.variables import atoms, graph, parts
from zrun.capture.variables.atoms import MISSING
from zrun.capture.variables.graph import Graph, Node
from zrun.capture.variables.views.iterators import FINITE_ITERATORS
from zrun.capture.variables.views.view import ENDED, Kind, UnseenError, View
from zrun.capture.variables.views.viewer import Viewer
from zrun.core.storage import reads

_MAX_ADVANCE: Final = 1000
"""How often a generator is resumed to bring it to the `yield` at which it was saved."""


class Pair(NamedTuple):
    value: Any
    view: View


class Pairing:
    """Walks the saved graph and the live values side by side.

    A resume pairs several times while the script's loops skip to their saved iterations. Only the `final` pairing
    advances iterators, because until then the loops do.

    `held` has the models, the optimizers and their tensors by name. `was_edited` says that the script has changed.
    """

    def __init__(self, saved: Graph, viewer: Viewer, held: Mapping[str, Any], *, final: bool, was_edited: bool) -> None:
        self.pairs: dict[int, Pair] = {}
        """The partner of each paired node, by the node's index."""
        self.misplaced_iterator_paths: dict[int, str] = {}
        """By id, the path of each built-in iterator that was not at its saved position."""

        self._nodes = saved.nodes
        self._scope_indexes = saved.scopes
        self._viewer = viewer
        self._held = held
        self._final = final
        self._was_edited = was_edited

        self._paired_ids = set(map(id, held.values()))
        """The ids of the live values that no further node may be paired with."""
        self._parts = {index: MISSING for node in self._nodes for index, _ in node.get("parts", ())}
        """By index, the only permitted partner of each node that is a *part* of large, unsaved data.

        After `row = dataset[5]`, the dataset's node has `parts`, which lists the row's index with its *route*, `[5]`.
        The row must be paired with the live `dataset[5]`, which is MISSING until the dataset has been paired.
        """

    def run(self, scopes: list[Scope]) -> None:
        """Pair all that the models and the variables of these frames, modules and classes reach."""
        self._pair_held()
        self._pair_variables(scopes)

    def has_paired(self, value: Any) -> bool:
        return id(value) in self._paired_ids

    def _pair_held(self) -> None:
        """Pair the models, the optimizers and their tensors by name, and then all that they refer to."""
        for index, node in enumerate(self._nodes):
            # A HELD node, which is a tensor or a storage, has its name as its shape.
            name = node["shape"] if node["kind"] == Kind.HELD else node.get("held", "")
            if name in self._held:
                self.pairs[index] = Pair(self._held[name], self._viewer.view(self._held[name]))
        for index in list(self.pairs):
            self._pair_all(self._children(index))

    def _pair_variables(self, scopes: list[Scope]) -> None:
        """Pair each scope's variables by name, and all that they refer to."""
        # The variables that the loops assign come last, since they may refer to other objects than when saved.
        loop_variables = []
        for scope in scopes:
            if scope.name not in self._scope_indexes:
                continue
            index = self._scope_indexes[scope.name]
            self.pairs[index] = Pair(scope, self._viewer.view(scope))
            for name, reference in self._nodes[index].get("members", {}).items():
                candidate = reference, scope.variables.get(name, MISSING)
                if name in scope.loop_assigned_names:
                    loop_variables.append(candidate)
                else:
                    self._pair_all([candidate])
        self._pair_all(loop_variables[::-1])

    def _pair_all(self, waiting: list[tuple[Any, Any]]) -> None:
        """Pair each (reference, live value) and its children. `waiting` is a stack, so its last entry comes first."""
        while waiting:
            reference, value = waiting.pop()
            if not graph.is_node(reference):
                continue
            (index,) = reference
            if self._are_free(index, value):
                self._pair_if_alike(index, value)
                if index in self.pairs:
                    waiting += self._children(index)[::-1]

    def _are_free(self, index: int, value: Any) -> bool:
        """Return whether the node and the live value both lack a partner, and are allowed to become a pair."""
        if index in self.pairs or value is MISSING or id(value) in self._paired_ids:
            return False
        if atoms.encode(value) is not MISSING:  # an atom has no node
            return False
        return index not in self._parts or self._parts[index] is value

    def _pair_if_alike(self, index: int, value: Any) -> None:
        """Pair the node with the live value, if they have the same kind and shape."""
        node = self._nodes[index]
        if node["kind"] == Kind.UNCHANGED:  # large data, which is not looked into
            view = View(Kind.UNCHANGED, atoms.name_of(type(value)))
        else:
            try:
                view = self._viewer.view(value)
            except UnseenError:
                return  # zrun cannot look into this value
        view = self._check_iterator(node, value, view)

        if (view.kind, view.shape) != (node["kind"], node.get("shape")) or not self._can_take(node, view):
            return
        # A generator's content is the position of its `yield`. The live one may not have got that far yet.
        if view.kind is Kind.GENERATOR and self._final and view.content != node["content"]:
            try:
                view = self._advance(value, node)
            except UnseenError:
                return

        self.pairs[index] = Pair(value, view)
        self._paired_ids.add(id(value))
        if saved_parts := node.get("parts"):
            self._locate_parts(value, saved_parts)

    def _check_iterator(self, node: Node, value: Any, view: View) -> View:
        """Note a built-in iterator that is not at its saved position. Return the value's view, which may change."""
        if view.kind is Kind.ITERATOR and (view.shape, view.content) != (node.get("shape"), node.get("content")):
            self.misplaced_iterator_paths[id(value)] = node["path"]
        # If the saved iterator was exhausted, exhaust the live one too. It may still be in use, by a generator that was
        # suspended in the last iteration of its loop.
        if self._final and node.get("shape") == ENDED and type(value) in FINITE_ITERATORS:
            deque(value, maxlen=0)
            view = self._viewer.view(value)
        return view

    def _locate_parts(self, data: Any, saved_parts: list[Any]) -> None:
        """Follow each saved (index, route) into the live `data`, to find the permitted partner of that node."""
        live_parts = parts.follow(data, (route for _, route in saved_parts))
        for (part_index, _), live_part in zip(saved_parts, live_parts, strict=True):
            self._parts[part_index] = live_part

    def _can_take(self, node: Node, view: View) -> bool:
        """Return whether a live value of the right kind and shape may stand for the node."""
        if view.kind is Kind.FUNCTION:
            # Several functions may have one name. The content, a line number, tells them apart unless lines have moved.
            return self._was_edited or view.content == node.get("content")
        if view.kind is Kind.LOG:
            # The content is the path of a file that is open for writing. If the script has now opened another one, the
            # node stays unpaired, so that the restore reopens the saved path. That needs the file to exist.
            return view.content == node["content"] or not reads.exists(Path(node["content"]))
        return view.kind is not Kind.TEXT  # a string cannot be changed in place

    def _advance(self, generator: Any, node: Node) -> View:
        """Run a generator until it stands at its saved `yield`, and return its new view."""
        for _ in range(_MAX_ADVANCE):
            if generator.gi_frame is None or generator.gi_frame.f_lasti == node["content"]:
                break
            next(generator, None)
        return self._viewer.view(generator)

    def _children(self, index: int) -> list[tuple[Any, Any]]:
        """Return the references of a paired node, each with the live value in its place."""
        node = self._nodes[index]
        view = self.pairs[index].view
        children = [(reference, view.members.get(name, MISSING)) for name, reference in node.get("members", {}).items()]
        children += [([part], self._parts[part]) for part, _ in node.get("parts", ())]
        items = node.get("items", ())
        if view.keys is None:  # it is no dict, so its items are matched by position
            return children + list(zip(items, view.items, strict=False))

        live = dict(zip(view.keys, view.items, strict=True))
        for position, (key, reference) in enumerate(zip(node["keys"], items, strict=True)):
            if not graph.is_node(key):  # an atom, as in `stats["loss"]`
                children.append((reference, live.get(atoms.decode(key), MISSING)))
            elif key[0] in self.pairs:  # an object with a partner, as in `averages[parameter]`
                children.append((reference, live.get(self.pairs[key[0]].value, MISSING)))
            elif position < len(view.keys):  # any other object: try the live key at the same position
                children += [(key, view.keys[position]), (reference, view.items[position])]
        return children
