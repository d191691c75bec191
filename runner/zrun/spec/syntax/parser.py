"""Parses YAML 1.2 into a tree that preserves each value's location and original text.

Uses ruamel's event stream instead of its composer, so that tags, aliases and depth are checked while parsing, and
scalars such as `no`, `010` and `3e-4` are not converted.
"""

import io
import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final, NoReturn

from ruamel.yaml import YAML
from ruamel.yaml.error import MarkedYAMLError
from ruamel.yaml.events import (
    AliasEvent,
    DocumentStartEvent,
    Event,
    MappingEndEvent,
    MappingStartEvent,
    ScalarEvent,
    SequenceEndEvent,
    SequenceStartEvent,
)
from ruamel.yaml.reader import ReaderError

from zrun.spec.syntax.nodes import MappingNode, Node, Scalar, SequenceNode
from zrun.spec.syntax.problem import Problem, Source, Span

MAX_VALUES: Final = 20_000
MAX_DEPTH: Final = 32
_LINE_START: Final = re.compile(r"^[ \xa0-]*(?:[\w.-]+:[ \xa0]*)?", re.MULTILINE)
"""Indentation and a key. Text copied from a web page has no-break spaces here, which YAML would take for content."""


class BadYaml(Exception):  # noqa: N818 - carries one Problem to the loader
    """The text is invalid YAML, or uses a feature that job files do not allow."""

    def __init__(self, problem: Problem) -> None:
        super().__init__(problem.message)
        self.problem = problem


def parse(source: Source) -> Node:
    """Parse a single document. Empty input gives an empty Scalar. Raises BadYaml."""
    builder = _Builder(source)
    for event in _events(source):
        builder.take(event)
    return builder.root or Scalar(Span(source, 0, 0), "")


def _events(source: Source) -> Iterator[Any]:
    yaml = YAML(typ="safe", pure=True)
    try:
        yield from yaml.parse(io.StringIO(_LINE_START.sub(lambda match: match[0].replace("\xa0", " "), source.text)))
    except MarkedYAMLError as error:
        raise BadYaml(_explain_error(source, error)) from error
    except ReaderError as error:
        span = Span(source, error.position, error.position + 1)
        # UTF-16 without a byte order mark ends here too, because its zero bytes are valid UTF-8.
        hint = "remove it, or if the file has another encoding, such as UTF-16, save it as UTF-8"
        problem = Problem(span, "a character that YAML does not allow", "printable text in UTF-8", hint)
        raise BadYaml(problem) from error
    except Exception as error:
        # ruamel leaks internal exceptions on unusual input (OverflowError on "\U99999999"). Report them as invalid
        # YAML.
        raise BadYaml(Problem(Span(source, 0, 0), f"not YAML: {error}", "a job file")) from error


def _explain_error(source: Source, error: MarkedYAMLError) -> Problem:
    mark = error.problem_mark or error.context_mark
    index = min(mark.index if mark is not None else 0, len(source.text))
    span = Span(source, index, index + 1)
    message = str(error.problem or error.context or "not YAML")

    if source.text[index : index + 1] == "\t":
        return Problem(span, "a tab is not allowed before or between fields", "spaces", "replace the tab by two spaces")
    if "mapping values are not allowed" in message:
        hint = "put the value in quotes if the colon belongs to it, or check the indentation"
        return Problem(span, "a second ': ' on one line, or a line indented too far", "key: value", hint)
    if "could not find expected ':'" in message and error.context_mark is not None:
        # The parser notices this only on a later line. Its context is where the field begins.
        start = error.context_mark.index
        hint = "put a colon and a space after the field's name, or indent the line if it continues a value"
        return Problem(Span(source, start, start + 1), "not YAML: a line without ': '", "key: value", hint)
    if "undefined alias" in message:
        return Problem(span, message, "an anchor (&name) above its use")
    context = f" {error.context}" if error.context else ""
    return Problem(
        span, f"not YAML: {message}{context}", "", "check brackets, quotes and indentation around this place"
    )


@dataclass(slots=True)
class _OpenNode:
    """A sequence or mapping that is still being parsed."""

    node: SequenceNode | MappingNode
    anchor: str | None
    weight: int = 1
    """The number of values in it, with aliases expanded. A small file can expand to a huge one."""
    key: Scalar | None = None
    """In a mapping, the key that awaits its value."""


