"""Formats an incident for the console, the verdict, `zrun status` and `zrun incidents`: its headline and evidence.

Three fields mark special incidents:

    suspicion   it is a pause that looked like a hang, and no fault
    paths       the ranks took different paths through the script, so no single rank is to blame
    growth      a leak, as of memory, is the likely cause
"""

import re
from typing import Final

from zrun.cli.output.console import one_line
from zrun.cli.output.long_errors import complete_error, wrap_error
from zrun.cli.output.verdict_rows import LABEL_WIDTH, LINE_WIDTH, row, rows, wrapped
from zrun.core.diagnosis.dcp_errors import CHECKPOINT_EXCEPTION
from zrun.core.diagnosis.device_errors import DEVICE_CODES
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.user_code import format_call
from zrun.core.states import SUSPECTED_HANG, FaultClass, name_fault
from zrun.core.strings.formatting import format_list, format_ranks
from zrun.decisions.views.account import is_cause_cut, state_cause
from zrun.decisions.views.schema import IncidentSummary

_MAX_FRAMES: Final = 4
_MAX_REASONS: Final = 6
_LAST_LINES: Final = 5
_NAMED_CLASSES: Final = frozenset(
    {FaultClass.CRASH, FaultClass.HANG, FaultClass.POISON, FaultClass.HARDWARE, FaultClass.OUTAGE, FaultClass.SETUP}
)
"""The description of any other class of fault says what kind of incident it is."""


def headline(incident: IncidentSummary) -> str:
    """Return the kind of incident and its cause: `crash: rank 1 raised ValueError: bad sample (data.py:10)`."""
    if not incident["description"]:
        return _headline_from_fields(incident)
    if incident["paths"] or incident["class"] not in _NAMED_CLASSES:
        return one_line(state_cause(incident))
    return one_line(f"{_name_kind(incident)}: {state_cause(incident)}")


def _name_kind(incident: IncidentSummary) -> str:
    if incident["suspicion"]:
        return SUSPECTED_HANG if incident["open"] or incident["unresolved"] else "pause"
    return name_fault(incident["class"]) or "incident"


def _headline_from_fields(incident: IncidentSummary) -> str:
    """Return a line such as `crash of rank 1 on node a: ValueError: bad sample` for an incident without a description.

    `incident["headline"]` is the coordinator's own summary, which is used where this form does not fit.
    """
    if incident["paths"]:
        return one_line(incident["headline"])  # no rank has crashed, and none is known to be the wrong one
    if incident["class"] == FaultClass.NODE and not incident["node"] and incident["headline"]:
        # There is no single node to name.
        return one_line(incident["headline"])

    fault = _name_kind(incident)
    ranks_text = format_ranks(incident["ranks"]) if len(incident["ranks"]) > 1 else f"rank {incident['rank']}"
    who = "" if incident["rank"] is None else f" of {ranks_text}"
    nodes_text = f" on node {incident['node']}" if incident["node"] else ""
    if len(incident["nodes"]) > 1:
        nodes_text = f" on nodes {format_list(incident['nodes'], 4)}"
    # This gives "node a" instead of "node on node a".
    if fault == "node" and nodes_text and not who:
        nodes_text = f" {incident['node']}"

    description = " ".join(_describe_fault(incident, ranks_text).split())
    return one_line(f"{fault}{who}{nodes_text}" + (f": {description}" if description else ""))


def _describe_fault(incident: IncidentSummary, ranks_text: str) -> str:
    """Say what happened, without naming the ranks (`ranks_text`) or their node again."""
    summary = incident["headline"].removeprefix(f"{ranks_text}: ")
    if summary and (incident["rank"] is None or _needs_diagnosis(incident)):
        return summary.removeprefix(f"node {incident['node']}: ")
    if incident["exception"]:
        return f"{incident['exception']}: {incident['message']}" if incident["message"] else incident["exception"]
    if incident["signal"]:
        return f"killed by {incident['signal']}"
    if incident["exit_code"] is not None:
        return f"exit code {incident['exit_code']}"
    return summary or incident["message"] or ""


def _needs_diagnosis(incident: IncidentSummary) -> bool:
    """Whether the exit status does not explain the fault, as with a hang, node loss, early exit or OOM kill."""
    fault = incident["class"]
    if incident["growth"] is not None or incident["exception"] == CHECKPOINT_EXCEPTION:
        return True
    if fault in {"hang", "node", "preemption"} or incident["code"] in {*DEVICE_CODES, ErrorCode.NATIVE_ABORT}:
        return True
    return not incident["exception"] and (incident["exit_code"] == 0 or fault in {"oom", "disk"})


def describe(incident: IncidentSummary) -> str:
    """Return the incident's description, or its headline: releases up to 0.4.0 have stored no description."""
    return incident["description"] or headline(incident)


def first_line(incident: IncidentSummary) -> str:
    """Return the cause for the console's message. Groups of ranks follow in its rows, so this has only their lines."""
    if not (incident["paths"] and incident["description"]):
        return state_cause(incident)
    lines = list(dict.fromkeys(path["where"] for path in incident["paths"] if path["where"]))
    return incident["description"] + (f" ({format_list(lines, 3)})" if lines else "")


