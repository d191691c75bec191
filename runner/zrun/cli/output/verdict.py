"""Formats a finished job's verdict in at most 30 lines: root cause, consequences and log locations."""

import os
import textwrap
from typing import Any, Final

from zrun.cli.output.console import clean, format_duration, one_line
from zrun.core.device_errors import DEVICE_CODES
from zrun.core.error_codes import ErrorCode
from zrun.core.formatting import format_list, format_ranks
from zrun.core.risks import NOT_RESUMED, describe_checks
from zrun.core.states import FINAL
from zrun.machine.views.account import is_notable, without_cause

LONGEST: Final = 30
_WIDTH: Final = 10
_FRAMES: Final = 4
_REASONS: Final = 6
_LAST_LINES: Final = 5
_WRAPPED_LINES: Final = 3
_LONGEST: Final = 280
"""Maximum line length."""


def format_verdict(status: dict[str, Any], run_dir: str) -> list[str]:
    """Format the verdict from verdict.json or a finished job's status."""
    attempts, incidents = status.get("attempts") or [], status.get("incidents") or []
    reason = status.get("reason") or "no reason was given"
    failed = status.get("state") == "FAILED" and status.get("incident", 0) is not None
    faults = [i for i in incidents if not i.get("suspicion")]
    fatal = _find_fatal_incident(status, incidents) if incidents and failed else None
    reason = without_cause(reason, fatal or {}) or reason  # the cause has its own row
    lines = _wrapped(f"{status.get('job')} {status.get('state')}: ", reason)
    if fatal is not None:
        lines += format_cause(fatal)
    end_of_cause = len(lines)
    if faults and status.get("state") == "FAILED" and faults[0] is not fatal:  # a retry may only trip over its remains
        place = f"attempt {faults[0].get('attempt')}" + (f", {faults[0]['where']}" if faults[0].get("where") else "")
        same = fatal is not None and headline(faults[0]) == headline(fatal)
        lines.append(_row("first", f"{place}: {'the same failure' if same else headline(faults[0])}"))
    lines.append(_row("attempts", f"{len(attempts)}, incidents {len(faults)}"))
    lines += [_row("", format_attempt(a)) for a in attempts[-3:]]
    # A node's departure without a recovery was the preemption of the whole job.
    survived = [i for i in faults if i.get("class") != "preemption" or i.get("recovered_s") is not None]
    if survived and status.get("state") != "FAILED":
        headlines = list(dict.fromkeys(map(headline, survived)))
        lines.append(_row("survived", "; ".join([headlines[0], *headlines[1:][-2:]])))
    if twice := status.get("appended_twice"):
        folder = os.path.commonpath([path.rpartition("/")[0] or "/" for path in twice])
        names = f"{', '.join(os.path.relpath(path, folder) for path in twice)} (in {folder})"
        lines.append(_row("repeated", f"several attempts appended to these files, so rows may be duplicated: {names}"))
    if skipped := status.get("quarantined"):
        lines.append(_row("skipped", f"{'batch' if len(skipped) == 1 else 'batches'} {', '.join(skipped)}"))
    suspicions = [i for i in incidents if i.get("suspicion") and is_notable(i, None)]
    lines += [_row("stalled", headline(i)) for i in suspicions if i.get("unresolved")][-1:]
    if pauses := sum(not i.get("unresolved") for i in suspicions):
        lines.append(_row("pauses", f"{pauses} looked like a hang but did not count as a fault: see `zrun incidents`"))
    if losses := status.get("bad_losses"):
        lines.append(_row("bad loss", f"at step {losses[-1]['step']}{format_way_back(status, losses[-1])}"))
    risks = status.get("resume_risks") or []
    if started_over := [str(one.get("attempt")) for one in attempts if one.get("started_over")]:
        which = f"attempt {started_over[0]}" if len(started_over) == 1 else f"attempts {format_list(started_over, 5)}"
        lines.append(_row("lost", f"{which} started over from step 1, without the checkpoint: see `zrun status`"))
        risks = [risk for risk in risks if risk.get("code") != NOT_RESUMED]
    if risks:
        lines.append(_row("risks", f"{len(risks)} found; a resume may not be exact: see `zrun status`"))
    lines.append(f"  {'logs':<{_WIDTH}}{_log(run_dir, fatal or {}, attempts)}")  # not truncated
    if fatal is not None and run_dir.startswith("/"):
        lines.append(f"  {'evidence':<{_WIDTH}}{run_dir}/incidents/{int(fatal.get('id') or 1):04d}")
    if status.get("state") == "FAILED" and (saved := status.get("saved")):
        lines += _format_saved(saved, str(status.get("job")))
    if status.get("state") in {"FAILED", "STOPPED", "PREEMPTED"}:
        lines += _wrapped(f"  {'next':<{_WIDTH}}", status.get("hint") or f"zrun resume {status.get('job')}")
    excess = max(0, len(lines) - LONGEST)  # taken from the end of the cause, which is longest
    return [*lines[: end_of_cause - excess], *lines[end_of_cause:]]


