"""Recovers the facts that earlier releases stored only as the wording of a message.

The texts here are those that these releases wrote. They stay as they are when today's messages change.
"""

from typing import Any, Final

from zrun.core.states import SUSPECTED_HANG, ReasonCode

_CODE_BY_START: Final = {"suspected: ": ReasonCode.SUSPECTED, "placement.wait expired": ReasonCode.WAIT_EXPIRED}


def _find_reason_code(reason: str) -> ReasonCode | None:
    """Return the code of an old reason. Only those are recognized on which a reader of stored data acts."""
    for start, code in _CODE_BY_START.items():
        if reason.startswith(start):
            return code
    if "; waiting for the workers on " not in reason:
        return None
    return ReasonCode.AWAITING_CLEANUP if reason.endswith("the script's cleanup") else ReasonCode.AWAITING_EXITS


def upgrade_reason(reason: str) -> str:
    """Up to 0.11.0, the commands showed a suspected hang in other words than those that were stored."""
    return SUSPECTED_HANG + reason.removeprefix("suspected") if reason.startswith("suspected: ") else reason


def add_reason_code(stored: dict[str, Any]) -> dict[str, Any]:
    """Give a verdict or a logged state its `reason_code`, unless its writer has."""
    return {"reason_code": _find_reason_code(str(stored.get("reason"))), **stored}


def upgrade_logged_decision(record: dict[str, Any]) -> dict[str, Any]:
    """Add the keys that a record of events.jsonl has had since 0.11.0. A resume appends new records to old ones."""
    if record.get("decision") == "state":
        return add_reason_code(record)
    if record.get("decision") == "incident-opened":
        return {"has_paths": str(record.get("headline")).startswith("the ranks took different paths"), **record}
    return record
