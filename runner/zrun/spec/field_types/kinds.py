"""Generic field types. Each provides a parser, a JSON schema and a serializer.

A type is a `Kind`. Its `read` never raises for a mistake in the file: it adds a problem and returns BAD, so that one
pass finds all mistakes. A scalar's `parse` function raises Wrong instead, and `ScalarKind` adds the value's place.
"""

import difflib
import re
import unicodedata
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from zrun.spec.syntax.nodes import MappingNode, Node, Scalar, SequenceNode
from zrun.spec.syntax.problem import Problems, Wrong, quoted, validate_text

BAD: Final = object()
"""Stands for a rejected value whose problem has been recorded."""
OMIT: Final = object()
"""Returned by `show` for a field that should not be written."""
TRUE_WORDS: Final = ("true", "yes", "on", "y", "enabled")
FALSE_WORDS: Final = ("false", "no", "off", "n", "disabled", "none", "never")
_SYNONYMS: Final = (TRUE_WORDS, FALSE_WORDS, ("unlimited", "inf", ".inf", "infinite", "infinity"))


def find_word(text: str, words: Iterable[str]) -> str | None:
    """Return which of `words` is meant by `text`, or None if none or several are.

    Case and separators are ignored, and synonyms count: `Disabled` finds `off`.
    """
    known = {_fold(word): word for word in words}
    if (folded := _fold(text)) in known:
        return known[folded]
    matches = [known[word] for group in _SYNONYMS if folded in group for word in group if word in known]
    return matches[0] if len(matches) == 1 else None


def _fold(text: str) -> str:
    return re.sub(r"[-_\s]", "", unicodedata.normalize("NFKC", text)).lower()


class Kind(ABC):
    """A field type. `expects` completes the "expected: ..." line of an error."""

    expects: str
    verbatim: bool = False
    """The value is free text: it is not trimmed, and variables in it are not expanded."""

    @abstractmethod
    def read(self, node: Node, path: str, problems: Problems) -> Any:
        """Return the value of a YAML node, or BAD after adding at least one problem.

        `path` names the field in messages, as in `checkpoint.dir`.
        """

    @abstractmethod
    def show(self, value: Any) -> Any:
        """Convert a value to plain YAML data that parses back to it, or return OMIT."""

    @abstractmethod
    def schema(self) -> dict[str, Any]:
        """The JSON schema of one value."""

    def reject(self, node: Node, message: str, problems: Problems, suggestion: str = "") -> Any:
        """Add a problem that says what this type expects, and return BAD."""
        problems.add(node.span, message, expected=self.expects, suggestion=suggestion)
        return BAD


def describe_node(node: Node) -> str:
    """Describe a node for a type error."""
    match node:
        case SequenceNode():
            return "a list"
        case MappingNode():
            return "a block of fields"
        case Scalar(empty=True):
            return "nothing"
        case Scalar():
            return quoted(node.text)


@dataclass(frozen=True, slots=True)
class ScalarKind(Kind):
    """A scalar type. `parse` receives the text, whether or not it was quoted."""

    expects: str
    parse: Callable[[str], Any]
    json_schema: dict[str, Any]
    """The JSON schema of a value."""
    write: Callable[[Any], Any] = str
    verbatim: bool = False

    def read(self, node: Node, path: str, problems: Problems) -> Any:
        if not isinstance(node, Scalar):
            return self.reject(node, f"{path}: {describe_node(node)} is not allowed here", problems)
        if node.empty:
            hint = f"write a value, or remove {path}"
            return self.reject(node, f"{path} has no value", problems, hint)
        try:
            return self.parse(validate_text(node.text if self.verbatim else node.text.strip()))
        except Wrong as wrong:
            return self.reject(node, f"{path}: {wrong.message}", problems, wrong.suggestion)

    def show(self, value: Any) -> Any:
        return self.write(value)

    def schema(self) -> dict[str, Any]:
        return dict(self.json_schema)


def or_word(kind: ScalarKind, word: str, meaning: Any = None) -> ScalarKind:
    """Extend `kind` with a keyword such as auto, off or unlimited, which parses to `meaning`."""

    def parse(text: str) -> Any:
        return meaning if find_word(text, [word]) else kind.parse(text)

    def write(value: Any) -> Any:
        return word if value == meaning else kind.write(value)

    form = {"anyOf": [{"const": word}, kind.json_schema]}
    return ScalarKind(f"{kind.expects}, or {word}", parse, form, write, kind.verbatim)


