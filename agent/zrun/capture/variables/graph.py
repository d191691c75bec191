"""The stored form of the script's variables: numbered nodes, and the tensors that have their larger contents.

A node is a dict that describes one object (views/), with a `path` for messages. For each value in that object, the
node has a *reference*:

    an atom                         an immutable value, such as a number (atoms.py)
    [index]                         another node
    {"clock": [name, seconds]}      a reading of a clock, as its distance from the moment of the save
    {"left": true}                  the restarted script keeps its own value

For example, after `losses = [0.5, best]` in `main()`, where `best` is node 7, the list has this node:

    {"path": "main.losses", "kind": "list", "shape": ["builtins", "list", None], "items": [0.5, [7]]}

Other nodes have further entries:

    keys      of a dict
    members   the attributes of an object
    content   the memory of a tensor or array: {"hex": text}, {"tensor": name} or, if unchanged, {"digest": text}
    within    if that memory lies inside another node's: that node, and the offset
    parts     if the node has only a digest: the nodes that are parts of it (parts.py)
    held      if the TrainState saves this module or optimizer: its name there

The roots are the *scopes*: the script's frames, modules and classes, whose members are their variables.
"""

import json
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

import torch

from zrun.core.ipc.rank_secrets import given_credentials, hide_in_state, reveal_in_state, secrets_in_state
from zrun.core.strings.text import map_leaves
from zrun.restart.models.byte_view import view_of

Node = dict[str, Any]
LEFT: Final = {"left": True}
CLOCK: Final = "clock"
CONTENT: Final = " (content)"
"""A suffix for paths: "main.losses (content)" names what the list holds, and not the variable."""
_BLOCK: Final = 1 << 14
"""The graph's JSON is padded to a multiple of this many bytes, so that the layout of snapshots rarely changes."""


@dataclass(slots=True)
class Graph:
    nodes: list[Node] = field(default_factory=list)
    scopes: dict[str, int] = field(default_factory=dict)
    """The index of each scope's node, by the scope's name."""
    classes: dict[str, list[str]] = field(default_factory=dict)
    """For each scope that is a class, its module and name."""
    modules: list[str] = field(default_factory=list)
    """The scopes that are modules."""
    tensors: dict[str, torch.Tensor] = field(default_factory=dict)

    def state_dict(self, facts: dict[str, Any]) -> dict[str, Any]:
        """Return the graph as tensors. `facts` are any further JSON values that the caller wants to store with it.

        The nodes become a tensor of text too. As plain values, those of every rank would pass through rank 0.
        """
        fields = {"nodes": self.nodes, "scopes": self.scopes, "classes": self.classes, "modules": self.modules}
        fields["facts"] = facts
        # The job's secrets must not reach a checkpoint. `from_state_dict` puts them back.
        if given_credentials():
            fields["nodes"] = list(map(_hide_named_values, self.nodes))
        stored = map_leaves(fields, str, hide_in_state) if secrets_in_state() or given_credentials() else fields
        text = bytearray(json.dumps(stored, separators=(",", ":")).encode())
        text += b" " * (-len(text) % _BLOCK)
        return {f"text-{len(text)}": torch.frombuffer(text, dtype=torch.uint8), "memory": self.tensors}

    @classmethod
    def from_state_dict(cls, state: dict[str, Any]) -> "tuple[Graph, dict[str, Any]]":
        """Invert `state_dict`."""
        (text,) = (tensor.cpu().contiguous() for name, tensor in state.items() if name.startswith("text-"))
        fields = map_leaves(json.loads(bytes(view_of(text))), str, reveal_in_state)
        facts = fields.pop("facts")
        return cls(**fields, tensors=state["memory"]), facts

    def exempt(self, covers: Callable[[str], bool]) -> None:
        """Have the restarted script keep its own value, not the saved one, at each path for which `covers` is true."""
        for node in self.nodes:
            for name in node.get("members", ()):
                if covers(child_path(node, name, is_member=True)):
                    node["members"][name] = LEFT
            for position, key in enumerate(node.get("keys", ())):
                if type(key) is str and covers(child_path(node, key, is_member=False)):
                    node["items"][position] = LEFT

    def bytes_of(self, node: Node) -> torch.Tensor | None:
        """Return a node's saved memory, or None if it has only a digest."""
        content = node["content"]
        if "hex" in content:
            return torch.tensor(list(bytes.fromhex(content["hex"])), dtype=torch.uint8, device="cpu")
        return self.tensors[content["tensor"]] if "tensor" in content else None


def is_node(reference: Any) -> bool:
    return type(reference) is list


def is_left(reference: Any) -> bool:
    return type(reference) is dict and "left" in reference


def is_clock(reference: Any) -> bool:
    return type(reference) is dict and CLOCK in reference


def child_path(node: Node, key: Any, *, is_member: bool) -> str:
    """Return the path of an attribute, or of the item with this encoded key."""
    return f"{node['path']}.{key}" if is_member else f"{node['path']}[{key}]"


def _hide_named_values(node: Node) -> Node:
    """Return a copy without the credentials that only their attribute's name or their key shows to be such."""

    def hide(name: Any, value: Any) -> Any:
        return hide_in_state(value, name) if isinstance(name, str) and isinstance(value, str) else value

    hidden = dict(node)
    if "members" in node:
        hidden["members"] = {name: hide(name, value) for name, value in node["members"].items()}
    if "keys" in node:
        hidden["items"] = list(map(hide, node["keys"], node["items"]))
    return hidden
