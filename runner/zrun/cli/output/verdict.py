"""Formats a finished job's verdict in at most 30 lines: root cause, consequences and log locations.

A verdict is a title line and rows, each with a label such as `where`, `attempts` or `next`. The *fatal* incident is the
one that failed the job. An incident with `suspicion` is no fault, but a pause that looked like a hang.

The sections and their main labels are:

    cause      where, at, stack, why, others   the evidence for the fatal incident
    decision   decided                         why the job was not restarted
    history    first, attempts, survived       earlier attempts and faults
    warnings   skipped, bad loss, lost, risks  what may have affected the result; the findings follow
    places     logs, evidence, saved, resume   where to look, and what is saved
    advice     next                            the command that continues the job
"""

import os
import re
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Final

from zrun.cli.output.attempt_text import format_attempts
from zrun.cli.output.console import clean, one_line
from zrun.cli.output.incident_text import describe, format_evidence, headline
from zrun.cli.output.long_errors import complete_error, wrap_error
from zrun.cli.output.resume_notice import describe_resume_point
from zrun.cli.output.slowness import finding_text
from zrun.cli.output.verdict_rows import LABEL_WIDTH, LINE_WIDTH, row, rows, wrapped
from zrun.core.batches.bad_samples import batches_among, samples_among
from zrun.core.diagnosis.risks import NOT_RESUMED, TRAINING_FAULTS
from zrun.core.resume_advice import spell_out
from zrun.core.resume_point import ResumeKind
from zrun.core.states import FINAL, REQUESTED, FaultClass, JobState
from zrun.core.strings.formatting import format_list
from zrun.decisions.views.account import is_notable, name_skipped, without_cause
from zrun.decisions.views.schema import (
    AttemptStatus,
    AttemptSummary,
    BadLossStatus,
    IncidentSummary,
    JobVerdict,
    ResumePointStatus,
    RiskStatus,
    SavedStatus,
)

LONGEST: Final = 30
"""The most lines in a verdict."""
_MAX_FINDINGS: Final = 4
_MAX_FAULTS: Final = 3
_MAX_TRAINING_FAULTS: Final = 2
_ERROR_LINES: Final = 10

_FileCheck = Callable[[str], bool]


def format_verdict(
    status: JobVerdict, run_dir: str, command: str = "", is_deleted: _FileCheck | None = None
) -> list[str]:
    """Format the verdict from verdict.json or a finished job's status. `command` is the one that the user typed."""
    fatal = _find_fatal_incident(status)
    reason = status["reason"] or "no reason was given"
    # A command that has chosen its own exit status has not crashed, so there is no evidence to show.
    if fatal is not None and own_status(status):
        ending = [
            *_format_warnings(status),
            *_format_findings(status),
            *_format_places(status, None, run_dir, is_deleted),
        ]
        return [f"{status['job']}: {fatal['headline']}", *ending]

    title = f"{status['job']} {status['state']}: "
    cause = wrapped(title, reason if fatal is None else describe(fatal))
    if fatal is not None and (error := complete_error(describe(fatal), fatal["message"])):
        cause = wrap_error(title, error, indent=LABEL_WIDTH + 2, width=LINE_WIDTH, max_lines=_ERROR_LINES)
    decision = ""
    if fatal is not None:
        cause += format_evidence(fatal, _find_origin(status, fatal))
        decision = without_cause(reason, fatal["headline"])

    rest = [
        *wrapped(f"  {'decided':<{LABEL_WIDTH}}", decision),
        *_format_history(status, fatal),
        *_format_warnings(status),
        *_format_findings(status),
        *_format_places(status, fatal, run_dir, is_deleted),
        *_format_next(status, command),
    ]
    return [*cause[: max(1, LONGEST - len(rest))], *rest]  # only the cause, the longest section, is cut to fit


def format_ending(
    status: JobVerdict, run_dir: str, command: str = "", is_deleted: _FileCheck | None = None
) -> list[str]:
    """Format the verdict for the console that has followed the job. One line tells of an uneventful success."""
    lines = format_verdict(status, run_dir, command, is_deleted)
    is_uneventful = len(status["attempts"]) == 1 and not (_format_warnings(status) or _format_findings(status))
    has_faults = any(not incident["suspicion"] for incident in status["incidents"])
    if status["state"] != JobState.SUCCEEDED or not is_uneventful or has_faults:
        return lines
    return wrapped(f"{status['job']} {status['state']}: ", status["reason"])


def own_status(status: JobVerdict) -> int:
    """Return the status with which a command has chosen to end, or 0."""
    fatal = _find_fatal_incident(status)
    return (fatal["exit_code"] or 0) if fatal is not None and fatal["class"] == FaultClass.EXIT else 0


