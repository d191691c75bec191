"""Walks all that the script's variables reach, and turns it into a Graph. Each save makes one such *survey*.

The *graph* is the saved form of the script's variables (graph.py). It has a *node*, which is a dict, for each object.
Immutable values such as numbers are *atoms*, which need no node. A node refers to another as `[index]`, and takes its
fields from the object's View (views.py). A value whose state cannot be seen is *refused* with a RefusalError, and zrun
then stops saving the loop.

    scope    the variables of one frame, module or class
    path     the way from a scope to a value, such as `main.trainer.history[loss]`
    late     said of the variables that the training loops assign, which a restart's set-up may not make
    held     the models, the optimizers and their tensors, whose memory the TrainState saves
    header   the expression after `in` of a training loop; the caller checks that the values it names do not change
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from enum import Enum
from typing import Any, Final, NamedTuple
from zlib import crc32

import torch
from torch.utils.data import DataLoader

from zrun.capture.refusal import refuse_value
from zrun.capture.script import frames
from zrun.capture.script.frames import Scope
from zrun.capture.script.own_code import OwnCode
from zrun.capture.variables import atoms, bulk, graph, parts, readings
from zrun.capture.variables.atoms import MISSING, PLAIN
from zrun.capture.variables.graph import Graph, Node
from zrun.capture.variables.views import DIGESTED, Kind, UnseenError, View, Viewer, is_saved_elsewhere
from zrun.restart.models.byte_view import view_of
from zrun.state.attributes.clocks import offset_s
from zrun.state.audit.exemptions import Exemptions, declared_transient
from zrun.state.data.walker import CONTAINERS, Found, Walker
from zrun.watch.objects import digests

MODEL: Final = "(a model)"
"""The fingerprint of a watched value that is a model."""
_INLINE_BYTES: Final = 256
_WATCHED_ITEMS: Final = 16
_MAX_TENSORS: Final = 16_384
_MAX_WEIGHT: Final = 4_000_000
"""The largest container that training may change, measured roughly in scalars (`bulk.weight_of`)."""
_ADDRESS: Final = 1 << 40
"""A larger key is probably the result of id() or data_ptr()."""
_MAY_BE_READINGS: Final = frozenset({int, float, datetime})


@dataclass(slots=True)
class History:
    """What the surveys of one attempt have learned. The first of them is the *baseline*, and saves nothing."""

    own: OwnCode
    clocks: readings.VariableClocks
    has_baseline: bool = False
    large: bulk.Digests = field(default_factory=bulk.Digests)
    first: dict[str, Any] = field(default_factory=dict)
    """The atoms at the baseline by path, and digests of what small lists and tensors held."""
    changed: set[str] = field(default_factory=set)
    """The paths of the values that training has changed, in any attempt."""
    scopes: set[str] = field(default_factory=set)
    """The names of the scopes at the baseline."""
    fixed: dict[str | int, tuple[int, Any]] = field(default_factory=dict)
    """The values at the baseline that a resume could not make: the id and shape of each, by its path and by its id."""

    @classmethod
    def of(cls, own: OwnCode) -> "History":
        return cls(own, readings.VariableClocks(own))

    def note(self, path: str, atom: Any) -> None:
        if not self.has_baseline:
            self.first[path] = atom
        elif not atoms.is_same(self.first.get(path, MISSING), atom):
            self.changed.add(path)


class _Block(NamedTuple):
    """The addresses of a node's memory on the host."""

    start: int
    end: int
    node: int


class Watched(NamedTuple):
    """A place whose name a loop's header mentions."""

    path: str
    name: str
    is_variable: bool
    is_late: bool


