"""Applies `--set a.b=c` and `-e K[=V]` to a job file. Errors are attributed to the option.

`--set` edits the parsed YAML tree before the fields are read, so its values are checked like those in the file. `table`
describes the job's fields: a `Block` has fixed keys, and a `MapOf`, such as `env`, has the user's keys.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from zrun.spec.field_types.block import Block
from zrun.spec.field_types.kinds import MapOf, describe_node, find_word
from zrun.spec.field_types.values import check_env_name
from zrun.spec.spelling import normalize
from zrun.spec.syntax.nodes import MappingNode, Node, Scalar
from zrun.spec.syntax.parser import BadYaml, parse
from zrun.spec.syntax.problem import Problems, Source, Span, Wrong, quoted

_MAX_DEPTH: Final = 16
"""The most keys in one path, which bounds the recursion of `with_value`."""


def apply_overrides(root: MappingNode, overrides: Sequence[str], table: Block, problems: Problems) -> MappingNode:
    """Return a copy of the tree with the overrides applied. Later ones win."""
    for text in overrides:
        path, equals, value = text.partition("=")
        source = Source(f"--set {text}", value, is_file=False)
        span = Span(source, 0, len(value))
        keys = _keys(path.strip(), table)
        if not equals or not keys or not all(keys) or len(keys) > _MAX_DEPTH:
            problems.add(span, "invalid override", expected="a.b=c, for example --set restart.max_restarts=3")
            continue

        try:
            root = normalize(with_value(root, keys, parse(source), span), table)
        except BadYaml as bad:
            problems.add(bad.problem.span, bad.problem.message, suggestion=bad.problem.suggestion)
        except Wrong as wrong:
            problems.add(span, wrong.message, suggestion=wrong.suggestion)
    return root


def _keys(path: str, table: Block) -> list[str]:
    """Split a path at dots, except inside the name of a label or variable: `env.a.b` gives ["env", "a.b"]."""
    keys: list[str] = []
    kind: object = table
    rest = path
    while rest and isinstance(kind, Block):
        name, _, rest = rest.partition(".")
        name = find_word(name, kind.by_name) or name  # accepts other spellings, such as `max-restarts`
        keys.append(name)
        field = kind.by_name.get(name)
        kind = field.kind if field else None

    if not rest:
        return keys
    return [*keys, rest] if isinstance(kind, MapOf) else [*keys, *rest.split(".")]


def with_value(node: Node, keys: Sequence[str], value: Node, span: Span) -> MappingNode:
    """Return a copy with `value` at `keys`. A YAML alias may share a node, so none is changed in place."""
    if isinstance(node, Scalar) and node.empty:  # a key with nothing below it, such as a bare `restart:`
        node = MappingNode(span)
    if not isinstance(node, MappingNode):
        raise Wrong(f"cannot set {quoted(keys[0])} inside {describe_node(node)}", "set the whole value instead")

    name = Scalar(span, keys[0])
    if len(keys) > 1:
        value = with_value(node.get(keys[0]) or MappingNode(span), keys[1:], value, span)
    kept = [(key, child) for key, child in node.pairs if key.text != keys[0]]
    return MappingNode(node.span, [*kept, (name, value)])


def variables(options: Sequence[str], caller: Mapping[str, str], problems: Problems) -> dict[str, str]:
    """Resolve `-e K` (the caller's value) and `-e K=V`, preserving values byte for byte."""
    values: dict[str, str] = {}
    for text in options:
        name, equals, value = text.partition("=")
        span = Span(Source(f"-e {name}", text, is_file=False), 0, len(text))
        try:
            check_env_name(name)
            values[name] = value if equals else _copy_variable(name, caller)
        except Wrong as wrong:
            problems.add(span, wrong.message, suggestion=wrong.suggestion)
    return values


def _copy_variable(name: str, caller: Mapping[str, str]) -> str:
    if name not in caller:
        raise Wrong(f"{name} is not set in your environment", f"-e {name}=VALUE")
    return caller[name]
