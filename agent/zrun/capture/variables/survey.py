"""Walks all that the script's variables reach, and turns it into a Graph. Each save makes one such *survey*.

The Graph is the saved form of the variables. It has a *node*, which is a dict, for each object. Immutable values such
as numbers, the *atoms*, are stored in place. In outline, `losses = [0.5, best]` in `main()` becomes:

    node 6   {"path": "main.losses", "kind": Kind.LIST, "items": [0.5, [7]]}     `[7]` refers to node 7
    node 7   the object `best`
"""

from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple

from torch.utils.data import DataLoader

from zrun.capture.refusal import refuse_value
from zrun.capture.script import frames
from zrun.capture.script.frames import Scope
from zrun.capture.variables import atoms, bulk, graph, parts
from zrun.capture.variables.contents import Contents
from zrun.capture.variables.graph import Graph, Node
from zrun.capture.variables.history import History
from zrun.capture.variables.references import NodeLinker
from zrun.capture.variables.views.view import DIGESTED, Kind, UnseenError, View
from zrun.capture.variables.views.viewer import Viewer
from zrun.capture.variables.watched import WatchedValues
from zrun.state.data.walker import Found, Walker
from zrun.watch.objects.proxies import is_dead_proxy

_NOT_ENTERED: Final = frozenset({Kind.TENSOR, Kind.HELD, Kind.SHARDED, Kind.ARRAY_VIEW, Kind.FIXED, Kind.RANDOM})
"""The kinds of value that the Walker may take for leaves, without asking what they hold."""


class _Children(NamedTuple):
    """The objects in a value that need nodes of their own."""

    items: list[tuple[Any, Any]]
    """Each item, after its label for the path."""
    members: dict[str, Any]