class GraphSurvey(Walker):
    """One walk over the script's variables. Call `run` once.

    A value gets its index when its holder is described, and its node when the walk reaches it. The variables that the
    loops assign come last, so that a value's path is one that the set-up has too, if there is such a path.

    `items`, `members` and `of_object` override the Walker's. For `losses = [0.5, best]`:

    1. As the scope is described, `_reference` reserves an empty node for the list.
    2. The Walker yields an entry with the list and its path, and `_add` fills the node in.
    3. `_link` gives it the items `[0.5, [7]]`, which reserves node 7 for `best`, and leaves `best` in `_inside`.
    4. The Walker asks `items` and `members` what the list holds, gets `best`, and later yields that as in 2.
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
        self._held = held
        self._viewer = Viewer(history.own, held)
        self._exemptions = Exemptions()
        self._signal_flags = readings.names_in_signal_handlers(history.own)

        self._indexes: dict[int, int] = {}
        """The index of each value's node, by the value's id."""
        self._classes: dict[type, None] = {}
        """The script's classes that the walk has met, as an ordered set. Their attributes are saved too."""
        self._inside: dict[int, tuple[list[tuple[Any, Any]], dict[str, Any]]] = {}
        """The items and attributes to follow, from the description of a value until the walk enters it."""
        self._memory: list[_Block] = []
        self._is_late = False
        """Whether the walk is past all that the set-up's variables reach."""

    def run(self, scopes: list[Scope]) -> Graph:
        """Describe the scopes. Raises RefusalError."""
        history = self._history
        early: list[tuple[str, Any]] = []
        late: list[tuple[str, Any]] = []
        for scope in scopes:
            is_new = history.has_baseline and scope.name not in history.scopes
            for name, value in self._add_scope(scope).items():
                roots = late if is_new or name in scope.late else early
                roots.append((f"{scope.name}.{name}", value))

        self._follow(early)
        self._is_late = True
        self._follow(late)
        self._follow_classes()
        self.graph.modules = [name for name in history.own.modules() if name in self.graph.scopes]

        if history.has_baseline:
            self._link_parts()
            self._link_memory()
        else:
            history.has_baseline = True
            history.scopes = set(self.graph.scopes)
        return self.graph

    def _link_parts(self) -> None:
        """Record which nodes are also inside data of which only a digest is saved."""
        for node, value in zip(self.graph.nodes, self.values, strict=True):
            if node["kind"] in DIGESTED and (shared_parts := parts.find(value, self._indexes)):
                node["parts"] = shared_parts

    def _link_memory(self) -> None:
        """Record which nodes have their memory inside that of another.

        An array and a tensor may use the same memory without referring to each other. The array then owns it.
        """
        nodes = self.graph.nodes
        # This order puts an owner before the blocks inside it: by start, the larger first, and an array first.
        blocks = sorted(
            self._memory, key=lambda block: (block.start, -block.end, nodes[block.node]["kind"] == Kind.STORAGE)
        )
        owner = _Block(0, 0, 0)
        for block in blocks:
            if block.start < owner.end:
                nodes[block.node]["within"] = [owner.node, block.start - owner.start]
            else:
                owner = block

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

    def items(self, entry: Found) -> list[tuple[Any, Any]] | None:
        """Return the (label, item) pairs that `_link` has left for the walk, or None if there are none."""
        inside = self._inside.get(id(entry.value))
        return inside[0] if inside is not None and inside[0] else None

    def members(self, entry: Found) -> Mapping[str, Any] | None:
        inside = self._inside.pop(id(entry.value), None)
        return None if inside is None else inside[1]

    def of_object(self, value: Any, *_: Any) -> str | None:
        """Return the fingerprint of a watched object.

        A header depends on other objects than models through their attributes, which are watched by name.
        """
        return MODEL if id(value) in self._held and isinstance(value, torch.nn.Module) else None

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
        return self._inside.pop(id(scope))[1]

    def _add(self, entry: Found, index: int) -> None:
        """Fill in the reserved node of a value that the walk has reached."""
        value = entry.value
        node = self.graph.nodes[index]
        node["path"] = entry.path
        if (digest := self._digest_if_unchanged(entry)) is not None:
            node |= {"kind": Kind.UNCHANGED, "shape": atoms.name_of(type(value)), "content": digest}
            return

        try:
            view = self._viewer.view(value)
        except UnseenError as error:
            raise refuse_value(entry.path, f"is {error}") from None
        node["kind"] = view.kind
        if view.shape is not None:
            node["shape"] = view.shape
        if (content := self._content(entry, view)) is not None:
            node["content"] = content

        if view.kind is Kind.OBJECT:
            self._note_object(node, index, value)
        elif view.kind is Kind.PASS:
            self.passes.append((node, value))
        self._check_can_be_made(entry, view)
        self._link(entry, node, view)
        if view.kind is Kind.LIST:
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
        items: list[tuple[Any, Any]] = []
        members: dict[str, Any] = {}
        if view.keys is not None:
            node["keys"] = [self._reference(key) for key in view.keys]
            node["items"] = []
            for position, (key, item) in enumerate(zip(view.keys, view.items, strict=True)):
                if type(key) is int and key >= _ADDRESS:
                    raise refuse_value(entry.path, "has keys that look like addresses, which differ in a restart")
                reference = self._named_reference(node, key, item, None) if type(key) is str else self._reference(item)
                node["items"].append(reference)
                if graph.is_node(reference):
                    label = key if view.kind is Kind.DICT else position
                    items.append((label, item))
                if graph.is_node(node["keys"][position]):
                    items.append((f"key {position}", key))
        elif view.items and PLAIN.issuperset(map(type, view.items)):
            node["items"] = list(view.items)
        elif view.items:
            node["items"] = [self._reference(item) for item in view.items]
            numbered = zip(enumerate(view.items), node["items"], strict=True)
            items = [pair for pair, reference in numbered if graph.is_node(reference)]

        if view.members:
            node["members"] = {
                name: self._named_reference(node, name, member, entry.value) for name, member in view.members.items()
            }
            members = {name: member for name, member in view.members.items() if graph.is_node(node["members"][name])}

        # The Walker takes items only from containers. Other items become members, so a tensor's storage is "(0)".
        if view.kind not in {Kind.LIST, Kind.TUPLE, Kind.DICT}:
            members |= {f"({key})": item for key, item in items}
            items = []
        self._inside[id(entry.value)] = items, members
        if view.kind in {Kind.TENSOR, Kind.HELD, Kind.SHARDED, Kind.ARRAY_VIEW, Kind.FIXED, Kind.RANDOM}:
            self._enter_leaf(entry)

    def _enter_leaf(self, entry: Found) -> None:
        """Follow what a tensor or an array holds, because the walk does not enter those by itself."""
        _, members = self._inside.pop(id(entry.value))
        self._follow([(f"{entry.path}.{name}", member) for name, member in members.items()])

    def _named_reference(self, node: Node, name: str, value: Any, owner: Any) -> Any:
        """Return the reference for the attribute `name` of `owner`. With no `owner`, `name` is a key of a dict.

        Transient values and the flags of signal handlers get LEFT, so that a restarted script keeps its own.
        """
        path = graph.child_path(node, name, is_member=owner is not None)
        kind = type(value)
        is_variable = type(owner) is Scope
        is_declared = owner is not None and hasattr(type(owner), "zrun_transient") and name in declared_transient(owner)
        is_flag = kind is bool and name in self._signal_flags
        if is_declared or is_flag or self._exemptions.covers(path, type(owner)):
            return graph.LEFT

        if kind in _MAY_BE_READINGS and (clock := self._history.clocks.clock_of(value, object, name)) is not None:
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

    def _check_can_be_made(self, entry: Found, view: View) -> None:
        """Refuse a value that a resume cannot make, such as a closure or a generator, unless the script will make it.

        The set-up is taken to make what existed at the baseline. So such a value must be neither new nor changed in
        shape. Late values may be new, because the loops may make them again.
        """
        # The qualified name of such a function contains "<locals>" or "<lambda>".
        is_inner_function = view.kind is Kind.FUNCTION and "<" in view.shape[1]
        if not (is_inner_function or view.kind in {Kind.FIXED, Kind.CACHE, Kind.GENERATOR, Kind.INPUT}):
            return

        history = self._history
        is_set = isinstance(entry.value, (set, frozenset)) and not all(map(is_saved_elsewhere, entry.value))
        if is_set and history.first.setdefault(f"{entry.path} (members)", view.shape) != view.shape:
            raise refuse_value(entry.path, "is a set of objects that training changes")

        id_and_shape = id(entry.value), view.shape
        if not history.has_baseline:
            history.fixed |= {entry.path: id_and_shape, id(entry.value): id_and_shape}
            return
        if self._is_late:
            return

        subject = f"is a {type(entry.value).__name__} that training has"
        at_baseline = history.fixed.get(entry.path)
        if at_baseline is None and id(entry.value) not in history.fixed:
            raise refuse_value(entry.path, f"{subject} created, and that a resume could not create again")
        # It is the same object as at the baseline, but with another shape.
        if at_baseline is not None and at_baseline[0] == id_and_shape[0] and at_baseline != id_and_shape:
            raise refuse_value(entry.path, f"{subject} changed, and that a resume could not change again")

    # Contents

    def _digest_if_unchanged(self, entry: Found) -> str | None:
        """Return the digest of a large text or container that need not be saved, and None for any other value."""
        value = entry.value
        is_text = type(value) in {str, bytes}
        if not is_text and not (issubclass(type(value), CONTAINERS) and bulk.is_large(value)):
            return None
        try:
            digest = self._digest(entry.path, value)
        except bulk.NotDataError:
            digest = None
        if digest is None and bulk.weight_of(value) > _MAX_WEIGHT:
            raise refuse_value(entry.path, "is too large to save, and training may change it")
        return digest

    def _digest(self, path: str, value: Any) -> str | None:
        """Return the digest of a large value, or None if it must be saved.

        at the baseline                     "", because nothing is saved yet
        only late variables reach it        None, because the set-up need not make it
        training has changed it             None
        otherwise                           its digest, which the value from a restart's set-up must match
        """
        large = self._history.large
        if self._history.has_baseline:
            return None if self._is_late else large.if_unchanged(path, value)
        if not self._is_late:
            large.begin(path, value)
        return ""

    def _content(self, entry: Found, view: View) -> Any:
        """Return a node's `content`. graph.py lists the forms that memory takes."""
        if view.kind is Kind.TEXT:
            return entry.value.hex() if isinstance(entry.value, bytes) else str(entry.value)
        if view.kind is Kind.TABLE:
            return self._digest_table(entry)
        if view.data is None:
            return view.content

        data = view.data
        if data.is_cpu and data.numel():
            start = data.data_ptr()
            self._memory.append(_Block(start, start + data.numel(), self._indexes[id(entry.value)]))

        is_gradient = ".grad." in entry.path
        is_large = data.numel() > bulk.LARGE_BYTES and not is_gradient
        if is_large and (digest := self._digest(entry.path, data)) is not None:
            return {"digest": digest}
        if data.is_cpu and not (is_large or is_gradient):
            self._history.note(entry.path + graph.CONTENT, digests.checksum(data))
        if data.is_cpu and data.numel() <= _INLINE_BYTES:
            return {"hex": view_of(data).hex()}
        return {"tensor": self._keep(entry.path, data)}

    def _digest_table(self, entry: Found) -> str:
        try:
            digest = bulk.digest(bulk.rows_of(entry.value))
        except bulk.NotDataError:
            raise refuse_value(entry.path, "holds objects that keep their state in native code") from None
        if not self._is_late and self._history.first.setdefault(f"{entry.path} (rows)", digest) != digest:
            raise refuse_value(entry.path, f"is a {type(entry.value).__name__} that training changes")
        return digest

    def _keep(self, path: str, data: torch.Tensor) -> str:
        """Add memory to the graph's tensors, and return its name there.

        The name follows from the path and the size, so that equal tensors of several ranks are stored once.
        """
        tensors = self.graph.tensors
        if len(tensors) >= _MAX_TENSORS:
            raise refuse_value(path, "is one of too many tensors to save")
        name = f"{crc32(path.encode(errors='replace')):08x}-{data.numel()}"
        while name in tensors:
            name += "+"
        tensors[name] = data
        return name
