"""Formats a finished job's verdict in at most 30 lines: root cause, consequences and log locations.

A verdict is a title line and rows, each with a label such as `where`, `attempts` or `next`. `format_verdict` lists the
sections in order. The *fatal* incident is the one that failed the job. `zrun status` and `zrun incidents` share the
formats of attempts and incidents.

The sections and their main labels are:

    cause      where, at, stack, why, others   the evidence for the fatal incident
    decision   decided                         why the job was not restarted
    history    first, attempts, survived       earlier attempts and faults
    warnings   skipped, bad loss, lost, risks  what may have affected the result; the findings follow
    places     logs, evidence, saved, resume   where to look, and what is saved
    advice     next                            the command that continues the job

Three fields mark special incidents. With `suspicion`, it is a pause that looked like a hang, and no fault. With
`paths`, the ranks took different paths through the script, so no single rank is to blame. With `growth`, a growing use
of a resource is the likely cause. A job's `quarantined` entries are the batches and samples that it leaves out.
"""

import os
import re
import textwrap
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from typing import Final

from zrun.cli.output.console import clean, format_duration, one_line
from zrun.cli.output.long_errors import complete_error, wrap_error
from zrun.cli.output.resume_notice import describe_resume_point
from zrun.cli.output.slowness import finding_text
from zrun.core.batches.bad_samples import batches_among, samples_among
from zrun.core.batches.batch_id import any_batch_at
from zrun.core.diagnosis.device_errors import DEVICE_CODES
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.risks import NOT_RESUMED, TRAINING_FAULTS, describe_checks
from zrun.core.diagnosis.user_code import format_call
from zrun.core.resume_advice import spell_out
from zrun.core.resume_point import ResumeKind
from zrun.core.states import FINAL, REQUESTED, FaultClass, JobState, name_fault
from zrun.core.strings.formatting import format_list, format_ranks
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
_LABEL_WIDTH: Final = 10
_MAX_FINDINGS: Final = 4
_MAX_FRAMES: Final = 4
_MAX_REASONS: Final = 6
_MAX_FAULTS: Final = 3
_MAX_TRAINING_FAULTS: Final = 2
_LAST_LINES: Final = 5
_WRAPPED_LINES: Final = 3
_ERROR_LINES: Final = 10
_LINE_WIDTH: Final = 280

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
    cause = _wrapped(title, reason if fatal is None else _describe(fatal))
    if fatal is not None and (error := complete_error(_describe(fatal), fatal["message"])):
        cause = wrap_error(title, error, indent=_LABEL_WIDTH + 2, width=_LINE_WIDTH, max_lines=_ERROR_LINES)
    decision = ""
    if fatal is not None:
        cause += _format_evidence(fatal, _find_origin(status, fatal))
        decision = without_cause(reason, fatal["headline"])

    rest = [
        *_wrapped(f"  {'decided':<{_LABEL_WIDTH}}", decision),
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
    return _wrapped(f"{status['job']} {status['state']}: ", status["reason"])


def own_status(status: JobVerdict) -> int:
    """Return the status with which a command has chosen to end, or 0."""
    fatal = _find_fatal_incident(status)
    return (fatal["exit_code"] or 0) if fatal is not None and fatal["class"] == FaultClass.EXIT else 0


def _format_history(status: JobVerdict, fatal: IncidentSummary | None) -> list[str]:
    """Format the latest attempts, and the faults other than the one that failed the job."""
    faults = [incident for incident in status["incidents"] if not incident["suspicion"]]
    failed = status["state"] == JobState.FAILED
    lines = []
    if faults and failed and (fatal is None or _signature(faults[0]) != _signature(fatal)):
        first = faults[0]  # the later faults may only be consequences of this one
        place = f"attempt {first['attempt']}" + (f", {first['where']}" if first["where"] else "")
        lines.append(_row("first", f"{place}: {_describe(first)}"))
    # Clearing `cause` keeps the incidents' numbers out of the attempts' rows.
    without_incidents: list[AttemptStatus] = [{**attempt, "cause": None} for attempt in status["attempts"]]
    lines += _rows("attempts", format_attempts(without_incidents, 3))

    # A node's departure without a recovery was the preemption of the whole job.
    others = (
        []
        if failed
        else [fault for fault in faults if fault["class"] != "preemption" or fault["recovered_s"] is not None]
    )
    refusals = [fault for fault in others if fault["class"] == FaultClass.REFUSAL]
    others = [fault for fault in others if fault not in refusals]
    lines += _list_faults("survived", [fault for fault in others if _has_got_past(status, fault)])
    lines += _list_faults("faults", [fault for fault in others if not _has_got_past(status, fault)])
    lines += [_row("refused", fault["headline"]) for fault in refusals[-1:]]
    return lines


def _signature(fault: IncidentSummary) -> tuple[object, ...]:
    """Return a key that is equal for faults that look the same to a reader. Numbers in the message are ignored."""
    if fault["paths"]:  # the ranks took different paths through the script, which may end in various errors
        return tuple(sorted({path["where"] or "" for path in fault["paths"]}))
    message = fault["message"] if fault["exception"] else _describe(fault)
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
    headlines = list(dict.fromkeys(map(_describe, faults)))
    if len(headlines) > _MAX_FAULTS:
        headlines = [headlines[0], *headlines[1 - _MAX_FAULTS :], f"and {len(headlines) - _MAX_FAULTS} more"]
    return [_row(label, "; ".join(headlines))] if headlines else []


def _format_warnings(status: JobVerdict) -> list[str]:
    """Format what may have affected the job's result, whether or not it succeeded."""
    lines = []
    if appended_files := status["appended_twice"]:
        folder = os.path.commonpath([path.rpartition("/")[0] or "/" for path in appended_files])
        names = f"{', '.join(os.path.relpath(path, folder) for path in appended_files)} (in {folder})"
        lines.append(_row("repeated", f"several attempts appended to these files, so rows may be duplicated: {names}"))

    # `quarantined` lists the samples and batches that the job leaves out. `skipped_data` describes some of them.
    if replaced := samples_among(status["quarantined"]):
        lines.append(_row("replaced", f"could not be read: {', '.join(sample.label for sample in replaced)}"))
    for description in status["skipped_data"].values():
        lines += _wrapped(f"  {'skipped':<{_LABEL_WIDTH}}", description)
    if skipped := [entry for entry in batches_among(status["quarantined"]) if entry not in status["skipped_data"]]:
        lines.append(_row("skipped", ", ".join(map(name_skipped, skipped))))

    suspicions = [incident for incident in status["incidents"] if incident["suspicion"] and is_notable(incident, None)]
    lines += [_row("stalled", headline(incident)) for incident in suspicions if incident["unresolved"]][-1:]
    if pauses := sum(not incident["unresolved"] for incident in suspicions):
        lines.append(_row("pauses", f"{pauses} looked like a hang but did not count as a fault: see `zrun incidents`"))

    if losses := status["bad_losses"]:
        loss = losses[-1]
        course = f"{loss['value']} at step {loss['step']}" + (
            ", and not finite from then on" if loss["lasting"] else ""
        )
        lines.append(f"  {'bad loss':<{_LABEL_WIDTH}}{one_line(course)}{clean(format_way_back(status, loss))}")
    return [*lines, *_format_risks(status)]


def _format_risks(status: JobVerdict) -> list[str]:
    """Name what has gone wrong already, and count what may only affect a resume."""
    training_faults = [risk for risk in status["resume_risks"] if risk["code"] in TRAINING_FAULTS]
    risks = [risk for risk in status["resume_risks"] if risk["code"] not in TRAINING_FAULTS]
    lines = [_row("training", f"may be wrong: {risk['what']}") for risk in training_faults[:_MAX_TRAINING_FAULTS]]
    if lost := [attempt for attempt in status["attempts"] if attempt["lost_work"]]:
        lines.append(_row("lost", describe_lost_work(status["attempts"], lost)))
        risks = [risk for risk in risks if risk["code"] != NOT_RESUMED]  # the row above has said that
    if risks:
        lines.append(_row("risks", f"{len(risks)} found; a resume may not be exact: see `zrun status`"))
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
    return [_row(finding["topic"], finding_text(finding)) for finding in findings[-_MAX_FINDINGS:]]


def _format_places(
    status: JobVerdict, fatal: IncidentSummary | None, run_dir: str, is_deleted: _FileCheck | None
) -> list[str]:
    """Say where the logs, the evidence and a failed job's checkpoint are. Paths are not truncated."""
    places = {"logs": _log(run_dir, fatal, status)}
    if fatal is not None and run_dir.startswith("/"):
        places["evidence"] = f"{run_dir}/incidents/{fatal['id'] or 1:04d}"
    if is_deleted is not None:
        places = {label: path for label, path in places.items() if not is_deleted(path)}
        places = {"logs": run_dir} | places  # a rank that has never started has no log, but its agent does
    lines = [f"  {label:<{_LABEL_WIDTH}}{path}" for label, path in places.items()]

    if status["state"] == JobState.FAILED and status["saved"]:
        lines += _format_saved(status["saved"], status["job"])
    point = status["resume_point"]
    if point and _needs_resume_row(status["state"], point):
        lines += _wrapped(f"  {'resume':<{_LABEL_WIDTH}}", describe_resume_point(point, "the job would"))
    return lines


def _needs_resume_row(state: str, point: ResumePointStatus) -> bool:
    """Return whether to warn that a resume would start over, or after a failure, that it would lack some state.

    A stopped or preempted job that has a save needs no row, because its reason already says what a resume would do.
    """
    starts_over = point["source"] == ResumeKind.START
    if state == JobState.FAILED:
        return starts_over or bool(point["missing"])
    return state in {JobState.STOPPED, JobState.PREEMPTED} and starts_over and not point["path"]


def _format_next(status: JobVerdict, command: str) -> list[str]:
    if status["state"] not in {JobState.FAILED, JobState.STOPPED, JobState.PREEMPTED}:
        return []
    prefix = f"  {'next':<{_LABEL_WIDTH}}"
    hint = status["hint"] or f"zrun resume {status['job']}"
    if command and (spelled := spell_out(hint, command)) != hint:
        return [prefix + clean(spelled)]  # whole and on one line, so that it can be copied
    return _wrapped(prefix, hint)


def _format_saved(saved: SavedStatus, job: str) -> list[str]:
    """Name a failed job's newest checkpoint, and how to get the weights out of one of zrun's."""
    by_whom = "by the script " if saved["tier"] == "script" else ""
    lines = [f"  {'saved':<{_LABEL_WIDTH}}step {saved['step']}, {by_whom}in {clean(saved['path'])}"]
    if saved["tier"] == "disk":
        lines.append(_row("weights", f"zrun ckpt export {job} --model --format torch"))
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


def _describe(incident: IncidentSummary) -> str:
    """Return the incident's description, or its headline: releases up to 0.4.0 have stored no description."""
    return incident["description"] or headline(incident)


def _find_origin(status: JobVerdict, fatal: IncidentSummary) -> IncidentSummary:
    """Return the incident in which the fatal error first came."""
    return next((incident for incident in status["incidents"] if incident["id"] == fatal["first_incident"]), fatal)


def _format_step(incident: IncidentSummary, description: str) -> list[str]:
    """Name the step, unless `description` does, and its samples."""
    lines = []
    first, last = incident["step_range"] or (0, 0)
    if first != last:
        lines.append(_row("at", f"one of steps {first}-{last}"))
    elif incident["after_step"]:
        lines.append(_row("after", f"step {incident['after_step']}"))
    elif incident["step"] and not re.search(rf"\bstep {incident['step']}\b", description):
        lines.append(_row("at", f"step {incident['step']}"))

    # A leak ends the job on whichever batch comes next.
    if incident["samples"] and incident["rank"] is not None and incident["growth"] is None:
        lines.append(_row("data", f"rank {incident['rank']} had {incident['samples']}"))
    return lines


def _format_evidence(incident: IncidentSummary, origin: IncidentSummary) -> list[str]:
    """Format what the verdict's first line leaves out. `origin` is the incident in which the same error first came."""
    if incident["paths"]:
        return _rows("where", incident["details"])

    description = _describe(incident)
    frames = incident["frames"][-_MAX_FRAMES:]
    # `where` is the line in the user's code, and `inside` what that line has called. Each is shown only once.
    where = incident["where"]
    inside = incident["inside"] if incident["inside"] and incident["inside"] not in description else None
    lines = []
    if where and where not in description and not (frames and f"{where} in " in frames[-1]):
        lines.append(_row("where", format_call(where, inside)))
    elif frames and inside:
        frames.append(f"inside {inside}")

    step_rows = _format_step(origin, description)
    if step_rows and origin["message"] != incident["message"]:  # the message may name a later step or its file
        step_rows[0] += f", in attempt {origin['attempt']}; the message above is from attempt {incident['attempt']}"
    lines += step_rows

    # An incident from release 0.4.0 or earlier has no description, and gives its reasons only in `because`.
    reasons = incident["details"] if incident["description"] else incident["because"]
    return [*lines, *_rows("stack", frames), *_rows("why", reasons[:_MAX_REASONS]), *_format_aftermath(incident)]


def format_cause(incident: IncidentSummary) -> list[str]:
    """Format an incident's root cause in full, for `zrun incidents`."""
    if incident["paths"] and incident["description"]:
        return [
            _row("because", incident["description"]),
            *_rows("where", incident["details"]),
            *_rows("why", incident["because"][:_MAX_REASONS]),
        ]

    lines = [_row("because", headline(incident))]
    if error := complete_error(headline(incident), incident["message"]):
        lines = wrap_error(_row("because", ""), error, indent=_LABEL_WIDTH + 2, width=_LINE_WIDTH)
    if incident["where"] and incident["where"] not in lines[0]:
        lines.append(_row("where", format_call(incident["where"], incident["inside"])))

    step = {"after step": incident["after_step"]} if incident["after_step"] else {"step": incident["step"]}
    place = {**step, "batch": incident["batch"], "collective": incident["collective"]}
    at = [f"{name} {value}" for name, value in place.items() if value is not None]
    first, last = incident["step_range"] or (0, 0)
    if first != last:
        at = [f"one of steps {first}-{last}"]
    if at:
        lines.append(_row("at", ", ".join(at)))

    lines += _rows("stack", incident["frames"][-_MAX_FRAMES:])
    return [*lines, *_rows("why", incident["because"][:_MAX_REASONS]), *_format_aftermath(incident)]


def _format_aftermath(incident: IncidentSummary) -> list[str]:
    lines = []
    if incident["followed"]:
        lines.append(_row("others", f"{format_ranks(incident['followed'])} ended as a result"))
    has_traceback = incident["exception"] and incident["frames"]  # the last lines repeat it
    if not has_traceback and incident["class"] != FaultClass.OOM:  # the kernel's kill leaves no words
        printed = [line for line in incident["last_lines"] if not line.startswith("zrun: ")]
        lines += _rows("last line", printed[-_LAST_LINES:])
    return lines


def headline(incident: IncidentSummary) -> str:
    """`crash of rank 1 on node a: ValueError: bad sample`."""
    if incident["paths"]:
        return one_line(incident["headline"])  # no rank has crashed, and none is known to be the wrong one
    if incident["class"] in {FaultClass.OOM, FaultClass.DISK} and incident["description"]:
        return one_line(incident["description"])  # "disk of rank 1" would make no sense
    if incident["class"] == FaultClass.NODE and not incident["node"] and incident["headline"]:
        return one_line(incident["headline"])

    fault = name_fault(incident["class"]) or "incident"
    ranks_text = format_ranks(incident["ranks"]) if len(incident["ranks"]) > 1 else f"rank {incident['rank']}"
    who = "" if incident["rank"] is None else f" of {ranks_text}"
    where = f" on node {incident['node']}" if incident["node"] else ""
    if len(incident["nodes"]) > 1:
        where = f" on nodes {format_list(incident['nodes'], 4)}"
    # This gives "node a" instead of "node on node a".
    if fault == "node" and where and not who:
        where = f" {incident['node']}"
    if incident["suspicion"]:
        fault = "suspected hang" if incident["open"] or incident["unresolved"] else "pause"

    description = " ".join(_describe_fault(incident, ranks_text).split())
    return one_line(f"{fault}{who}{where}" + (f": {description}" if description else ""))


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
    if incident["growth"] is not None:
        return True
    if fault in {"hang", "node", "preemption"} or incident["code"] in {*DEVICE_CODES, ErrorCode.NATIVE_ABORT}:
        return True
    return not incident["exception"] and (incident["exit_code"] == 0 or fault in {"oom", "disk"})


def _find_fatal_incident(status: JobVerdict) -> IncidentSummary | None:
    """Return the incident that failed the job: the one that the status names, or the last."""
    incidents = status["incidents"]
    if status["state"] != JobState.FAILED or status["incident"] is None or not incidents:
        return None
    return next((incident for incident in reversed(incidents) if incident["id"] == status["incident"]), incidents[-1])


def format_steps(attempt: AttemptSummary) -> str:
    """Format the steps that an attempt completed. The first is unknown if the coordinator was down then."""
    first = attempt["first_step"]
    last = attempt["completed_step"]
    if first and attempt["end_unseen"]:
        return f"steps from {first}"
    resumed_step = attempt["resumed_from"]["step"] if attempt["resumed_from"] else 0
    if not last or last < (first or resumed_step + 1):
        return ""  # it has completed no step of its own
    if first and all(any_batch_at(step) in attempt["quarantined"] for step in range(first, last + 1)):
        return ""  # all its batches were skipped, which a framework still counts as steps
    if first == last:
        return f"step {last}"
    return f"steps {first}-{last}" if first else f"steps to {last}"


def format_origin(attempt: AttemptSummary, before: AttemptSummary | None = None) -> str:
    """Format where an attempt resumed and which checkpoints it had to skip. `before` is the previous attempt."""
    text = ""
    if attempt["started_over"]:
        text = ", started over"
    elif resumed := attempt["resumed_from"]:
        has_stopped = before is not None and before["outcome"] not in {"fault", "refused"}
        is_clean = before is not None and has_stopped and before["completed_step"] == resumed["step"]
        parts: Mapping[str, bool | None] = attempt["resume_checks"] or {"weights": attempt["resume_verified"]}
        checks = describe_checks(parts, after_clean_stop=is_clean)
        if resumed["step"] and attempt["first_step"] and not checks:
            checks = ", not checked"
        text = f", from step {resumed['step']} ({resumed['tier']}){checks}"

    if sizes := attempt["global_batches"]:
        text += f", global batch {sizes[1]} instead of {sizes[0]}"
    if names := [checkpoint["path"].rpartition("/")[2] for checkpoint in attempt["skipped"]]:
        text += f", skipped unusable {format_list(names, 1)}"
    return text


def format_attempts(attempts: Sequence[AttemptSummary], count: int) -> list[str]:
    """Format the last `count` attempts."""
    pairs = list(zip(attempts, [None, *attempts], strict=False))
    return [format_attempt(attempt, before) for attempt, before in pairs[-count:]]


def format_attempt(attempt: AttemptSummary, before: AttemptSummary | None = None) -> str:
    """`attempt 2: fault, steps 101-130, from step 100 (memory), verified, incident 2, 28s`."""
    outcome = attempt["outcome"]
    steps = format_steps(attempt) or ("no step" if outcome else "no step yet")
    if not attempt["watched"]:
        steps = "steps not watched"
    caused = f", {attempt['cause']}" if attempt["cause"] else ""
    lasted = f", {format_duration(attempt['duration_s'])}" if attempt["duration_s"] is not None else ""
    return (
        f"attempt {attempt['attempt']}: {outcome or 'running'}, {steps}{format_origin(attempt, before)}{caused}{lasted}"
    )


def _log(run_dir: str, fatal: IncidentSummary | None, status: JobVerdict) -> str:
    """Return the path of the failed rank's log, or else of the last attempt's logs."""
    attempts = status["attempts"]
    last = (attempts[-1]["attempt"] or len(attempts)) if attempts else 0
    if fatal is not None and fatal["rank"] is not None and not fatal["paths"]:
        return f"{run_dir}/logs/attempt-{fatal['attempt'] or last}/rank-{fatal['rank']}.jsonl"
    return f"{run_dir}/logs/attempt-{last}/" if last else run_dir


def _rows(label: str, texts: list[str]) -> list[str]:
    """Format rows with the label on the first only."""
    return [_row("" if index else label, text) for index, text in enumerate(texts)]


def _wrapped(prefix: str, text: str) -> list[str]:
    """Continue a long text on further lines, because its end may hold the explanation."""
    return textwrap.wrap(
        one_line(text, _WRAPPED_LINES * _LINE_WIDTH),
        _LINE_WIDTH,
        initial_indent=prefix,
        subsequent_indent=" " * (_LABEL_WIDTH + 2),
        break_on_hyphens=False,
        max_lines=_WRAPPED_LINES,
        placeholder=" …",
    )


def _row(label: str, text: str) -> str:
    return f"  {label:<{_LABEL_WIDTH}}{one_line(text, _LINE_WIDTH - _LABEL_WIDTH - 2)}"
