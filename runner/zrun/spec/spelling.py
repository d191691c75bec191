"""Rewrites a job's tree with canonical field names and without shorthands, before overrides and parsing.

Each form on the left becomes the one on the right:

    Nproc-Per-Node: 8       nproc_per_node: 8
    checkpoint.every: 10m   checkpoint: {every: 10m}
    watchdog: off           watchdog: {enabled: off}
    secrets: A, B           secrets: [A, B]
    env: [A=1]              env: {A: "1"}

The field's type, or `Kind`, decides: a `Block` has fixed keys, a `MapOf` has the user's keys, and a `ListOf` is a list.
"""

from dataclasses import replace
from typing import Final

from zrun.spec.field_types.block import Block
from zrun.spec.field_types.kinds import Kind, ListOf, MapOf, find_word
from zrun.spec.syntax.nodes import MappingNode, Node, Scalar, SequenceNode

_MAIN_FIELDS: Final = ("enabled", "last", "policy")
"""A single value in place of a block sets this field: `watchdog: off`, `keep: 5`, `restart: never`."""


def normalize(node: MappingNode, block: Block) -> MappingNode:
    """Return a normalized copy. Whatever is invalid is kept, for the parser to report."""
    pairs: list[tuple[Scalar, Node]] = []
    dotted: list[tuple[Scalar, MappingNode]] = []
    for key, value in node.pairs:
        first, dot, rest = key.text.partition(".")
        # `find_word` ignores case and separators.
        field = block.by_name.get(find_word(first, block.by_name) or "")
        if field is None or (dot and not isinstance(field.kind, Block | MapOf)):
            pairs.append((key, value))  # invalid: an unknown field, or a dot after a plain one, as in `nodes.x`
        elif dot:
            # For `checkpoint.every: 10m`, this is {every: 10m}.
            inner = _normalize_value(MappingNode(key.span, [(replace(key, text=rest), value)]), field.kind)
            assert isinstance(inner, MappingNode)
            dotted.append((replace(key, text=field.name), inner))
        elif isinstance(value, Scalar) and value.empty and value.text and block.default(field) is None:
            continue  # an explicit `null`, which is `empty` but has a text, leaves an optional field unset
        else:
            pairs.append((replace(key, text=field.name), _normalize_value(value, field.kind)))

    # Dotted keys come last, so that they can join a block of the same name wherever it stands in the file.
    for key, inner in dotted:
        pairs = _merge(pairs, key, inner)
    return MappingNode(node.span, pairs)


def _merge(pairs: list[tuple[Scalar, Node]], key: Scalar, value: Node) -> list[tuple[Scalar, Node]]:
    """Add a pair, merging blocks of the same name. Other duplicates remain duplicates."""
    if isinstance(value, MappingNode):
        for index, (name, existing) in enumerate(pairs):
            if name.text == key.text and isinstance(existing, MappingNode):
                merged = existing.pairs
                for pair in value.pairs:
                    merged = _merge(merged, *pair)
                return [*pairs[:index], (name, MappingNode(existing.span, merged)), *pairs[index + 1 :]]
    return [*pairs, (key, value)]


def _normalize_value(node: Node, kind: Kind) -> Node:
    match kind, node:
        case _, Scalar(empty=True):
            return node
        case Block() as block, MappingNode() as mapping:
            return normalize(mapping, block)
        case Block() as block, Scalar():
            main_field = next((name for name in _MAIN_FIELDS if name in block.by_name), None)
            return MappingNode(node.span, [(Scalar(node.span, main_field), node)]) if main_field else node
        case ListOf(item=item), _:
            return SequenceNode(node.span, [_normalize_value(entry, item) for entry in _items(node)])
        case MapOf(), SequenceNode(items=items):
            return _assignments(node, items)
    return node


def _items(node: Node) -> list[Node]:
    """A list may be written as its only item, or as words separated by commas."""
    if isinstance(node, SequenceNode):
        return node.items
    if isinstance(node, Scalar) and not node.quoted:
        words = [word.strip() for word in node.text.split(",")]
        # Text with inner spaces or brackets stays one item, such as the host range `node[1,3]`.
        if not any(" " in word or "[" in word for word in words):
            return [replace(node, text=word) for word in words if word]
    return [node]


def _assignments(node: Node, items: list[Node]) -> Node:
    """Convert a list of NAME=VALUE to a mapping."""
    pairs: list[tuple[Scalar, Node]] = []
    for item in items:
        if not isinstance(item, Scalar) or "=" not in item.text:
            return node
        name, _, value = item.text.partition("=")
        pairs.append((Scalar(item.span, name), Scalar(item.span, value, quoted=True)))
    return MappingNode(node.span, pairs)
