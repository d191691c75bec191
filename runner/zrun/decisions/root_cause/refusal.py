"""Tells a refused resume of a captured loop from a crash. The ranks exit for it, but nothing has failed."""

from dataclasses import replace

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.states import FaultClass
from zrun.decisions.root_cause.formatting import truncate_line
from zrun.decisions.root_cause.verdict import Verdict


def attribute_to_refusal(verdict: Verdict) -> Verdict:
    """Return the verdict in the words of the refusal, if that is its cause."""
    failure = verdict.failure
    if failure is None or failure.code != ErrorCode.LOOP_REFUSED:
        return verdict
    because = (f"rank {failure.rank} ended the attempt on purpose, because the resume would not have been exact",)
    headline = truncate_line(failure.message or "")
    return replace(
        verdict, fault=FaultClass.REFUSAL, rank=None, node=None, headline=headline, because=because, alike=()
    )