def list_details(incident: IncidentSummary, job: str) -> dict[str, str | None]:
    """Return the rows below the cause in the console's message, by their labels."""
    if incident["paths"]:
        return {"where": "\n".join(incident["details"])}
    is_exhausted = incident["class"] in {FaultClass.OOM, FaultClass.DISK}
    # A description that is made from the stored headline may have the step already.
    has_step = not incident["description"] or incident["position"] in incident["description"]
    label = "after" if incident["position"].startswith("after ") else "at"
    return {
        label: None if has_step else incident["position"].removeprefix("after "),
        "waiting": incident["waiting"],
        # The first reason has the figures of the memory, or names the disk.
        "why": next(iter(incident["details"]), None) if is_exhausted else None,
        "more": f"`zrun incidents {job}` has the whole error" if is_cause_cut(incident) else None,
    }


def format_cause(incident: IncidentSummary) -> list[str]:
    """Format an incident's root cause in full, for `zrun incidents`."""
    if incident["paths"] and incident["description"]:
        return [
            row("because", incident["description"]),
            *rows("where", incident["details"]),
            *rows("why", incident["because"][:_MAX_REASONS]),
        ]

    lines = [row("because", headline(incident))]
    if error := complete_error(headline(incident), incident["message"]):
        lines = wrap_error(row("because", ""), error, indent=LABEL_WIDTH + 2, width=LINE_WIDTH)
    if incident["where"] and (incident["inside"] or incident["where"] not in lines[0]):
        lines.append(row("where", format_call(incident["where"], incident["inside"])))

    step = {"after step": incident["after_step"]} if incident["after_step"] else {"step": incident["step"]}
    place = {**step, "batch": incident["batch"], "collective": incident["collective"]}
    at = [f"{name} {value}" for name, value in place.items() if value is not None]
    first, last = incident["step_range"] or (0, 0)
    if first != last:
        at = [f"one of steps {first}-{last}"]
    if at:
        lines.append(row("at", ", ".join(at)))
    if incident["waiting"]:
        lines += wrapped(f"  {'waiting':<{LABEL_WIDTH}}", incident["waiting"])

    lines += rows("stack", incident["frames"][-_MAX_FRAMES:])
    return [*lines, *rows("why", incident["because"][:_MAX_REASONS]), *_format_aftermath(incident)]


def format_evidence(incident: IncidentSummary, origin: IncidentSummary) -> list[str]:
    """Format what the verdict's first line leaves out. `origin` is the incident in which the same error first came."""
    if incident["paths"]:
        return rows("where", incident["details"])

    description = describe(incident)
    frames = incident["frames"][-_MAX_FRAMES:]
    # `where` is the line in the user's code, and `inside` what that line has called. Each is shown only once.
    where = incident["where"]
    inside = incident["inside"] if incident["inside"] and incident["inside"] not in description else None
    lines = []
    is_in_last_frame = bool(frames) and f"{where} in " in frames[-1]
    if where and where not in description and not is_in_last_frame:
        lines.append(row("where", format_call(where, inside)))
    elif frames and inside:
        frames.append(f"inside {inside}")
    elif inside:
        lines.append(row("inside", inside))

    step_rows = _format_step(origin, description)
    if step_rows and origin["message"] != incident["message"]:  # the message may name a later step or its file
        step_rows[0] += f", in attempt {origin['attempt']}; the message above is from attempt {incident['attempt']}"
    lines += step_rows
    if incident["waiting"]:
        lines += wrapped(f"  {'waiting':<{LABEL_WIDTH}}", incident["waiting"])

    # An incident from release 0.4.0 or earlier has no description, and gives its reasons only in `because`.
    reasons = incident["details"] if incident["description"] else incident["because"]
    return [*lines, *rows("stack", frames), *rows("why", reasons[:_MAX_REASONS]), *_format_aftermath(incident)]


def _format_step(incident: IncidentSummary, description: str) -> list[str]:
    """Name the step, unless `description` does, and its samples."""
    lines = []
    first, last = incident["step_range"] or (0, 0)
    if first != last:
        lines.append(row("at", f"one of steps {first}-{last}"))
    elif incident["after_step"]:
        lines.append(row("after", f"step {incident['after_step']}"))
    elif incident["step"] and not re.search(rf"\bstep {incident['step']}\b", description):
        lines.append(row("at", f"step {incident['step']}"))

    # Name the failed rank's samples, except after a leak, which ends the job on whichever batch comes next.
    if incident["samples"] and incident["rank"] is not None and incident["growth"] is None:
        verb = "waited for" if incident["class"] == FaultClass.HANG else "had"
        lines.append(row("data", f"rank {incident['rank']} {verb} {incident['samples']}"))
    return lines


def _format_aftermath(incident: IncidentSummary) -> list[str]:
    """Name the ranks that failed as a result, and quote the last output."""
    lines = []
    if incident["followed"]:
        lines.append(row("others", f"{format_ranks(incident['followed'])} ended as a result"))
    # Show the rank's last output, unless it would repeat the traceback, or memory ran out: an OOM kill prints nothing.
    has_traceback = incident["exception"] and incident["frames"]
    if not has_traceback and incident["class"] != FaultClass.OOM:
        printed = [line for line in incident["last_lines"] if not line.startswith("zrun: ")]
        lines += rows("last line", printed[-_LAST_LINES:])
    return lines
