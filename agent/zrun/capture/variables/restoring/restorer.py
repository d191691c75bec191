"""Puts the *graph*, which is the saved form of the script's variables, back into those variables.

A live value is changed in place if possible, because libraries may refer to it. Other values are built without calling
a constructor. What cannot be built is left out, and the comparison that follows reports it.

A *node* is the dict that describes one saved object, and a View describes a live value in the same terms. `shape` is
what cannot be changed in place, such as a class or a size, and `content` is what can. MISSING stands for a value that
does not exist or cannot be made.

A node's `keys`, `items` and `members` (attributes) are *references*: `[index]` for another node, or an *atom*, which is
an immutable value such as a number.
"""

import itertools
from collections.abc import Callable, Mapping
from typing import Any, Final, NoReturn, Protocol

from zrun.capture.refusal import RefusalError
from zrun.capture.script.frames import Scope
from zrun.capture.variables import atoms, graph
from zrun.capture.variables.atoms import MISSING
from zrun.capture.variables.graph import Graph, Node
from zrun.capture.variables.restoring import building, memory, positions
from zrun.capture.variables.restoring.filling import Filler, are_same
from zrun.capture.variables.restoring.overrides import Overrides
from zrun.capture.variables.restoring.pairing import Pair, Pairing
from zrun.capture.variables.views.view import Kind, View
from zrun.capture.variables.views.viewer import Viewer

_WITH_POSITION: Final = frozenset({Kind.GENERATOR, Kind.ITERATOR, Kind.PASS})
"""The kinds that have a position. PASS is an iterator over a DataLoader."""
_IMMUTABLE: Final = frozenset({Kind.TUPLE, Kind.METHOD, Kind.PARTIAL, Kind.ARRAY_VIEW, Kind.ITERATOR})
_MADE_FROM_ITEMS: Final = _IMMUTABLE | {Kind.TENSOR, Kind.SHARDED, Kind.PASS}
_WITH_MEMORY: Final = frozenset({Kind.STORAGE, Kind.ARRAY, Kind.BUFFER})
_COMPLETE_WHEN_MADE: Final = _WITH_MEMORY | {Kind.UNCHANGED, Kind.TEXT}
"""These need no Filler afterwards."""


class RestorerHost(Protocol):
    """What a GraphRestorer needs from the resume around it."""

    graph: Graph
    changed: set[str]
    """The paths of the values that training had changed before the save."""
    was_edited: bool
    """Whether the script was edited since the save."""
    refuse: Callable[[RefusalError], NoReturn]
    """Ends the attempt."""

    def is_reading(self, value: Any, name: str) -> bool:
        """Whether a live value is a reading of this process's clock."""

    def restore_pass(self, number: int, iterator: Any, loader: Any) -> Any:
        """Return an iterator that continues `loader` where it was saved. It is `iterator`, unless that is MISSING."""