def _format_saved(saved: dict[str, Any], job: str) -> list[str]:
    """Name a failed job's newest checkpoint, and how to get the weights out of one of zrun's."""
    by_whom = "by the script " if saved["tier"] == "script" else ""
    lines = [f"  {'saved':<{_WIDTH}}step {saved['step']}, {by_whom}in {clean(saved['path'])}"]  # not truncated
    if saved.get("use"):
        lines.append(_row("", "zrun knows no way to make the script load it"))
    if saved["tier"] == "disk":
        lines.append(_row("weights", f"zrun ckpt export {job} --model --format torch"))
    return lines


def format_way_back(status: dict[str, Any], loss: dict[str, Any]) -> str:
    """Say how to return to before a non-finite loss, as a suffix for its line."""
    if loss.get("checkpoint") is None:
        return ""
    stop = "" if status.get("state") in FINAL else "stop the job and "
    return f"; to go back, {stop}run `zrun resume {status.get('job')} --step {loss['checkpoint']}`"


def risk_lines(risk: dict[str, str]) -> list[str]:
    """Format a resume risk and its hint for a terminal."""
    from zrun.wire.risks import MAX_TEXT_LENGTH  # imports msgspec, which `zrun status` rarely needs

    hint = [f"  hint: {one_line(risk['hint'], MAX_TEXT_LENGTH)}"] if risk.get("hint") else []
    return [f"resume risk [{one_line(risk['code'])}]: {one_line(risk['what'], MAX_TEXT_LENGTH)}", *hint]


def format_cause(incident: dict[str, Any]) -> list[str]:
    """Format an incident's root cause."""
    lines = [_row("because", headline(incident))]
    if incident.get("where") and incident["where"] not in lines[0]:
        lines.append(_row("where", str(incident["where"])))
    at = [f"{key} {incident[key]}" for key in ("step", "batch", "collective") if incident.get(key) is not None]
    first, last = incident.get("step_range") or (0, 0)
    if first != last:
        at = [f"one of steps {first}-{last}"]
    if at:
        lines.append(_row("at", ", ".join(at)))
    frames = [str(frame) for frame in incident.get("frames") or []]
    lines += _rows("stack", frames[-_FRAMES:])
    lines += _rows("why", [str(reason) for reason in (incident.get("because") or [])[:_REASONS]])
    if incident.get("followed"):
        lines.append(_row("followed", format_ranks(incident["followed"])))
    if not (incident.get("exception") and frames):  # otherwise the last lines repeat the traceback
        lines += _rows("last line", [str(text) for text in (incident.get("last_lines") or [])[-_LAST_LINES:]])
    return lines


def headline(incident: dict[str, Any]) -> str:
    """`crash of rank 1 on node a: ValueError: bad sample`."""
    rank, fault = incident.get("rank"), str(incident.get("class") or "incident")
    ranks, nodes = incident.get("ranks") or [], incident.get("nodes") or []
    who = "" if rank is None else f" of {format_ranks(ranks)}" if len(ranks) > 1 else f" of rank {rank}"
    where = f" on node {incident['node']}" if incident.get("node") else ""
    if len(nodes) > 1:
        where = f" on nodes {format_list(nodes, 4)}"
    if who == "" and fault == "node" and where:
        who, where = f" {incident['node']}", ""
    summary = str(incident.get("headline") or "")
    named = format_ranks(ranks) if len(ranks) > 1 else f"rank {rank}"
    if summary and (rank is None or _needs_diagnosis(incident, fault)):
        what = summary.removeprefix(f"{named}: ").removeprefix(f"node {incident.get('node')}: ")
    elif incident.get("exception"):
        message = incident.get("message")
        what = f"{incident['exception']}: {message}" if message else str(incident["exception"])
    elif incident.get("signal"):
        what = f"killed by {incident['signal']}"
    elif incident.get("exit_code") is not None:
        what = f"exit code {incident['exit_code']}"
    else:
        what = summary.removeprefix(f"{named}: ") or str(incident.get("message") or "")
    flat = " ".join(what.split())
    if incident.get("suspicion"):
        fault = "suspected hang" if incident.get("open") or incident.get("unresolved") else "pause"
    return one_line(f"{fault}{who}{where}" + (f": {flat}" if flat else ""))


