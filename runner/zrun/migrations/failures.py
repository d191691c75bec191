"""Adds error codes to failures recorded by zrun 0.1.0, which decided by the wording of its messages.

The patterns describe that release's messages. Never update them.
"""

import re
from typing import Any, Final

from zrun.core.diagnosis.error_codes import ErrorCode

_NOT_RESTORABLE: Final = re.compile(
    r"does not fit|none is valid|none valid|another (run|job)|there is no checkpoint in", re.IGNORECASE
)


def upgrade_failure(failure: dict[str, Any]) -> dict[str, Any]:
    """Return the failure with the fields that its message implies.

    A code is always set, so that newer classification rules do not apply to the failure.
    """
    message = str(failure.get("message") or "")
    exception = str(failure.get("exception") or "")
    additions: dict[str, Any] = {"code": failure.get("kind"), "failed_ranks": []}

    if failure.get("kind") in ("setup", "launch"):
        # Find the NAME of each "node NAME ". The lookahead allows the matches to overlap.
        additions["unreachable_nodes"] = re.findall(r"(?=node (\S+) )", message)

    if exception == "zrun.core.errors.BadLossError":
        additions["code"] = ErrorCode.BAD_LOSS
    elif exception.rpartition(".")[2] == "CheckpointError":
        additions["code"] = (
            ErrorCode.CHECKPOINT_UNUSABLE if _NOT_RESTORABLE.search(message) else ErrorCode.CHECKPOINT_ERROR
        )
        additions["failed_ranks"] = [int(rank) for rank in re.findall(r"\brank (\d+)\b", message)]
        if "does not fit" in message:
            text = "\n".join(map(str, [message, failure.get("traceback"), *(failure.get("last_lines") or [])]))
            additions["code"] = ErrorCode.CHECKPOINT_MISMATCH
            additions["changed_keys"] = sorted(set(re.findall(r"--allow-changed ([^\s,;]+)", text)))
    return failure | additions
