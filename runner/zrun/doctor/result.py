"""The result of one check of `zrun doctor`, and its severity."""

from dataclasses import asdict, dataclass
from enum import StrEnum
from typing import Any


class Severity(StrEnum):
    """The severity of a result."""

    OK = "ok"
    NOTE = "note"
    """Works, but less well than it could."""
    WARNING = "warning"
    """Will hurt some jobs."""
    PROBLEM = "problem"
    """Jobs fail because of it."""


@dataclass(frozen=True, slots=True)
class CheckResult:
    """`node` is empty for a result about several nodes. `way_out` is the suggested fix, if one is needed."""

    subject: str
    weight: Severity
    text: str
    way_out: str = ""
    node: str = ""

    def to_json(self) -> dict[str, Any]:
        return asdict(self)
