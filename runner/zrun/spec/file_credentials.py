"""Replaces the credentials in a job file's text with references, and back.

Unlike a JobSpec, the text also has comments, overridden fields, quotes and escapes. The references have a label of
their own, so that those which the user has written stay, and `reveal` gives back the same text.
"""

import re
import shlex
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Final

from zrun.core.strings import credentials
from zrun.core.strings.secret_references import replace_secrets_with_references
from zrun.spec.syntax.nodes import MappingNode, Node, Scalar
from zrun.spec.syntax.parser import BadYaml, parse
from zrun.spec.syntax.problem import Source

_LABEL: Final = "JOB_FILE"
_REFERENCE: Final = re.compile(rf"\(secret:({credentials.PREFIX}{_LABEL}_\w+)\)")


def hide(text: str) -> tuple[str, dict[str, str]]:
    """Return the text with references in place of its credentials, and their values by name."""
    values = {credentials.name_for(_LABEL, value): value for value in _find_values(text)}
    return replace_secrets_with_references(text, values), values


def list_names(text: str) -> list[str]:
    """Return the names of the references that `hide` has put into the text."""
    return _REFERENCE.findall(text)


def reveal(text: str, values: Mapping[str, str]) -> str:
    """Undo `hide`. `values` must have each name of `list_names`."""
    return _REFERENCE.sub(lambda match: values[match[1]], text)


def _find_values(text: str) -> Iterator[str]:
    """Yield each credential as it is written. If it has an escape, yield the whole scalar that holds it."""
    in_text: dict[str, str] = {}
    credentials.hide_in_text(text, in_text)  # this also reads the comments
    yield from in_text.values()

    with suppress(BadYaml):
        for name, scalar in _list_scalars(parse(Source("", text))):
            written = text[scalar.span.start : scalar.span.end]
            for value in _find_in_scalar(name, scalar.text):
                yield value if value in written else written


def _list_scalars(node: Node, name: str = "") -> Iterator[tuple[str, Scalar]]:
    """Yield each value with its key, or in a list with the option before it."""
    if isinstance(node, Scalar):
        yield name, node
    elif isinstance(node, MappingNode):
        for key, value in node.pairs:
            yield from _list_scalars(value, key.text)
    else:
        option = ""
        for item in node.items:
            yield from _list_scalars(item, option)
            option = item.text if isinstance(item, Scalar) and item.text.startswith("-") else ""


def _find_in_scalar(name: str, text: str) -> list[str]:
    """Read the text as a variable's value, as one argument, and as a command line."""
    values: dict[str, str] = {}
    credentials.hide_in_text(text, values, name)
    if not name or name.startswith("-"):
        credentials.hide_in_words([name, text], values)
    with suppress(ValueError):  # a quote is not closed
        credentials.hide_in_words(shlex.split(text.replace("\\\n", " ")), values)
    return list(values.values())