def _format_history(status: JobVerdict, fatal: IncidentSummary | None) -> list[str]:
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
    remaining = []
    refusals = []
    for fault in faults:
        if fault["class"] == "preemption" and fault["recovered_s"] is None:
            continue  # the whole job was preempted, which is no fault
        if fault["class"] == FaultClass.REFUSAL:  # a way to resume did not work, so the attempt was given up
            refusals.append(fault)
        elif _has_got_past(status, fault):
            survived.append(fault)
        else:
            remaining.append(fault)

    lines = [*_list_faults("survived", survived), *_list_faults("faults", remaining)]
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
    """Name the first and the last two different ones in one row, and count the others."""
    headlines = list(dict.fromkeys(map(describe, faults)))
    if len(headlines) > _MAX_FAULTS:
        latest = headlines[-(_MAX_FAULTS - 1) :]
        headlines = [headlines[0], *latest, f"and {len(headlines) - _MAX_FAULTS} more"]
    return [row(label, "; ".join(headlines))] if headlines else []


def _format_warnings(status: JobVerdict) -> list[str]:
    """Format what may have affected the job's result, whether or not it succeeded."""
    lines = []
    if appended_files := status["appended_twice"]:
        folder = os.path.commonpath([path.rpartition("/")[0] or "/" for path in appended_files])
        names = f"{', '.join(os.path.relpath(path, folder) for path in appended_files)} (in {folder})"
        lines.append(row("repeated", f"several attempts appended to these files, so rows may be duplicated: {names}"))

    # `quarantined` lists the samples and batches that the job leaves out. `skipped_data` describes some of them.
    if replaced := samples_among(status["quarantined"]):
        lines.append(row("replaced", f"could not be read: {', '.join(sample.label for sample in replaced)}"))
    for description in status["skipped_data"].values():
        lines += wrapped(f"  {'skipped':<{LABEL_WIDTH}}", description)
    if skipped := [entry for entry in batches_among(status["quarantined"]) if entry not in status["skipped_data"]]:
        lines.append(row("skipped", ", ".join(map(name_skipped, skipped))))

    suspicions = [incident for incident in status["incidents"] if incident["suspicion"] and is_notable(incident, None)]
    if stalls := [incident for incident in suspicions if incident["unresolved"]]:
        lines.append(row("stalled", headline(stalls[-1])))
    if pauses := sum(not incident["unresolved"] for incident in suspicions):
        lines.append(row("pauses", f"{pauses} looked like a hang but did not count as a fault: see `zrun incidents`"))

    if losses := status["bad_losses"]:
        loss = losses[-1]
        course = f"{loss['value']} at step {loss['step']}"
        if loss["lasting"]:
            course += ", and not finite from then on"
        lines.append(f"  {'bad loss':<{LABEL_WIDTH}}{one_line(course)}{clean(format_way_back(status, loss))}")
    return [*lines, *_format_risks(status)]


def _format_risks(status: JobVerdict) -> list[str]:
    """Name what has gone wrong already, and count what may only affect a resume."""
    training_faults = [risk for risk in status["resume_risks"] if risk["code"] in TRAINING_FAULTS]
    risks = [risk for risk in status["resume_risks"] if risk["code"] not in TRAINING_FAULTS]
    lines = [row("training", f"may be wrong: {risk['what']}") for risk in training_faults[:_MAX_TRAINING_FAULTS]]
    if lost := [attempt for attempt in status["attempts"] if attempt["lost_work"]]:
        lines.append(row("lost", describe_lost_work(status["attempts"], lost)))
        risks = [risk for risk in risks if risk["code"] != NOT_RESUMED]  # the row above has said that
    if risks:
        lines.append(row("risks", f"{len(risks)} found; a resume may not be exact: see `zrun status`"))
    return lines


def describe_lost_work(attempts: Sequence[AttemptSummary], lost: Sequence[AttemptSummary]) -> str:
    """Say that the `lost` attempts have begun at step 1 again, and what that has cost."""
    numbers = [str(attempt["attempt"]) for attempt in lost]
    which = f"attempt {numbers[0]}" if len(numbers) == 1 else f"attempts {format_list(numbers, 5)}"
    text = f"{which} started over from step 1"
    if any(attempt["started_over"] for attempt in lost):
        text += f", without the checkpoint [{NOT_RESUMED}]"
    elif any(attempt["resumed_step"] is None for attempt in lost):
        text += ", unless the script loaded a checkpoint that zrun does not recognize"

    earlier = [attempt for attempt in attempts if attempt["attempt"] < lost[-1]["attempt"]]
    reached = max((attempt["completed_step"] or 0 for attempt in earlier), default=0)
    # With `end_unseen`, zrun's processes were lost with the attempt, which may have got further than is known.
    bound = "at least " if any(attempt["end_unseen"] for attempt in earlier) else ""
    return f"{text}; the job had reached {bound}step {reached}" if reached else text


def _format_findings(status: JobVerdict) -> list[str]:
    """Repeat the latest findings. Those that still held at the end take precedence."""
    findings = sorted(status["findings"], key=lambda finding: finding["current"])
    fatal = _find_fatal_incident(status)
    # If a leak has failed the job, the title says so. The finding that forecast it is then left out.
    if fatal is not None and (growth := fatal["growth"]):
        findings = [finding for finding in findings if finding["code"] != f"{growth['resource']}-grows"]
    return [row(finding["topic"], finding_text(finding)) for finding in findings[-_MAX_FINDINGS:]]


