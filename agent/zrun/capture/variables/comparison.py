"""Checks after a restore that the script's variables equal the saved ones, and names each one that differs.

Identity counts too: if `a is b` held at the save, it must hold now. No step is run for this check, so it needs no
deterministic kernels.

The *graph* is the saved form of the script's variables (graph.py). It has a *node*, which is a dict, for each object.
Immutable values such as numbers are *atoms*, which need no node. A node's `shape` is what cannot be changed in place,
such as its class, and its `content` is what can. A View describes a live value in the same terms. A node holds
*references* to its children:

    [index]           another node, which is compared in turn
    an atom           must be equal
    a clock reading   need only exist
    "left"            is not compared, because zrun does not restore this value but leaves it to the script
"""

from collections.abc import Mapping
from typing import Any

import torch

from zrun.capture.script import passes
from zrun.capture.script.frames import Scope
from zrun.capture.script.own_code import OwnCode
from zrun.capture.variables import atoms, bulk, graph, parts
from zrun.capture.variables.atoms import MISSING
from zrun.capture.variables.graph import Graph, Node
from zrun.capture.variables.views.view import DIGESTED, Kind, UnseenError, View
from zrun.capture.variables.views.viewer import Viewer


class GraphComparison:
    """Walks the graph and the live objects side by side.

    `_match` pairs a node with the first live value at its place, and queues it. `_compare` then checks that pair, and
    matches its children. Every further reference to the node must lead to the same live object.

    Args:
        saved: The graph that has been restored.
        own: Tells the script's own code from that of libraries.
        held: The names of the models, the optimizers and their tensors, by id. They are saved outside the graph.
        was_edited: Whether the script's source has changed since the save.

    """

    def __init__(self, saved: Graph, own: OwnCode, held: Mapping[int, str], *, was_edited: bool) -> None:
        self.differences: list[tuple[str, str]] = []
        self._graph = saved
        self._own = own
        self._viewer = Viewer(own, held)
        self._held = held
        self._was_edited = was_edited
        self._values: dict[int, Any] = {}
        """The live value of each node, by the node's index."""
        self._node_indexes: dict[int, int] = {}
        """The index of each live value's node, by the value's id."""
        self._addresses: dict[int, int] = {}
        """The address of each live value with memory, by its id."""
        self._queue: list[int] = []
        """The indexes of the paired nodes, in the order in which they are compared."""

    def compare(self, scopes: list[Scope]) -> list[tuple[str, str]]:
        """Return the path of each value that differs, and the rest of a sentence about it."""
        live = {scope.name: scope for scope in scopes}
        for name, index in self._graph.scopes.items():
            self._match([index], live.get(name, MISSING), name)
        for index in self._queue:  # grows during the iteration
            node = self._graph.nodes[index]
            try:
                problem = self._compare(node, self._values[index])
            except (UnseenError, bulk.NotDataError):
                problem = "is something else now"
            if problem:
                self.differences.append((node["path"], problem))
        # The check of sharing needs the addresses, which may be incomplete once a value has differed.
        if not self.differences:
            self._compare_sharing()
        return self.differences

    def _match(self, reference: Any, value: Any, path: str) -> None:
        """Check a live value against a saved reference. `value` is MISSING if nothing exists at `path`."""
        if graph.is_left(reference):
            return
        if value is MISSING:
            self.differences.append((path, "does not exist after the set-up, and cannot be made"))
        elif not graph.is_node(reference):
            is_equal = graph.is_clock(reference) or reference is value or atoms.is_same(reference, atoms.encode(value))
            if not is_equal:
                self.differences.append((path, "could not be restored"))
        else:
            self._match_node(reference[0], value, path)

    def _match_node(self, index: int, value: Any, path: str) -> None:
        """Pair a node with a live value on the first visit. On later visits, require the same value again."""
        node = self._graph.nodes[index]
        # Two nodes must not lead to one live object. Texts and closed files are exempt: their identity does not matter.
        is_interchangeable = node["kind"] in {Kind.TEXT, Kind.CLOSED}
        is_value_available = is_interchangeable or id(value) not in self._node_indexes
        if is_value_available and index not in self._values:
            self._values[index] = value
            self._node_indexes[id(value)] = index
            self._queue.append(index)
            return

        # The node or the value has been paired before.
        if self._values.get(index, MISSING) is value:
            return
        if is_interchangeable and self._compare(node, value) is None:
            return
        self.differences.append((path, "is not the object that it was"))

    def _compare(self, node: Node, value: Any) -> str | None:
        """Return how a live value differs from its node, or None."""
        # UNCHANGED is a large container or text, of which only a digest was saved.
        if node["kind"] == Kind.UNCHANGED:
            is_equal = atoms.name_of(type(value)) == node["shape"] and bulk.digest(value) == node["content"]
            return None if is_equal else "differs from the saved one, which was too large to copy"

        is_atom = atoms.encode(value) is not MISSING
        view = None if is_atom else self._viewer.view(value)
        if view is None or (view.kind, view.shape) != (node["kind"], node.get("shape")):
            return "is not what it was, and cannot be made"
        if view.kind is Kind.OBJECT and node.get("held") != self._held.get(id(value)):
            return "is not the model or optimizer that it was"
        if view.data is not None:  # the memory of a storage or array
            self._addresses[id(value)] = view.data.data_ptr()
        if not self._has_content(node, value, view):
            return "has another content, order or position"
        return self._match_members(node, view) or self._match_items(node, view)

    def _has_content(self, node: Node, value: Any, view: View) -> bool:
        """Whether the live value has the node's `content`, whose meaning depends on the kind of value."""
        content: Any = node.get("content")
        # The memory of a storage or array was saved either in full, or only as a digest.
        if view.data is not None:
            saved = self._graph.bytes_of(node)
            if saved is None:
                return bool(bulk.digest(view.data) == content["digest"])
            return torch.equal(view.data.cpu(), saved.cpu())

        if view.kind is Kind.TEXT:
            return bool(content == (value.hex() if isinstance(value, bytes) else value))
        if view.kind is Kind.TABLE:
            return bool(content == bulk.digest(bulk.rows_of(value)))
        # For a DataLoader's iterator, the content is the number of the saved pass that it must continue.
        if view.kind is Kind.PASS:
            loop_pass = passes.pass_of(value)
            return loop_pass is not None and loop_pass.saved_pass_index == content and loop_pass.is_in_place
        # The content of a log is its path, which is not compared. That of a function is its line number, which an edit
        # may have changed.
        if view.kind is Kind.LOG or (view.kind is Kind.FUNCTION and self._was_edited):
            return True
        # A set's order matters only if the script may iterate over it.
        if view.kind is Kind.SET and not self._own.may_iterate_over(node["path"].rpartition(".")[2]):
            return sorted(map(repr, view.content)) == sorted(map(repr, content))
        return atoms.is_same(view.content, content)

    def _match_members(self, node: Node, view: View) -> str | None:
        """Match the attributes, or return why that is impossible."""
        members = node.get("members", {})
        # A frame may have more variables than were saved, because those that it never reads again are omitted.
        has_dead_variables = view.kind in {Kind.SCOPE, Kind.GENERATOR}
        if not has_dead_variables and (added := view.members.keys() - members.keys()):
            return f"has {min(added)}, which it did not have"
        for name, reference in members.items():
            self._match(reference, view.members.get(name, MISSING), graph.child_path(node, name, is_member=True))
        return None

    def _match_items(self, node: Node, view: View) -> str | None:
        """Match the items and their keys, or return why that is impossible."""
        keys = node.get("keys")
        items = node.get("items", [])
        if keys is not None and view.keys is not None and len(keys) != len(view.keys):
            # An item that is left to the script need not exist.
            pairs = zip(keys, items, strict=True)
            kept = [(key, item) for key, item in pairs if not graph.is_left(item) or key in view.keys]
            keys = [key for key, _ in kept]
            items = [item for _, item in kept]
        if len(items) != len(view.items):
            return "holds something that cannot be made"

        for position, (reference, item) in enumerate(zip(items, view.items, strict=True)):
            label = position
            if keys is not None and view.keys is not None:
                self._match(keys[position], view.keys[position], f"{node['path']}[key {position}]")
                label = position if graph.is_node(keys[position]) else keys[position]
            self._match(reference, item, graph.child_path(node, label, is_member=False))
        return None

    def _compare_sharing(self) -> None:
        """Check the sharing that no reference shows: parts of large data, and memory inside other memory."""
        for index, value in self._values.items():
            node = self._graph.nodes[index]
            # After `row = dataset[5]`, the node of `row` is a *part* of `dataset`, listed as [node index, route to it].
            # The digest of `dataset` would also match if `row` were now a mere copy, so compare the sets of parts.
            if node["kind"] in DIGESTED:
                saved_parts = {part for part, _route in node.get("parts", ()) if part in self._values}
                live_parts = {part for part, _route in parts.find(value, self._node_indexes)}
                paths = [self._graph.nodes[part]["path"] for part in sorted(saved_parts ^ live_parts)]
                self.differences += [(path, f"does not share what it did with {node['path']}") for path in paths]
            elif "within" in node:
                # At the save, this memory began `offset` bytes into that of the node `owner`.
                owner, offset = node["within"]
                if owner not in self._values:
                    continue  # the walk has not reached the owner, so it has no live address to compare
                if self._addresses[id(value)] != self._addresses[id(self._values[owner])] + offset:
                    other = self._graph.nodes[owner]["path"]
                    self.differences.append((node["path"], f"no longer shares its memory with {other}"))
