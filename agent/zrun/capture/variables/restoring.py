"""Puts a saved Graph back into the script's variables.

Each node is *paired* with at most one live value: the one at the same place, if it has the same kind and shape. That
value is changed in place, because libraries may refer to it. Other nodes are built without calling a constructor. What
cannot be built is left out, and the comparison that follows reports it.

The *graph* is the saved form of the script's variables (graph.py). It has a *node*, which is a dict, for each object.
Immutable values such as numbers are *atoms*, which need no node. A node's `shape` is what cannot be changed in place,
such as a class or a size, and its `content` is what can. Its `keys`, `items` and `members` (attributes) are
*references*: an atom, `[index]` for another node, a clock's reading, or a note that the value is *left* to the script.

    View      describes a live value with the same fields as a node
    scope     the variables of one frame, module or class; the roots of the graph
    held      the models, the optimizers and their tensors, which the TrainState has loaded already
    parts     objects inside large data that was not saved, such as one row of a data set
    MISSING   stands for a value that does not exist or cannot be made
"""

import itertools
import os
import sys
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NoReturn, Protocol

import torch

from zrun.capture.refusal import RefusalError
from zrun.capture.script.frames import Scope
from zrun.capture.variables import atoms, building, caches, graph, parts, views
from zrun.capture.variables.atoms import MISSING
from zrun.capture.variables.bulk import LARGE_BYTES
from zrun.capture.variables.graph import Graph, Node
from zrun.capture.variables.views import Kind, UnseenError, View, Viewer
from zrun.state.attributes import clocks
from zrun.state.attributes.attribute_values import find_class
from zrun.state.data.walker import set_attribute
from zrun.watch.objects.shards import is_sharded

_MAX_ADVANCE: Final = 1000
"""How often a generator is resumed to bring it to the `yield` at which it was saved."""
_WITH_POSITION: Final = frozenset({Kind.GENERATOR, Kind.ITERATOR, Kind.PASS})
"""The kinds that have a position. PASS is an iterator over a DataLoader."""
_IMMUTABLE: Final = frozenset({Kind.TUPLE, Kind.METHOD, Kind.PARTIAL, Kind.ARRAY_VIEW, Kind.ITERATOR})
_WITH_MEMORY: Final = frozenset({Kind.STORAGE, Kind.ARRAY, Kind.BUFFER})


class RestorerHost(Protocol):
    """What a GraphRestorer needs from the resume around it."""

    graph: Graph
    changed: set[str]
    """The paths of the values that training had changed before the save."""
    was_edited: bool
    refuse: Callable[[RefusalError], NoReturn]
    """Ends the attempt."""

    def is_reading(self, value: Any, name: str) -> bool:
        """Whether a live value is a reading of this process's clock."""

    def restore_pass(self, number: int, iterator: Any, loader: Any) -> Any:
        """Return an iterator of `loader` that continues a saved pass. It is `iterator`, unless that is MISSING."""


class _Tripwire(torch.autograd.Function):
    """Passes a tensor on, and calls `refuse` if a backward pass reaches it."""

    @staticmethod
    def forward(context: Any, tensor: torch.Tensor, refuse: Callable[[], NoReturn]) -> torch.Tensor:
        context.refuse = refuse
        return tensor.clone()

    @staticmethod
    def backward(context: Any, *_gradients: Any) -> Any:
        context.refuse()


