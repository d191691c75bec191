"""Reads and replaces values in a parsed YAML tree that is not validated yet, so a node may be missing or mistyped."""

from zrun.spec.syntax.nodes import MappingNode, Node, Scalar, SequenceNode
from zrun.spec.syntax.problem import Span


def replace_value(root: MappingNode, old: Node, new: Node, name: str) -> MappingNode:
    """Return a copy of the tree with `new` as the value of `name`. A duplicate of that key stays, to be reported."""
    return MappingNode(
        root.span, [(key, new if node is old and key.text == name else node) for key, node in root.pairs]
    )


def to_node(value: str | list[str], span: Span) -> Node:
    if isinstance(value, str):
        return Scalar(span, value, quoted=True)
    return SequenceNode(span, [to_node(word, span) for word in value])


def find_node(node: Node | None, keys: list[str]) -> Node | None:
    for key in keys:
        node = node.get(key) if isinstance(node, MappingNode) else None
    return node


def text_of(node: Node | None) -> str:
    return node.text if isinstance(node, Scalar) and not node.empty else ""


def items_of(node: Node | None) -> list[Node]:
    return node.items if isinstance(node, SequenceNode) else []
