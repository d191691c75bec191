"""Computes failure signatures, which ignore numbers, addresses and process ids.

Two failures with the same signature count as the same error. That groups the ranks that failed alike, and shows when a
retry has failed in the same way as the attempt before it.
"""

import re
from typing import Final

from zrun.core.diagnosis.failure import Failure, FailureKind

EXTERNAL_SIGNALS: Final = {"SIGKILL", "SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2"}
"""Signals that usually come from outside. On different ranks they are separate events, not one recurring bug."""
_VARYING: Final = re.compile(r"0x[0-9a-f]+|\b[0-9a-f]{8,}\b|\d+", re.IGNORECASE)


def mask_numbers(text: str) -> str:
    return _VARYING.sub("#", text.partition("\n")[0][:1000])


def failure_signature(failure: Failure) -> str:
    if failure.exception:
        return f"{failure.exception}|{failure.where or ''}|{mask_numbers(failure.message or '')}"
    if failure.kind is FailureKind.NODE:
        return f"node|{failure.node}"
    if failure.kind in {FailureKind.EARLY, FailureKind.OOM, FailureKind.SETUP, FailureKind.LAUNCH, FailureKind.HUNG}:
        return f"{failure.kind.value}|{failure.phase or ''}|{mask_numbers(failure.message or '')}"
    ending = f"signal {failure.signal}" if failure.signal else f"exit {failure.exit_code}"
    return f"{ending}|{failure.phase or ''}"
