"""Tells a refusal from a crash.

In a *refusal*, zrun's code in the ranks ends the attempt on purpose, so that the next one resumes in another way. The
coordinator sees a failed rank all the same, but must blame no rank or node for it.
"""

from dataclasses import replace
from typing import Final

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.states import FaultClass
from zrun.decisions.root_cause.formatting import Reason, truncate_line
from zrun.decisions.root_cause.verdict import Verdict

_REASONS: Final[dict[str | None, str]] = {
    ErrorCode.LOOP_REFUSED: "because the resume would not have been exact",
    ErrorCode.SET_UP_RETRIED: "to find out whether the script's set-up refuses the job's earlier output",
    ErrorCode.STALE_READ: "because a file that its set-up had read has changed",
}


def attribute_to_refusal(verdict: Verdict) -> Verdict:
    """Return the verdict in the words of the refusal, if that is its cause."""
    failure = verdict.failure
    if failure is None or failure.code not in _REASONS:
        return verdict
    reasons = (Reason(f"rank {failure.rank} ended the attempt on purpose, {_REASONS[failure.code]}"),)
    headline = truncate_line(failure.message or "")
    return replace(
        verdict, fault=FaultClass.REFUSAL, rank=None, node=None, headline=headline, reasons=reasons, alike=()
    )
