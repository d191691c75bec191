"""The tree of a job file, which preserves each value's location and original text. parser.py builds it."""

from dataclasses import dataclass, field
from typing import Final

from zrun.spec.syntax.problem import Span

_NULLS: Final = frozenset({"", "~", "null", "Null", "NULL"})


@dataclass(frozen=True, slots=True)
class Scalar:
    span: Span
    text: str
    quoted: bool = False
    """A quoted or block scalar (`|`, `>`), which is always a string."""

    @property
    def empty(self) -> bool:
        """Whether the value is missing or null."""
        return not self.quoted and self.text in _NULLS


@dataclass(frozen=True, slots=True)
class SequenceNode:
    span: Span
    items: list["Node"] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class MappingNode:
    span: Span
    pairs: list[tuple[Scalar, "Node"]] = field(default_factory=list)

    def get(self, key: str) -> "Node | None":
        return next((value for name, value in self.pairs if name.text == key), None)


Node = Scalar | SequenceNode | MappingNode