class GraphRestorer:
    """Makes one pass over the graph, in three stages.

    Say that `stats = {"losses": [0.5], "best": Meter()}` was saved, and that the set-up has made `{"losses": []}`:

    1. `_pair` pairs the nodes of the dict and the list with the live ones. The Meter's node finds no partner.
    2. `value_of` chooses each node's value: the live dict, the live list, and a new Meter without attributes.
    3. `_fill` puts 0.5 into the list, the Meter into the dict, and the saved attributes into the Meter.

    A value exists before it is filled, so values may refer to each other in cycles.

    A resume makes several passes while the script's loops skip to their saved iterations. Only a `final` pass, after
    the skipping, moves iterators, because until then the loops advance them.
    """

    def __init__(self, resume: RestorerHost, viewer: Viewer, held: Mapping[str, Any], *, final: bool) -> None:
        self.overridden: list[tuple[Node, str]] = []
        """The holder and path of each value that training had not changed, and that the set-up has set differently."""
        self.misplaced: dict[int, str] = {}
        """By id, the path of each built-in iterator that was not at its saved position."""
        self._resume = resume
        self._nodes = resume.graph.nodes
        self._viewer = viewer
        self._held = held
        self._final = final
        self._paired: dict[int, tuple[Any, View]] = {}
        """The live value of each paired node and its view, by the node's index."""
        self._paired_ids = set(map(id, held.values()))
        """The ids of the live values that no further node may be paired with."""
        self._parts = {index: MISSING for node in self._nodes for index, _ in node.get("parts", ())}
        """The only value that each part of unchanged data may be paired with, once that data has been found."""
        self._values: dict[int, Any] = {}
        """The value that `value_of` has chosen or made for each node, by the node's index."""
        self._unfilled: list[int] = []

    def restore(self, scopes: list[Scope]) -> None:
        """Restore those of the graph's scopes that are among `scopes`."""
        indexes = self._resume.graph.scopes
        roots = [(indexes[scope.name], scope) for scope in scopes if scope.name in indexes]

        # What the TrainState holds is known by name, wherever it is.
        for index, node in enumerate(self._nodes):
            name = node["shape"] if node["kind"] == Kind.HELD else node.get("held", "")
            if name in self._held:
                self._paired[index] = self._held[name], self._viewer.view(self._held[name])
        for index in list(self._paired):
            self._pair_all(self._children(index))

        # The variables that the loops assign come last, since they may refer to other objects than when saved.
        late = []
        for index, scope in roots:
            self._paired[index] = scope, self._viewer.view(scope)
            for name, reference in self._nodes[index].get("members", {}).items():
                pair = reference, scope.variables.get(name, MISSING)
                if name in scope.late:
                    late.append(pair)
                else:
                    self._pair_all([pair])
        self._pair_all(late[::-1])

        # `value_of` also queues each value for `_fill_all`.
        for index in self._paired:
            self.value_of(index)
        self._fill_all()

    def has_paired(self, value: Any) -> bool:
        return id(value) in self._paired_ids

    # Pairing

    def _pair_all(self, waiting: list[tuple[Any, Any]]) -> None:
        """Pair each (reference, live value) and its children. `waiting` is a stack, so its last entry comes first."""
        while waiting:
            reference, value = waiting.pop()
            if graph.is_node(reference) and self._pair(reference[0], value):
                waiting += self._children(reference[0])[::-1]

    def _pair(self, index: int, value: Any) -> bool:
        """Pair a node with a live value, if both are free and fit each other. Return whether that was done."""
        node = self._nodes[index]
        if (
            index in self._paired
            or value is MISSING
            or id(value) in self._paired_ids
            or atoms.encode(value) is not MISSING
        ):
            return False
        # A part of large data may be paired only with the very object that is inside that data.
        if self._parts.get(index, value) is not value:
            return False

        if node["kind"] == Kind.UNCHANGED:
            view = View(Kind.UNCHANGED, atoms.name_of(type(value)))
        else:
            try:
                view = self._viewer.view(value)
            except UnseenError:
                return False

        if view.kind is Kind.ITERATOR and (view.shape, view.content) != (node.get("shape"), node.get("content")):
            self.misplaced[id(value)] = node["path"]
        # The saved iterator was exhausted, so exhaust the live one too.
        if self._final and node.get("shape") == views.ENDED and type(value) in views.FINITE_ITERATORS:
            deque(value, maxlen=0)  # a generator may be suspended in its loop's last pass
            view = self._viewer.view(value)

        if (view.kind, view.shape) != (node["kind"], node.get("shape")) or not self._can_take(node, view):
            return False
        if view.kind is Kind.GENERATOR and self._final and view.content != node["content"]:
            view = self._advance(value, node)

        self._paired[index] = value, view
        self._paired_ids.add(id(value))
        if saved_parts := node.get("parts"):
            live = parts.follow(value, (route for _, route in saved_parts))
            self._parts.update(zip((part for part, _ in saved_parts), live, strict=True))
        return True

    def _can_take(self, node: Node, view: View) -> bool:
        """Return whether a live value of the right kind and shape may stand for the node.

        The content that tells is a function's first line, or a log's path. A text cannot be changed in place.
        """
        if view.kind is Kind.FUNCTION:  # several may have one name
            return self._resume.was_edited or view.content == node.get("content")
        if view.kind is Kind.LOG:
            return view.content == node["content"] or not Path(node["content"]).exists()
        return view.kind is not Kind.TEXT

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
        _, view = self._paired[index]
        children = [(reference, view.members.get(name, MISSING)) for name, reference in node.get("members", {}).items()]
        children += [([part], self._parts[part]) for part, _ in node.get("parts", ())]
        items = node.get("items", ())
        if view.keys is None:
            return children + list(zip(items, view.items, strict=False))

        live = dict(zip(view.keys, view.items, strict=True))
        # A dict's item is found by its key. A key that is an object without a partner is matched by its position.
        for position, (key, reference) in enumerate(zip(node["keys"], items, strict=True)):
            if not graph.is_node(key):
                children.append((reference, live.get(atoms.decode(key), MISSING)))
            elif key[0] in self._paired:
                children.append((reference, live.get(self._paired[key[0]][0], MISSING)))
            elif position < len(view.keys):
                children += [(key, view.keys[position]), (reference, view.items[position])]
        return children

    # Values

    def value_of(self, index: int) -> Any:
        """Return the live value for a node, or MISSING. Its attributes and mutable items may be yet to come."""
        if index not in self._values:
            self._values[index] = MISSING  # for a tuple that holds itself
            self._values[index] = self._make(self._nodes[index], self._paired.get(index))
            if self._values[index] is not MISSING:
                self._unfilled.append(index)
        return self._values[index]

    def _resolve(self, reference: Any, current: Any = MISSING) -> Any:
        """Return the value that a reference stands for. An atom that equals the `current` value gives that object."""
        if graph.is_node(reference):
            return self.value_of(reference[0])
        if type(reference) is not dict:
            return reference
        is_equal = current is not MISSING and atoms.is_same(atoms.encode(current), reference)
        return current if is_equal else atoms.decode(reference)

    def _resolve_items(self, node: Node, view: View | None) -> list[Any] | None:
        """Return the values of a node's items, or None if one is missing."""
        current = itertools.chain(view.items if view is not None else (), itertools.repeat(MISSING))
        items = [self._resolve(*pair) for pair in zip(node.get("items", ()), current, strict=False)]
        return None if any(item is MISSING for item in items) else items

    def _make(self, node: Node, paired: tuple[Any, View] | None) -> Any:
        """Return the paired value if it can take the node's state, or else a new one. That may be MISSING.

        kind                       the live value serves             otherwise
        storage, array, buffer     if it can be overwritten          new memory, except for a buffer
        list, dict, object, ...    always, and `_fill` changes it    `build` makes an empty one
        tuple, iterator, ...       if it holds the right items       `assemble` makes one from the items

        A tensor's only item is its storage, and that of a PASS is its loader.
        """
        kind = node["kind"]
        live, view = paired or (MISSING, None)
        if kind in _WITH_POSITION and not self._final:
            return live
        if kind in _WITH_MEMORY:
            return self._with_memory(node, live, view)
        if kind not in {*_IMMUTABLE, Kind.TENSOR, Kind.SHARDED, Kind.PASS}:
            is_frozen = type(live) is frozenset and kind == Kind.SET  # it cannot be changed in place
            is_stale = is_frozen and view is not None and view.content != node["content"]
            return building.build(node) if live is MISSING or is_stale else live

        # The remaining kinds are made from their items.
        if (items := self._resolve_items(node, view)) is None:
            return live
        if kind == Kind.PASS:
            self._fill_all()  # the loader must be complete
            return self._resume.restore_pass(node["content"], live, items[0])
        if kind == Kind.TENSOR:
            return self._tensor(node, live, items[0])

        is_intact = view is not None and _are_same(view.items, items)
        # `seek` moves the live iterator to its saved position, and tells whether it could.
        if is_intact and (kind != Kind.ITERATOR or building.seek(node, live, view)):
            return live
        if kind == Kind.ITERATOR:
            self.misplaced[id(live)] = node["path"]
        return self._sharded(node, items[0]) if kind == Kind.SHARDED else building.assemble(node, items)

    def _fill_all(self) -> None:
        while self._unfilled:
            self._fill(self._unfilled.pop())

    def _with_memory(self, node: Node, live: Any, view: View | None) -> Any:
        """Return a storage, array or buffer with the saved bytes. The live one is overwritten if it owns its memory."""
        # "within" is [node, offset] if the memory lay inside another node's, as after `torch.from_numpy`.
        if "within" in node:
            owner_index, _ = node["within"]
            if (owner := self.value_of(owner_index)) is not MISSING:
                return self._within(node, live, view, owner)

        saved = self._resume.graph.bytes_of(node)
        if saved is None:
            return live

        if view is not None and view.data is not None:
            if torch.equal(view.data.cpu(), saved.cpu()):
                return live
            if view.data.is_cpu and view.data.numel() <= LARGE_BYTES:
                self._note_overridden(node)
            if _owns_memory(live):
                view.data.copy_(saved)
                return live

        replacement: Any
        if node["kind"] == Kind.STORAGE:
            size, device = node["shape"]
            replacement = torch.UntypedStorage(size, device=device)  # type: ignore[no-untyped-call]
        elif node["kind"] == Kind.ARRAY:
            dtype, shape, strides = node["shape"]
            replacement = sys.modules["numpy"].ndarray(shape, dtype, strides=strides)
        else:
            return MISSING
        data = self._viewer.view(replacement).data
        assert data is not None
        data.copy_(saved)
        return replacement

    def _within(self, node: Node, live: Any, view: View | None, owner: Any) -> Any:
        """Return a value in the memory of `owner`, which has been restored. Only a storage can be made there."""
        offset = node["within"][1]
        memory = self._viewer.view(owner).data
        assert memory is not None
        if view is not None and view.data is not None and view.data.data_ptr() == memory.data_ptr() + offset:
            return live
        if node["kind"] == Kind.STORAGE:
            with suppress(AttributeError, ValueError):  # the owner is no array, or ends too early
                flat = owner.ravel(order="K")
                part = torch.frombuffer(flat, dtype=torch.uint8, count=node["shape"][0], offset=offset)
                return part.untyped_storage()
        return MISSING

    def _tensor(self, node: Node, live: Any, storage: torch.UntypedStorage) -> Any:
        """Return the node's tensor, as a view of its restored `storage`."""
        # `is_attached` says that the tensor was the result of an autograd graph, as a loss is.
        name, dtype, size, stride, offset, is_attached = node["shape"]
        (storage_index,) = node["items"][0]
        is_part_of_model = self._nodes[storage_index]["kind"] == Kind.HELD
        if live is not MISSING and live.untyped_storage() is storage and (is_part_of_model or not is_attached):
            return live

        data = torch.empty(0, dtype=getattr(torch, dtype.removeprefix("torch.")), device=storage.device)
        data.set_(storage, offset, size, stride)
        if is_attached:
            return self._attach(node, data)
        if live is not MISSING and not live.is_inference():
            live.data = data
            return live
        kind = find_class(*name)
        return MISSING if kind is None else torch.Tensor._make_subclass(kind, data)  # noqa: SLF001 - calls no constructor

    def _attach(self, node: Node, data: torch.Tensor) -> torch.Tensor:
        """Give a tensor that has lost its autograd graph another one, which notices if the script needs that."""
        refusal = RefusalError(f"a backward pass goes through {node['path']}, whose graph cannot be saved")
        factor = torch.ones((), dtype=data.dtype, device=data.device, requires_grad=True)
        with torch.enable_grad():
            tripwire = _Tripwire.apply(factor, partial(self._resume.refuse, refusal))  # type: ignore[no-untyped-call]
            return data.mul_(tripwire)

    def _sharded(self, node: Node, local: torch.Tensor) -> Any:
        """Make a sharded tensor. That needs a parameter that is sharded alike, as for a gradient or an average."""
        for like in filter(is_sharded, self._held.values()):
            if [list(like.shape), str(like.placements)] == node["shape"][2:]:
                tensor = torch.empty_like(like.detach(), dtype=local.dtype)
                set_attribute(tensor, "_local_tensor", local)
                return tensor
        return MISSING

    # Filling

    def _fill(self, index: int) -> None:
        """Give a node's value its saved items, content and attributes."""
        node = self._nodes[index]
        value = self._values[index]
        kind = node["kind"]
        if kind in {Kind.UNCHANGED, Kind.TEXT} or kind in _WITH_MEMORY or (kind in _WITH_POSITION and not self._final):
            return

        paired, view = self._paired.get(index, (MISSING, None))
        if view is None or paired is not value:
            view = self._viewer.view(value)

        if kind == Kind.DICT:
            self._fill_dict(node, value, view)
        elif kind == Kind.CACHE:
            self._fill_cache(node, value)
        elif kind == Kind.LIST and (items := self._resolve_items(node, view)) is not None:
            base: Any = deque if isinstance(value, deque) else list
            if not _are_same(view.items, items):
                if paired is value and not any(map(graph.is_node, node.get("items", ()))):
                    self._note_overridden(node)
                base.clear(value)
                base.extend(value, items)
        elif view.content != node.get("content"):
            building.set_content(node, value)
        self._fill_members(node, value, view)

    def _note_overridden(self, node: Node) -> None:
        """Note that the set-up has given a value another content, unless training explains the difference."""
        if node["path"] + graph.CONTENT not in self._resume.changed:
            self.overridden.append((node, node["path"].removesuffix(".(0)")))  # a storage goes by its tensor

    def _fill_dict(self, node: Node, value: dict[Any, Any], view: View) -> None:
        assert view.keys is not None
        live = dict(zip(view.keys, view.items, strict=True))
        pairs = []
        for position, saved_key in enumerate(node["keys"]):
            if (key := self._resolve(saved_key)) is MISSING:
                return
            item = self._resolve_named(node, "items", position, key, live.get(key, MISSING))
            if item is not MISSING:
                pairs.append((key, item))
            elif not graph.is_left(node["items"][position]):
                return

        has_keys = _are_same(view.keys, [key for key, _ in pairs])
        if not (has_keys and _are_same(view.items, [item for _, item in pairs])):
            base: Any = OrderedDict if isinstance(value, OrderedDict) else dict
            base.clear(value)
            for key, item in pairs:
                base.__setitem__(value, key, item)

    def _fill_cache(self, node: Node, cache: Any) -> None:
        """Refill an `lru_cache` by repeating its saved calls.

        Only a `final` pass does that, because the calls' arguments must be restored first. The pass after it then pairs
        the new results with the saved ones.
        """
        calls = [self._resolve(call) for call in node["keys"]]
        if self._final and not any(call is MISSING for call in calls):
            caches.repeat(cache, calls)

    def _fill_members(self, node: Node, value: Any, view: View) -> None:
        saved = node.get("members", {})
        changes = {}
        for name in saved:
            current = view.members.get(name, MISSING)
            member = self._resolve_named(node, "members", name, name, current)
            if member is not MISSING and not _are_same([current], [member]):
                changes[name] = member
        if changes:
            building.assign(value, view.kind, changes)
        # Delete the attributes that the saved object did not have, except those that every nn.Module has.
        if view.kind in {Kind.OBJECT, Kind.DICT}:
            for name in view.members.keys() - saved.keys() - views.MODULE_DEFAULTS:
                with suppress(AttributeError):
                    object.__delattr__(value, name)

    def _resolve_named(self, node: Node, field: str, place: Any, name: Any, current: Any) -> Any:
        """Return the value for an attribute, or for the item of a dict.

        Its reference is `node[field][place]`. `name` is the attribute's name or the key, and `current` the live value.
        """
        reference = node[field][place]
        if graph.is_left(reference):
            return current
        if graph.is_clock(reference):
            has_live_reading = current is not MISSING and self._resume.is_reading(current, name)
            return current if has_live_reading else clocks.reading(*reference[graph.CLOCK])

        value = self._resolve(reference, current)
        if graph.is_node(reference) or current is MISSING or value is MISSING or _are_same([current], [value]):
            return value

        # The atom differs from the live one. Unless training has changed it, the set-up must have.
        path = graph.child_path(node, name, is_member=field == "members")
        if type(name) is not str or path in self._resume.changed:
            return value
        if _is_gone(value, current):
            # The graph itself is changed, so that later passes and the comparison accept the new path too.
            node[field][place] = graph.LEFT
            return current
        self.overridden.append((node, path))
        return value


def _are_same(live: Collection[Any], saved: Collection[Any]) -> bool:
    """Return whether both hold the same objects or equal scalars, in the same order."""
    return len(live) == len(saved) and all(
        first is second or (type(first) in atoms.PLAIN and type(first) is type(second) and atoms.is_same(first, second))
        for first, second in zip(live, saved, strict=True)
    )


def _is_gone(saved: Any, current: Any) -> bool:
    """Whether both are paths, and only the new one exists, as with a temporary folder on another machine."""
    are_paths = type(saved) is type(current) and isinstance(saved, (str, Path)) and "/" in str(saved)
    return are_paths and os.path.exists(current) and not os.path.exists(saved)  # noqa: PTH110 - these never raise


def _owns_memory(value: Any) -> bool:
    """Return whether the value's memory may be overwritten. Borrowed memory may be read-only, or the data set's."""
    if isinstance(value, torch.UntypedStorage):
        return value.resizable() or (value.device.type == "cpu" and value.is_shared() and value.filename is None)
    flags = getattr(value, "flags", None)
    return flags is None or bool(flags.owndata and flags.writeable)