def with_explicit_flag(kind: ScalarKind, default: Any) -> ScalarKind:
    """Make `kind` parse to `(value, True)`, while a field that the job leaves out is `(default, False)`.

    This is for a field such as `seed`, where writing the default value differs from writing nothing.
    """
    return replace(
        kind,
        parse=lambda text: (kind.parse(text), True),
        write=lambda pair: OMIT if pair == (default, False) else kind.write(pair[0]),
    )


def choice(*words: str, renamed: dict[str, str] | None = None) -> ScalarKind:
    """An enum of `words`. `renamed` translates the words that job files of earlier releases may have."""
    translations = renamed or {}

    def parse(text: str) -> str:
        if (word := find_word(text, [*words, *translations])) is None:
            raise Wrong(f"{quoted(text)} is not a valid choice", suggest_closest(text, words))
        return translations.get(word, word)

    return ScalarKind(" | ".join(words), parse, {"enum": list(words)})


def suggest_closest(text: str, words: Sequence[str]) -> str:
    """Return a "did you mean" suggestion, or an empty string."""
    if len(text) > 64:
        return ""  # too long to be a misspelled word
    matches = difflib.get_close_matches(text.lower(), words, n=1, cutoff=0.6)
    return f"did you mean {matches[0]}?" if matches else ""


@dataclass(frozen=True, slots=True)
class ListOf(Kind):
    """A YAML list, each entry of one kind."""

    item: Kind
    expects: str = "a list"

    def read(self, node: Node, path: str, problems: Problems) -> Any:
        if isinstance(node, Scalar) and node.empty:
            return []
        if not isinstance(node, SequenceNode):
            return self.reject(node, f"{path}: {describe_node(node)} is not a list", problems)
        values = [self.item.read(child, f"{path}[{index}]", problems) for index, child in enumerate(node.items)]
        return BAD if any(value is BAD for value in values) else values

    def show(self, value: Any) -> Any:
        return [self.item.show(entry) for entry in value]

    def schema(self) -> dict[str, Any]:
        return {"type": "array", "items": self.item.schema()}


@dataclass(frozen=True, slots=True)
class MapOf(Kind):
    """A mapping with user-defined keys."""

    value: Kind
    check_name: Callable[[str], str | None]
    """Raises Wrong for an invalid name. May return its canonical spelling."""
    name_schema: dict[str, Any]
    """The JSON schema of a name."""
    expects: str = "a block of names and values"
    default_entries: Callable[[], dict[str, Any]] = dict

    def read(self, node: Node, path: str, problems: Problems) -> Any:
        if isinstance(node, Scalar) and node.empty:
            return self.default_entries()
        if not isinstance(node, MappingNode):
            return self.reject(node, f"{path}: {describe_node(node)} is not a block", problems)

        values = self.default_entries()
        is_valid = True
        for name, child in unique_pairs(node, path, problems):
            key = name.text
            try:
                key = self.check_name(key) or key
            except Wrong as wrong:
                problems.add(name.span, f"{path}: {wrong.message}", suggestion=wrong.suggestion)
                is_valid = False
            values[key] = self.value.read(child, f"{path}.{name.text}", problems)
            is_valid = is_valid and values[key] is not BAD
        return values if is_valid else BAD

    def show(self, value: Any) -> Any:
        return {name: self.value.show(entry) for name, entry in value.items()}

    def schema(self) -> dict[str, Any]:
        return {"type": "object", "propertyNames": self.name_schema, "additionalProperties": self.value.schema()}


def unique_pairs(node: MappingNode, path: str, problems: Problems) -> list[tuple[Scalar, Node]]:
    """Return a block's pairs. Duplicate keys are reported as problems and skipped."""
    first_keys: dict[str, Scalar] = {}
    pairs: list[tuple[Scalar, Node]] = []
    for name, value in node.pairs:
        if name.text not in first_keys:
            first_keys[name.text] = name
            pairs.append((name, value))
        elif not problems.is_at_display_limit:
            line, _, _ = first_keys[name.text].span.source.place(first_keys[name.text].span.start)
            where = f"{path}.{name.text}" if path else name.text
            hint = "keep one of the two"
            problems.add(name.span, f"{quoted(where)} appears twice (first in line {line})", suggestion=hint)
    return pairs