class GraphRestorer:
    """Restores the graph once, in three stages.

    Say that `stats = {"losses": [0.5], "best": Meter()}` was saved, and that the set-up has made `{"losses": []}`:

    1. A Pairing pairs the nodes of the dict and the list with the live ones. The Meter's node finds no partner.
    2. `value_of` chooses each node's value: the live dict, the live list, and a new Meter without attributes.
    3. A Filler puts 0.5 into the list, the Meter into the dict, and the saved attributes into the Meter.

    A value exists before it is filled, so values may refer to each other in cycles.

    A resume restores the graph several times while the script's loops skip to their saved iterations. Only the `final`
    time, after the skipping, moves iterators, because until then the loops advance them.
    """

    def __init__(self, resume: RestorerHost, viewer: Viewer, held: Mapping[str, Any], *, final: bool) -> None:
        self.pairing = Pairing(resume.graph, viewer, held, final=final, was_edited=resume.was_edited)
        self.overrides = Overrides(resume.changed)
        """The values that training had not changed, and that the set-up has set differently."""
        self._resume = resume
        self._nodes = resume.graph.nodes
        self._viewer = viewer
        self._held = held
        """The models, the optimizers and their tensors, which have been loaded already."""
        self._final = final

        self._values: dict[int, Any] = {}
        """The value that `value_of` has chosen or made for each node, by the node's index."""
        self._unfilled: list[int] = []

    def restore(self, scopes: list[Scope]) -> None:
        """Restore the variables of these frames, modules and classes."""
        self.pairing.run(scopes)
        # `value_of` also queues each value for `_fill_all`.
        for index in self.pairing.pairs:
            self.value_of(index)
        self._fill_all()

    def value_of(self, index: int) -> Any:
        """Return the live value for a node, or MISSING. Its attributes and mutable items may be yet to come."""
        if index not in self._values:
            self._values[index] = MISSING  # ends the recursion if a tuple holds itself
            self._values[index] = self._make(self._nodes[index], self.pairing.pairs.get(index))
            if self._values[index] is not MISSING:
                self._unfilled.append(index)
        return self._values[index]

    def resolve(self, reference: Any, current: Any = MISSING) -> Any:
        """Return the value that a reference stands for. An atom that equals the `current` value gives that object."""
        if graph.is_node(reference):
            return self.value_of(reference[0])
        # A number or a string is stored as it is. Other atoms are encoded as dicts, such as {"tuple": [1, 2]}.
        if type(reference) is not dict:
            return reference
        is_equal = current is not MISSING and atoms.is_same(atoms.encode(current), reference)
        return current if is_equal else atoms.decode(reference)

    def resolve_items(self, node: Node, view: View | None) -> list[Any] | None:
        """Return the values of a node's items, or None if one is missing."""
        current = itertools.chain(view.items if view is not None else (), itertools.repeat(MISSING))
        items = [self.resolve(*pair) for pair in zip(node.get("items", ()), current, strict=False)]
        return None if any(item is MISSING for item in items) else items

    def _make(self, node: Node, paired: Pair | None) -> Any:
        """Return the paired value if it can take the node's state, or else a new one. That may be MISSING."""
        kind = node["kind"]
        live, view = paired or (MISSING, None)
        if kind in _WITH_POSITION and not self._final:
            return live
        if kind in _WITH_MEMORY:
            return self._with_memory(node, live, view)
        if kind in _MADE_FROM_ITEMS:
            items = self.resolve_items(node, view)
            # Without one of its items, the value cannot be made. The live one stays, and the comparison reports it.
            return live if items is None else self._from_items(node, live, view, items)

        is_frozen = type(live) is frozenset and kind == Kind.SET  # it cannot be changed in place
        is_stale = is_frozen and view is not None and view.content != node["content"]
        return building.build(node) if live is MISSING or is_stale else live

    def _with_memory(self, node: Node, live: Any, view: View | None) -> Any:
        """Restore a storage, a NumPy array or a buffer."""
        if "within" in node:  # its memory lay inside another node's, as after `torch.from_numpy(array)`
            owner_index, _ = node["within"]
            if (owner := self.value_of(owner_index)) is not MISSING:
                return memory.restore_within(node, live, view, owner, self._viewer)

        saved = self._resume.graph.bytes_of(node)
        if saved is None:  # large data that training has not changed
            return live
        return memory.restore_bytes(node, saved, live, view, self._viewer, self.overrides)

    def _from_items(self, node: Node, live: Any, view: View | None, items: list[Any]) -> Any:
        """Restore a value that cannot exist before its `items`, such as a tuple, or a tensor with its storage."""
        kind = node["kind"]
        if kind == Kind.PASS:
            (loader,) = items
            self._fill_all()  # the loader must be complete
            return self._resume.restore_pass(node["content"], live, loader)
        if kind == Kind.TENSOR:
            (storage,) = items
            (storage_index,) = node["items"][0]
            # A HELD storage belongs to a model or an optimizer, and has been loaded with it.
            is_part_of_model = self._nodes[storage_index]["kind"] == Kind.HELD
            return memory.restore_tensor(node, live, storage, self._resume.refuse, is_part_of_model=is_part_of_model)

        has_these_items = view is not None and are_same(view.items, items)
        if kind == Kind.ITERATOR:
            if has_these_items and positions.seek(node, live, view):
                return live
            # The live iterator has to be replaced. Note that, because the resume is refused if a loop still reads it.
            self.pairing.misplaced_iterator_paths[id(live)] = node["path"]
            return positions.make_iterator(node, items)
        if has_these_items:
            return live
        if kind == Kind.SHARDED:
            (local,) = items
            return memory.make_sharded(node, local, self._held.values())
        return building.assemble(node, items)

    def _fill_all(self) -> None:
        # As an attribute, the filler would form a cycle that keeps the script's objects alive.
        filler = Filler(self, self.overrides, self._resume.is_reading, final=self._final)
        while self._unfilled:
            index = self._unfilled.pop()
            node = self._nodes[index]
            if node["kind"] in _COMPLETE_WHEN_MADE:
                continue
            if node["kind"] in _WITH_POSITION and not self._final:
                continue  # the skipping loops still advance it

            value = self._values[index]
            paired = self.pairing.pairs.get(index)
            # The paired view describes the value only if `_make` has kept the live one.
            if paired is not None and paired.value is value:
                filler.fill(node, value, paired.view, is_new=False)
            else:
                filler.fill(node, value, self._viewer.view(value), is_new=True)
