"""Words the facts of an incident. The console, `zrun status`, `zrun top` and notifications all use these functions.

An unknown value is left out or called unknown, and is never shown as zero.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Final, cast

from zrun.core.batches.bad_samples import BadSample
from zrun.core.batches.batch_id import is_ordinal_id, ordinal_of
from zrun.core.strings.formatting import format_duration, format_ranks, truncate
from zrun.decisions.views.schema import IncidentCost, IncidentFields, JobProgress, Overdue, RankStatus

IDLE_PAUSE_S: Final = 10.0
"""A suspected hang is announced after this long, or after BUSY_PAUSE_S if the suspect appears to be working."""
BUSY_PAUSE_S: Final = 30.0
"""Shorter pauses are common on a busy machine, so they are recorded but not announced."""
_LONGEST_CAUSE: Final = 200
COST_PARTS: Final = {
    "detection_s": "detection",
    "teardown_s": "teardown",
    "waiting_s": "waiting",
    "setup_s": "set-up",
    "restore_s": "restore",
    "first_step_s": "first step",
    "repeated_s": "repeated steps",
}


def is_notable(incident: IncidentFields, now_s: float | None) -> bool:
    """Return whether an incident is a fault, or a pause (a `suspicion`) that is long enough to announce.

    An open pause cannot be measured without `now_s`, and is then announced too.
    """
    until = incident["closed_at_s"] or now_s
    if not incident["suspicion"] or not until:
        return True
    # The pause began `detected_s` before the incident was opened.
    paused_s = (incident["detected_s"] or 0.0) + until - incident["opened_at_s"]
    return paused_s >= (BUSY_PAUSE_S if incident["busy"] else IDLE_PAUSE_S)


def is_advancing(progress: JobProgress, incidents: Sequence[IncidentFields]) -> bool:
    """Return whether the latest steps say anything about the job's speed and its remaining time."""
    has_open_incident = bool(incidents) and incidents[-1]["open"]
    return progress["state"] == "RUNNING" and not has_open_incident and not describe_overdue(progress)


def describe_overdue(progress: Overdue) -> str:
    """Return `no progress for 1m 45s`, `no step for 20s` as during an evaluation, or "" if no step is overdue."""
    if progress["no_progress_s"]:
        return f"no progress for {format_duration(progress['no_progress_s'])}"
    return f"no step for {format_duration(progress['no_step_s'])}" if progress["no_step_s"] else ""


def describe_stall(rank: RankStatus) -> str:
    """Return the word for a living rank that does not advance, or "" if it does."""
    if rank["hung"]:
        return "hung"
    if not rank["stalled"]:
        return ""
    return "waiting" if rank["collective"] or rank.get("waits_for") else "no progress"


def describe_wait(rank: RankStatus) -> str:
    """Return what a rank that does not advance is waiting for, or "".

    A rank that advances may have been sampled inside a collective or its loader, but has left it since.
    """
    if not describe_stall(rank):
        return ""
    if not rank["collective"] and (awaited := rank.get("waits_for")):
        return f"{format_ranks(awaited)}, on its GPU"
    return rank["collective"] or ("data loader" if rank["in_loader"] else "")


def state_cause(incident: IncidentFields) -> str:
    """Return the line that says who, what and where: the incident's description, with its source line.

    Without a description, as from releases up to 0.4.0 or while the cause is unknown, it is the stored headline.
    After different `paths`, that begins with the description, and adds each group of ranks.
    """
    description = incident.get("description")
    if not description or incident.get("paths"):
        return incident["headline"]
    if is_cause_cut(incident):
        description = truncate(description, _LONGEST_CAUSE)

    line = incident["where"]
    # A hang's description names the line that matters: that of a loader worker, or none for a stuck device.
    if not line or line in description or incident["class"] == "hang":
        return description
    return f"{description} ({line})"


def is_cause_cut(incident: IncidentFields) -> bool:
    """Whether `state_cause` shortens the script's error. zrun's own errors stay whole, as they end with what to do."""
    exception = incident["exception"] or ""
    is_from_script = bool(exception) and not exception.startswith("zrun.") and incident["class"] != "refusal"
    shorter = min(len(incident["message"] or ""), len(incident.get("description", "")))
    return is_from_script and shorter > _LONGEST_CAUSE


def with_cause(reason: str, incident: IncidentFields) -> str:
    """Replace the incident's stored headline in a job's reason with the line that all views show."""
    if not incident["headline"]:
        return reason
    return reason.replace(incident["headline"], state_cause(incident))


def without_cause(text: str, cause: str) -> str:
    """Remove an incident's headline, `cause`, from a text that is shown beside it."""
    if not cause or cause not in text:
        return text
    rest = text.replace(f" ({cause})", "").replace(f"meanwhile {cause}", "").replace(cause, "")
    # The removal may leave two separators in a row, as in "stopped; : not retried".
    return re.sub(r"([:;]) [:;]", r"\1", rest).strip(":; ")


def summarize_cost(incident: IncidentFields) -> list[str]:
    """Return phrases such as `detected in 0.1s`, `recovered in 4.0s` and `3 steps lost`, omitting unknown values."""
    times = (("detected", incident["detected_s"]), ("recovered", incident["recovered_s"]))
    parts = [f"{verb} in {format_duration(seconds)}" for verb, seconds in times if seconds is not None]
    if (lost := incident["steps_lost"]) is not None:
        parts.append("1 step lost" if lost == 1 else f"{lost} steps lost")
    return parts


def itemize_cost(cost: IncidentCost | None) -> str:
    """Return `detection 0.1s, teardown 0.4s, …, restore unknown, …`, or "" if an incident has no cost."""
    if not cost:
        return ""
    seconds = cast("Mapping[str, float | None]", cost)
    parts = {label: seconds[key] for key, label in COST_PARTS.items()}
    return ", ".join(
        f"{label} {'unknown' if part_s is None else format_duration(part_s)}" for label, part_s in parts.items()
    )


def describe_skipped(entry: str) -> str:
    """Describe one entry of a job's quarantine, which lists the samples, batches and steps that zrun leaves out."""
    if (sample := BadSample.parse(entry)) is not None:
        return f"{sample.label} is replaced by another from now on"
    return f"{name_skipped(entry)} is skipped from now on"


def name_skipped(entry: str) -> str:
    """Return the sample, step or batch that an entry of a job's quarantine stands for."""
    if (sample := BadSample.parse(entry)) is not None:
        return sample.label
    # Under Trainer and Lightning, an entry has only a step's number, such as s001840.
    return f"step {ordinal_of(entry)}" if is_ordinal_id(entry) else f"batch {entry}"