def _format_places(
    status: JobVerdict, fatal: IncidentSummary | None, run_dir: str, is_deleted: _FileCheck | None
) -> list[str]:
    """Say where the logs, the evidence and a failed job's checkpoint are. Paths are not truncated."""
    places = {"logs": _log_path(run_dir, fatal, status)}
    if fatal is not None and run_dir.startswith("/"):
        places["evidence"] = f"{run_dir}/incidents/{fatal['id'] or 1:04d}"
    if is_deleted is not None:
        places = {label: path for label, path in places.items() if not is_deleted(path)}
        places = {"logs": run_dir} | places  # a rank that has never started has no log, but its agent does
    lines = [f"  {label:<{LABEL_WIDTH}}{path}" for label, path in places.items()]

    if status["state"] == JobState.FAILED and status["saved"]:
        lines += _format_saved(status["saved"], status["job"])
    point = status["resume_point"]
    if point and _needs_resume_row(status["state"], point):
        lines += wrapped(f"  {'resume':<{LABEL_WIDTH}}", describe_resume_point(point, "the job would"))
    return lines


def _needs_resume_row(state: str, point: ResumePointStatus) -> bool:
    """Return whether to warn that a resume would start over, or after a failure, that it would lack some state.

    A stopped or preempted job that has a save needs no row, because its reason already says what a resume would do.
    """
    starts_over = point["source"] == ResumeKind.START
    if state == JobState.FAILED:
        return starts_over or bool(point["missing"])
    has_save = bool(point["path"])  # one of the script's own, even if a resume would not load it
    return state in {JobState.STOPPED, JobState.PREEMPTED} and starts_over and not has_save


def _format_next(status: JobVerdict, command: str) -> list[str]:
    if status["state"] not in {JobState.FAILED, JobState.STOPPED, JobState.PREEMPTED}:
        return []
    prefix = f"  {'next':<{LABEL_WIDTH}}"
    hint = status["hint"] or f"zrun resume {status['job']}"
    if command and (spelled := spell_out(hint, command)) != hint:
        return [prefix + clean(spelled)]  # whole and on one line, so that it can be copied
    return wrapped(prefix, hint)


def _format_saved(saved: SavedStatus, job: str) -> list[str]:
    """Name a failed job's newest checkpoint, and how to get the weights out of one of zrun's."""
    by_whom = "by the script " if saved["tier"] == "script" else ""
    lines = [f"  {'saved':<{LABEL_WIDTH}}step {saved['step']}, {by_whom}in {clean(saved['path'])}"]
    if saved["tier"] == "disk":
        lines.append(row("weights", f"zrun ckpt export {job} --model --format torch"))
    return lines


def format_way_back(status: JobVerdict, loss: BadLossStatus) -> str:
    """Say how to return to before a non-finite loss, as a suffix for its line."""
    text = ""
    if loss["checkpoint"] is not None:
        stop = "" if status["state"] in FINAL else "stop the job and "
        text = f"; to go back, {stop}run `zrun resume {status['job']} --step {loss['checkpoint']}`"
    if (save := loss["script_save"]) and save["step"] > (loss["checkpoint"] or 0):
        # A step's loss is computed with the weights that the step before has left.
        doubt = ", and may already hold the bad weights" if save["step"] == loss["step"] - 1 else ""
        text += f"; the script's save of step {save['step']} is in {save['path']}{doubt}"
    return text


def risk_lines(risk: RiskStatus) -> list[str]:
    """Format a resume risk and its hint for a terminal."""
    from zrun.wire.risks import MAX_TEXT_LENGTH  # imports msgspec, which `zrun status` rarely needs

    hint = [f"  hint: {one_line(risk['hint'], MAX_TEXT_LENGTH)}"] if risk["hint"] else []
    return [f"resume risk [{one_line(risk['code'])}]: {one_line(risk['what'], MAX_TEXT_LENGTH)}", *hint]


def _find_origin(status: JobVerdict, fatal: IncidentSummary) -> IncidentSummary:
    """Return the incident in which the fatal error first came."""
    return next((incident for incident in status["incidents"] if incident["id"] == fatal["first_incident"]), fatal)


def _find_fatal_incident(status: JobVerdict) -> IncidentSummary | None:
    """Return the incident that failed the job: the one that the status names, or the last."""
    incidents = status["incidents"]
    if status["state"] != JobState.FAILED or status["incident"] is None or not incidents:
        return None
    return next((incident for incident in reversed(incidents) if incident["id"] == status["incident"]), incidents[-1])


def _log_path(run_dir: str, fatal: IncidentSummary | None, status: JobVerdict) -> str:
    """Return the path of the failed rank's log, or else of the last attempt's logs."""
    attempts = status["attempts"]
    last = (attempts[-1]["attempt"] or len(attempts)) if attempts else 0
    if fatal is not None and fatal["rank"] is not None and not fatal["paths"]:
        return f"{run_dir}/logs/attempt-{fatal['attempt'] or last}/rank-{fatal['rank']}.jsonl"
    return f"{run_dir}/logs/attempt-{last}/" if last else run_dir
