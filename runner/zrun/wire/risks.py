"""Resume risks: reasons why a resumed job may differ from an uninterrupted one."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from zrun.core.strings.formatting import truncate

MAX_RISKS: Final = 50
MAX_PER_CODE: Final = 10
"""Keeps a frequent kind of risk from crowding out the others."""
MAX_CODE_LENGTH: Final = 100
MAX_TEXT_LENGTH: Final = 2000


class ResumeRisk(msgspec.Struct, frozen=True):
    """`code` is a stable kebab-case identifier, `what` describes the risk and `hint` says how to fix it."""

    code: str
    what: str
    hint: str = ""


def parse_risk(note: Mapping[str, Any]) -> ResumeRisk:
    """Read a rank's note. Redact it first: a truncated secret is no longer recognized."""
    return ResumeRisk(
        code=truncate(str(note.get("code") or "unknown"), MAX_CODE_LENGTH),
        what=truncate(str(note.get("what") or ""), MAX_TEXT_LENGTH),
        hint=truncate(str(note.get("hint") or ""), MAX_TEXT_LENGTH),
    )


def should_add(risk: ResumeRisk, known: Sequence[ResumeRisk]) -> bool:
    """Return whether the risk is new and fits within the limits. The earliest risks are the ones kept."""
    same_code = [other.what for other in known if other.code == risk.code]
    return risk.what not in same_code and len(same_code) < MAX_PER_CODE and len(known) < MAX_RISKS
