"""Replaces `$NAME` and `~` in a job's tree, and splits `run` into words.

The *tree* is the parsed YAML, in which each node has a `span`: its place in the file or in an option. The result is a
new tree, and any mistakes are added to `problems`.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace

from zrun.spec.field_types.block import Block
from zrun.spec.field_types.command import RunLine, read_words
from zrun.spec.field_types.kinds import Kind
from zrun.spec.fields import JOB
from zrun.spec.syntax.nodes import MappingNode, Node, Scalar
from zrun.spec.syntax.problem import Problems, Wrong
from zrun.spec.syntax.tree import find_node, items_of, replace_value, text_of, to_node
from zrun.spec.syntax.variables import REFERENCE, Variables, check_length


def expand_variables(
    root: MappingNode,
    caller: Mapping[str, str],
    given: Mapping[str, str],
    notify: Callable[[str], None],
    problems: Problems,
) -> tuple[MappingNode, dict[str, str]]:
    """Return the expanded tree and the job's whole environment. `given` holds the `-e` values, which win.

    `caller` is the environment of the user's shell.
    """
    variables = Variables({**caller, **given}, list_secrets(root))
    # `env` comes first, because the other fields may refer to its variables.
    if isinstance(block := root.get("env"), MappingNode):
        root = replace_value(root, block, _expand_env(block, variables, given, notify, problems), "env")

    expanded = _expand(root, JOB, variables, "", problems)
    assert isinstance(expanded, MappingNode)
    return expanded, variables.values


def _expand_env(
    block: MappingNode,
    variables: Variables,
    given: Mapping[str, str],
    notify: Callable[[str], None],
    problems: Problems,
) -> MappingNode:
    """Return the `env` block with its values expanded from top to bottom, and add them to `variables`.

    Whether a value is expanded depends on its quotes. If the block itself defines ROOT:

        $ROOT/a  or "$ROOT/a"   is expanded
        $HOME/a                 is expanded, with a notice, because it takes something from the user's shell
        "$HOME/a"               stays as it is, with a notice
        '$ROOT/a'               stays as it is, like anything in single quotes
    """
    job_variables = {key.text: value.text for key, value in block.pairs if isinstance(value, Scalar)}
    constants = {name: text for name, text in job_variables.items() if "$" not in text and "~" not in text}
    variables.values |= {**constants, **given}  # these may be used above their definition

    pairs = []
    for key, value in block.pairs:
        name = key.text
        expanded = _expand(value, None, variables, f"env.{name}", problems)
        if isinstance(value, Scalar) and text_of(expanded) != value.text:
            # A reference to the variable itself, as in `PATH: $PATH:/x`, also takes its value from the shell.
            job_names = (job_variables.keys() - {name}) | given.keys()
            uses_shell = _refers_to_caller(value.text, job_names)
            if uses_shell and value.quoted:
                notify(f"env.{name} is quoted, so it is passed as written; remove the quotes to expand it")
                expanded = value
            elif uses_shell:
                notify(f"env.{name} is expanded from your shell and stored; list a secret under `secrets`")

        variables.values[name] = given.get(name, text_of(expanded))
        pairs.append((key, expanded))
    return MappingNode(block.span, pairs)


def list_secrets(root: MappingNode) -> list[str]:
    """Return the names of the job's secret variables, including those that hold the URLs of webhooks."""
    webhooks = (find_node(node, ["url_secret"]) for node in items_of(root.get("notify")))
    return [text_of(node) for node in (*items_of(root.get("secrets")), *webhooks)]


def _refers_to_caller(text: str, job_names: set[str]) -> bool:
    """Return whether `text` takes something from the user's shell: `~`, or a variable that is not in `job_names`."""
    names = (reference["plain"] or reference["braced"] for reference in REFERENCE.finditer(text))
    return text.startswith("~") or any(name not in job_names for name in names)


def _expand(node: Node, kind: Kind | None, variables: Variables, path: str, problems: Problems) -> Node:
    """Expand the variables in a field, or in each field of a block.

    `kind` is the field's type in the job's schema, such as a Block of further fields. It is None for a value of `env`.
    """
    if isinstance(node, MappingNode) and isinstance(kind, Block):
        pairs = []
        for key, value in node.pairs:
            field = kind.by_name.get(key.text)
            field_path = f"{path}.{key.text}".lstrip(".")
            pairs.append((key, _expand(value, field.kind, variables, field_path, problems) if field else value))
        return MappingNode(node.span, pairs)

    if not isinstance(node, Scalar) or node.empty:
        return node  # such as a list, or a field without a value
    try:
        if isinstance(kind, RunLine):
            return to_node(read_words(node, variables), node.span)

        single_quoted = node.span.source.text.startswith("'", node.span.start)
        is_free_text = kind is not None and kind.verbatim  # such as the shell commands of `setup`
        # A stored job must not be expanded again, so write.py puts a text with `$` in single quotes. It cannot do that
        # for an unprintable text, such as one with a line break, which is therefore never expanded.
        if single_quoted or not node.text.isprintable() or is_free_text:
            text = node.text
        else:
            text = variables.expand(node.text)
        if kind is None:
            text = check_length(text)  # an environment variable has a maximum length
        # `quoted` keeps a result such as "" from counting as a missing value.
        return replace(node, text=text, quoted=True)
    except Wrong as wrong:
        problems.add(node.span, f"{path}: {wrong.message}", suggestion=wrong.suggestion)
        return Scalar(node.span, "invalid")  # a placeholder, so that the error is reported only once