class _Builder:
    """Builds the tree from events. Uses an explicit stack, so that deep nesting cannot overflow Python's.

    The start of a sequence or a mapping pushes an open node, and its end pops it. Each finished value is placed in the
    node on top of the stack, or becomes the root. An alias (`*name`) places the node of its anchor (`&name`) once more.
    """

    def __init__(self, source: Source) -> None:
        self.source = source
        self.root: Node | None = None
        self._stack: list[_OpenNode] = []
        self._anchors: dict[str, tuple[Node, int]] = {}
        """The node and the weight of each `&anchor`."""
        self._documents = 0

    def take(self, event: Event) -> None:
        span = Span(self.source, event.start_mark.index, max(event.start_mark.index, event.end_mark.index))

        match event:
            case DocumentStartEvent():
                self._documents += 1
                if self._documents > 1:
                    self._refuse(span, "a second document", "one job per file", "remove this '---' and what follows")
            case AliasEvent():
                self._alias(event, span)
            case ScalarEvent():
                self._check_tag(event, span)
                node = Scalar(span, event.value, quoted=event.style is not None)  # block styles count too
                self._register(event.anchor, node, weight=1)
                self._place(node, weight=1)
            case MappingStartEvent() | SequenceStartEvent():
                self._check_tag(event, span)
                if len(self._stack) >= MAX_DEPTH:
                    self._refuse(span, f"nested deeper than {MAX_DEPTH} levels", "a job file")
                opened = MappingNode(span) if isinstance(event, MappingStartEvent) else SequenceNode(span)
                self._stack.append(_OpenNode(opened, event.anchor))
            case MappingEndEvent() | SequenceEndEvent():
                closed = self._stack.pop()
                self._register(closed.anchor, closed.node, closed.weight)
                self._place(closed.node, closed.weight)

    def _refuse(self, span: Span, message: str, expected: str = "", suggestion: str = "") -> NoReturn:
        raise BadYaml(Problem(span, message, expected, suggestion))

    def _check_tag(self, event: ScalarEvent | MappingStartEvent | SequenceStartEvent, span: Span) -> None:
        if event.tag is not None:
            self._refuse(span, "an explicit tag (!...)", "a plain value", "remove the tag")

    def _register(self, anchor: str | None, node: Node, weight: int) -> None:
        if anchor is not None:
            self._anchors[anchor] = (node, weight)

    def _alias(self, event: AliasEvent, span: Span) -> None:
        if any(open_node.anchor == event.anchor for open_node in self._stack):
            self._refuse(span, f"*{event.anchor} is inside &{event.anchor}: recursive aliases are not allowed")
        if event.anchor not in self._anchors:
            self._refuse(span, f"*{event.anchor} has no anchor", f"&{event.anchor} above its use")
        node, weight = self._anchors[event.anchor]
        self._place(node, weight, at=span)

    def _place(self, node: Node, weight: int, at: Span | None = None) -> None:
        """Add a finished value to the innermost open node. In a mapping, keys and values arrive in turn.

        For an alias, `at` is its own location, which errors show instead of the anchor's.
        """
        span = at or node.span
        if not self._stack:
            self.root = node
            return

        parent = self._stack[-1]
        parent.weight += weight
        if sum(open_node.weight for open_node in self._stack) > MAX_VALUES:
            self._refuse(span, f"the file expands to more than {MAX_VALUES:,} values here", "a job file")

        if isinstance(parent.node, SequenceNode):
            parent.node.items.append(node)
        elif parent.key is None:
            parent.key = self._as_key(node, span)
        else:
            # The value is missing, as in `nodes:`. ruamel locates it on the next line, but errors should show the key.
            if isinstance(node, Scalar) and node.empty and not node.text:
                node = Scalar(parent.key.span, "")
            parent.node.pairs.append((parent.key, node))
            parent.key = None

    def _as_key(self, node: Node, span: Span) -> Scalar:
        if not isinstance(node, Scalar):
            self._refuse(span, "a field name that is a list or a block", "a plain word")
        return Scalar(span, node.text, node.quoted)