class GraphSurvey(Walker):
    """One walk over the script's variables. Call `run` once.

    The base class, Walker, yields an *entry* with each value and its path. For `losses = [0.5, best]`:

    1. The Walker yields the list, and `_add` fills in its node.
    2. `_link` gives that node the items `[0.5, [7]]`, which reserves an empty node 7 for `best`.
    3. The Walker asks `items` and `members` what the list holds, and so later yields `best`.

    `held` has the ids of the models, the optimizers and their tensors, whose memory the TrainState saves. `names` are
    those that the training loops' headers use, such as `epochs` in `range(args.epochs)`.
    """

    max_depth = 256

    def __init__(self, history: History, held: Mapping[int, str], names: Collection[str]) -> None:
        super().__init__()
        self.graph = Graph()
        self.loader_iterators: list[tuple[Node, Any]] = []
        """The node of each DataLoader's iterator, with that iterator. The caller gives these nodes their content."""
        self.loaders: dict[int, Any] = {}
        """The DataLoaders, by the index of their node."""

        self._history = history
        """What earlier surveys have seen. The first of them is the *baseline*, and saves nothing."""
        self._contents = Contents(history, self.graph)
        """Records the data of tensors, arrays and large containers."""
        self._held = held
        self._viewer = Viewer(history.own, held)
        """Gives each value's View: its kind, its items and its members, such as attributes."""
        self._children: dict[int, _Children] = {}
        """What `items` and `members` will tell the Walker about each value, by the value's id."""

        watched = WatchedValues(names, held)
        self.header_fingerprints = watched.fingerprints
        """The fingerprint of each value that a loop's header may use."""
        self._linker = NodeLinker(self.graph.nodes, history, watched)
        """Reserves a node for each object at the first reference to it."""
        self.values = self._linker.values
        """The live value of each node."""

    def run(self, scopes: list[Scope]) -> Graph:
        """Describe the scopes, each of which has the variables of one frame, module or class.

        Raises RefusalError for a value that cannot be saved. zrun then stops saving the loop.
        """
        history = self._history
        # A variable is *late* if its scope has appeared since the baseline, or if the training loops assign it. A
        # restart's set-up may not make those, so they are walked last. After `meter = meters[0]` in the loop, that
        # object thus gets the path `main.meters[0]`, which the set-up has too.
        early: list[tuple[str, Any]] = []
        late: list[tuple[str, Any]] = []
        for scope in scopes:
            is_new = history.has_baseline and scope.name not in history.baseline_scope_names
            for name, value in self._add_scope(scope).items():
                roots = late if is_new or name in scope.loop_assigned_names else early
                roots.append((f"{scope.name}.{name}", value))

        self._follow(early)
        self._contents.is_in_loop_variables = True
        self._follow(late)
        self._follow_classes()
        self.graph.modules = [name for name in history.own.modules() if name in self.graph.scopes]

        if history.has_baseline:
            self._record_shared_parts()
            self._contents.link_memory()
        else:
            history.has_baseline = True
            history.baseline_scope_names = set(self.graph.scopes)
        return self.graph

    def _record_shared_parts(self) -> None:
        """Record which nodes are also inside data of which only a digest is saved.

        For example, a variable may refer to one record of a large dataset that never changes.
        """
        for node, value in zip(self.graph.nodes, self.values, strict=True):
            if node["kind"] in DIGESTED and (shared_parts := parts.find(value, self._linker.indexes)):
                node["parts"] = shared_parts

    # Walking

    def _follow(self, roots: list[tuple[str, Any]]) -> None:
        """Fill in the nodes of all that these (path, value) pairs reach."""
        for entry in self.walk(roots):
            index = self._linker.indexes[id(entry.value)]
            # An empty node has been reserved, but not described yet.
            if not self.graph.nodes[index]:
                self._add(entry, index)
        if not self.is_complete:
            # Name the last path at which the Walker has reached its limits.
            raise refuse_value(next(reversed(self.partly_examined_values)), "is one of too many objects to save")

    def _follow_classes(self) -> None:
        """Add a scope for each of the script's classes that the walk has met, since class attributes can change too."""
        followed_count = 0
        while followed_count < len(self._linker.classes):  # their attributes may lead to further ones
            kind = list(self._linker.classes)[followed_count]
            followed_count += 1
            scope = frames.scope_of_class(kind)
            if scope.variables and scope.name not in self.graph.scopes:
                self.graph.classes[scope.name] = atoms.name_of(kind)
                self._follow([(f"{scope.name}.{name}", member) for name, member in self._add_scope(scope).items()])

    # Nodes

    def _add_scope(self, scope: Scope) -> dict[str, Any]:
        """Describe a scope, and return those of its variables that the walk must follow."""
        (index,) = self._linker.reference(scope)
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
        elif view.kind is Kind.PASS:  # a DataLoader's iterator
            self.loader_iterators.append((node, value))

        # Refuse a value that a resume could not create again, such as a closure that the training has made.
        self._history.check_can_be_made(entry.path, value, view, is_late=self._contents.is_in_loop_variables)
        self._link(entry, node, view)
        if view.kind is Kind.LIST:
            # Let the history see whether training changes the list's atoms. Its other items have their own nodes.
            atomic = [None if graph.is_node(item) else item for item in node.get("items", ())]
            self._history.note(entry.path + graph.CONTENT, bulk.digest(atomic))

    def _note_object(self, node: Node, index: int, value: Any) -> None:
        self._linker.note_class(type(value))
        if id(value) in self._held:
            node["held"] = self._held[id(value)]
        if issubclass(type(value), DataLoader):
            self.loaders[index] = value

    def _link(self, entry: Found, node: Node, view: View) -> None:
        """Give a node its references, and have the walk follow those that are nodes."""
        link_items = self._linker.link_items if view.keys is None else self._linker.link_keyed_items
        items = link_items(node, view)
        members = self._linker.link_members(node, view, entry.value)
        _refuse_dead_proxies(entry.path, _Children(items, members))

        # The Walker takes items only from containers. Other items become members, so a tensor's storage is "(0)".
        if view.kind not in {Kind.LIST, Kind.TUPLE, Kind.DICT}:
            members |= {f"({key})": item for key, item in items}
            items = []

        # The Walker also skips the strings in a container, although a long one is a node.
        members |= {f"(text {position})": item for position, (_, item) in enumerate(items) if type(item) is str}

        if view.kind in _NOT_ENTERED:
            # The Walker would miss a tensor's `grad`, for example. So start another walk from the members.
            self._follow([(f"{entry.path}.{name}", member) for name, member in members.items()])
        else:
            self._children[id(entry.value)] = _Children(items, members)

    # Overrides of the Walker

    def items(self, entry: Found) -> list[tuple[Any, Any]] | None:
        children = self._children.get(id(entry.value))
        return children.items if children is not None and children.items else None

    def members(self, entry: Found) -> Mapping[str, Any] | None:
        children = self._children.pop(id(entry.value), None)  # the Walker has asked for the items already
        return None if children is None else children.members


def _refuse_dead_proxies(path: str, children: _Children) -> None:
    """The Walker would pass over a weak proxy whose object is gone, and its reserved node would stay empty."""
    dead = [f"{path}[{key}]" for key, item in children.items if is_dead_proxy(item)]
    dead += [f"{path}.{name}" for name, member in children.members.items() if is_dead_proxy(member)]
    if dead:
        raise refuse_value(dead[0], "is a weak proxy whose object is gone")
