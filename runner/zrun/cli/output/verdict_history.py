"""Formats the rows of a verdict that tell of the job's attempts and of its earlier faults.

The *fatal* incident is the one that failed the job. An incident with `suspicion` is no fault, but a pause that looked
like a hang.
"""

import re
from itertools import pairwise
from typing import Final

from zrun.cli.output.attempt_text import format_attempts
from zrun.cli.output.incident_text import describe
from zrun.cli.output.verdict_rows import row, rows
from zrun.core.states import REQUESTED, FaultClass, JobState
from zrun.decisions.views.schema import AttemptStatus, IncidentSummary, JobVerdict

_MAX_FAULTS: Final = 3


def format_history(status: JobVerdict, fatal: IncidentSummary | None) -> list[str]:
    """Format the latest attempts, and the faults other than the one that failed the job."""
    faults = [incident for incident in status["incidents"] if not incident["suspicion"]]
    # Clearing `cause` keeps the incidents' numbers out of the attempts' rows.
    without_incidents: list[AttemptStatus] = [{**attempt, "cause": None} for attempt in status["attempts"]]
    attempt_rows = rows("attempts", format_attempts(without_incidents, count=3))

    if status["state"] == JobState.FAILED:
        return [*_format_first_fault(faults, fatal), *attempt_rows]
    return [*attempt_rows, *_format_nonfatal_faults(status, faults)]


def _format_first_fault(faults: list[IncidentSummary], fatal: IncidentSummary | None) -> list[str]:
    """Name a failed job's first fault if it differs from the fatal one, which may only be its consequence."""
    if not faults:
        return []
    first = faults[0]
    if fatal is not None and _signature(first) == _signature(fatal):
        return []
    place = f"attempt {first['attempt']}" + (f", {first['where']}" if first["where"] else "")
    return [row("first", f"{place}: {describe(first)}")]


def _format_nonfatal_faults(status: JobVerdict, faults: list[IncidentSummary]) -> list[str]:
    """List the faults of a job that has not failed, by whether it has got past them."""
    survived = []
    unresolved = []
    refusals = []
    for fault in faults:
        if fault["class"] == "preemption" and fault["recovered_s"] is None:
            continue  # the whole job was preempted, which is no fault
        if fault["class"] == FaultClass.REFUSAL:  # a way to resume did not work, so the attempt was given up
            refusals.append(fault)
        elif _has_got_past(status, fault):
            survived.append(fault)
        else:
            unresolved.append(fault)

    lines = [*_list_faults("survived", survived), *_list_faults("faults", unresolved)]
    if refusals:
        lines.append(row("refused", refusals[-1]["headline"]))
    return lines


def _signature(fault: IncidentSummary) -> tuple[object, ...]:
    """Return a key that is equal for faults that look the same to a reader. Numbers in the message are ignored."""
    if fault["paths"]:  # the ranks took different paths through the script, which may end in various errors
        return tuple(sorted({path["where"] or "" for path in fault["paths"]}))
    message = fault["message"] if fault["exception"] else describe(fault)
    return fault["class"], fault["exception"], fault["where"], re.sub(r"\d+", "", message or "")


def _has_got_past(status: JobVerdict, fault: IncidentSummary) -> bool:
    """Whether the job has succeeded, or a later attempt has completed more steps than the one that the fault ended.

    That must have happened before any fault ended the job, because the user may have fixed the cause since.
    """
    attempts = [attempt for attempt in status["attempts"] if attempt["attempt"] >= fault["attempt"]]
    for before, attempt in pairwise(attempts):
        # The fault ended the job here, and the user resumed it.
        if before["outcome"] == "fault" and attempt["began_because"] == REQUESTED:
            return False
        if (attempt["completed_step"] or 0) > (attempts[0]["completed_step"] or 0):
            return True
    return status["state"] == JobState.SUCCEEDED


def _list_faults(label: str, faults: list[IncidentSummary]) -> list[str]:
    """List the distinct faults in one row. Five faults A to E give "A; D; E; and 2 more"."""
    headlines = list(dict.fromkeys(map(describe, faults)))
    if len(headlines) > _MAX_FAULTS:
        latest = headlines[-(_MAX_FAULTS - 1) :]
        headlines = [headlines[0], *latest, f"and {len(headlines) - _MAX_FAULTS} more"]
    return [row(label, "; ".join(headlines))] if headlines else []