def _needs_diagnosis(incident: dict[str, Any], fault: str) -> bool:
    """Whether the exit status does not explain the fault, as with a hang, node loss, early exit or OOM kill."""
    if fault in {"hang", "node", "preemption"} or incident.get("code") in {*DEVICE_CODES, ErrorCode.NATIVE_ABORT}:
        return True
    return not incident.get("exception") and (incident.get("exit_code") == 0 or fault in {"oom", "disk"})


def _find_fatal_incident(status: dict[str, Any], incidents: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the incident that ended the job: the one that the status names, or the last."""
    named = [i for i in incidents if i.get("id") is not None and i.get("id") == status.get("incident")]
    return named[0] if named else incidents[-1]


def format_steps(attempt: dict[str, Any]) -> str:
    """Format the steps that an attempt completed. The first is unknown if the coordinator was down then."""
    first, last = attempt.get("first_step"), attempt.get("completed_step", attempt.get("last_step"))
    if first and attempt.get("end_unseen"):
        return f"steps from {first}"
    return "" if not last or last < (first or 0) else f"steps {first}-{last}" if first else f"steps to {last}"


def format_origin(attempt: dict[str, Any]) -> str:
    """Format where an attempt resumed and which checkpoints it had to skip, as a suffix for its line."""
    resumed = attempt.get("resumed_from")
    text = f", from step {resumed.get('step')} ({resumed.get('tier')})" if isinstance(resumed, dict) else ""
    if text:
        text += describe_checks(attempt.get("resume_checks") or {"weights": attempt.get("resume_verified")})
    if attempt.get("started_over"):
        text = ", started over"
    if names := [str(one.get("path")).rpartition("/")[2] for one in attempt.get("skipped") or []]:
        text += f", skipped unusable {format_list(names, 1)}"
    return text


def format_attempt(attempt: dict[str, Any]) -> str:
    """`attempt 2: fault, steps 101-130, from step 100 (memory), verified, incident 2, 28s`."""
    how = attempt.get("outcome")
    steps = format_steps(attempt) or ("no step" if how else "no step yet")
    if attempt.get("watched") is False:
        steps = "steps not watched"
    caused = f", {attempt['cause']}" if attempt.get("cause") else ""
    lasted = f", {format_duration(attempt['duration_s'])}" if attempt.get("duration_s") is not None else ""
    return f"attempt {attempt.get('attempt')}: {how or 'running'}, {steps}{format_origin(attempt)}{caused}{lasted}"


def _log(run_dir: str, fatal: dict[str, Any], attempts: list[Any]) -> str:
    last = attempts[-1].get("attempt", len(attempts)) if attempts else 0
    if fatal.get("rank") is not None:
        return f"{run_dir}/logs/attempt-{fatal.get('attempt') or last}/rank-{fatal['rank']}.jsonl"
    return f"{run_dir}/logs/attempt-{last}/" if last else run_dir


def _rows(label: str, texts: list[str]) -> list[str]:
    """Format rows with the label on the first only."""
    return [_row("" if n else label, text) for n, text in enumerate(texts)]


def _wrapped(prefix: str, text: str) -> list[str]:
    """Continue a long text on further lines, because its end may hold the explanation."""
    return textwrap.wrap(
        one_line(text, _WRAPPED_LINES * _LONGEST),
        _LONGEST,
        initial_indent=prefix,
        subsequent_indent=" " * (_WIDTH + 2),
        break_on_hyphens=False,
        max_lines=_WRAPPED_LINES,
        placeholder=" …",
    )


def _row(label: str, text: str) -> str:
    return f"  {label:<{_WIDTH}}{one_line(text, _LONGEST - _WIDTH - 2)}"
