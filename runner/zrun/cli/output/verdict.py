"""Formats a finished job's verdict in at most 30 lines: root cause, consequences and log locations.

A verdict is a title line and rows, each with a label such as `where`, `attempts` or `next`. The *fatal* incident is the
one that failed the job.

The sections and their main labels are:

    decision   decided                         why the job was not restarted
    cause      where, at, stack, why, others   the evidence for the fatal incident
    history    first, attempts, survived       earlier attempts and faults
    warnings   skipped, bad loss, lost, risks  what may have affected the result; the findings follow
    places     logs, evidence, saved, resume   where to look, and what is saved
    advice     next                            the command that continues the job
"""

from collections.abc import Callable
from signal import Signals
from typing import Final

from zrun.cli.output.console import escape_control_characters
from zrun.cli.output.incident_text import describe, format_evidence
from zrun.cli.output.long_errors import complete_error, wrap_error
from zrun.cli.output.resume_notice import describe_resume_point
from zrun.cli.output.slowness import finding_text
from zrun.cli.output.verdict_history import format_history
from zrun.cli.output.verdict_rows import LABEL_WIDTH, LINE_WIDTH, row, rows, wrapped
from zrun.cli.output.verdict_warnings import format_warnings
from zrun.core.resume_advice import spell_out
from zrun.core.resume_point import ResumeKind
from zrun.core.states import FaultClass, JobState
from zrun.decisions.views.account import without_cause
from zrun.decisions.views.schema import IncidentSummary, JobVerdict, ResumePointStatus, SavedStatus

LONGEST: Final = 30
"""The most lines in a verdict."""
_MAX_FINDINGS: Final = 4
_ERROR_LINES: Final = 10

_FileCheck = Callable[[str], bool]


def format_verdict(
    status: JobVerdict, run_dir: str, command: str = "", is_deleted: _FileCheck | None = None
) -> list[str]:
    """Format the verdict from verdict.json or a finished job's status.

    `command` is the one that the user typed. For a remote job, `run_dir` is no path, but the text `zrun logs JOB`.
    Paths for which `is_deleted` holds are not shown.
    """
    fatal = find_fatal_incident(status)
    if fatal is not None and command_exit_status(status):
        return _format_own_exit(status, fatal, run_dir, is_deleted)

    reason = status["reason"] or "no reason was given"
    title = f"{status['job']} {status['state']}: "
    if fatal is None:
        cause = wrapped(title, reason)
        decision = []
        evidence = []
    else:
        cause = _format_error(title, fatal, status["job"])
        decision = wrapped(f"  {'decided':<{LABEL_WIDTH}}", without_cause(reason, fatal["headline"]))
        evidence = format_evidence(fatal, _find_origin(status, fatal))

    rest = [
        *format_history(status, fatal),
        *format_warnings(status),
        *_format_findings(status),
        *_format_places(status, fatal, run_dir, is_deleted),
        *_format_next(status, command),
    ]
    # Only the cause and its evidence, the longest section, are cut to fit.
    room = max(1, LONGEST - len(decision) - len(rest))
    return [*cause[:room], *decision, *evidence[: max(0, room - len(cause))], *rest]


def format_ending(
    status: JobVerdict, run_dir: str, command: str = "", is_deleted: _FileCheck | None = None
) -> list[str]:
    """Format the verdict for the console that has followed the job. One line tells of an uneventful success."""
    lines = format_verdict(status, run_dir, command, is_deleted)
    is_uneventful = len(status["attempts"]) == 1 and not (format_warnings(status) or _format_findings(status))
    # An incident with `suspicion` is only a pause that looked like a hang.
    has_faults = any(not incident["suspicion"] for incident in status["incidents"])
    if status["state"] == JobState.SUCCEEDED and is_uneventful and not has_faults:
        return wrapped(f"{status['job']} {status['state']}: ", status["reason"])
    return lines


def command_exit_status(status: JobVerdict) -> int:
    """Return the status with which a command has chosen to end, as by `exit 3` in its shell script, or else 0."""
    fatal = find_fatal_incident(status)
    return (fatal["exit_code"] or 0) if fatal is not None and fatal["class"] == FaultClass.EXIT else 0


def program_exit_status(status: JobVerdict) -> int:
    """Return the status that a shell would have got from the process that failed the job, or 0 if that is unknown."""
    fatal = find_fatal_incident(status)
    if fatal is None:
        return 0
    if number := Signals.__members__.get(fatal["signal"] or ""):
        return 128 + number
    return fatal["exit_code"] or 0


def _format_own_exit(
    status: JobVerdict, fatal: IncidentSummary, run_dir: str, is_deleted: _FileCheck | None
) -> list[str]:
    """Format the verdict of a command that has chosen its exit status. It has not crashed, so there is no evidence."""
    ending = [
        *rows("why", fatal["details"]),
        *format_warnings(status),
        *_format_findings(status),
        *_format_places(status, None, run_dir, is_deleted),
    ]
    return [f"{status['job']}: {fatal['headline']}", *ending]


def _format_error(title: str, fatal: IncidentSummary, job: str) -> list[str]:
    """Describe the fatal incident after the title, with more of the error's message if the description has cut it."""
    if error := complete_error(describe(fatal), fatal["message"]):
        return wrap_error(title, error, indent=LABEL_WIDTH + 2, width=LINE_WIDTH, max_lines=_ERROR_LINES, job=job)
    return wrapped(title, describe(fatal))


def _format_findings(status: JobVerdict) -> list[str]:
    """Repeat the latest findings. Those that still held at the end take precedence."""
    findings = sorted(status["findings"], key=lambda finding: finding["current"])
    fatal = find_fatal_incident(status)
    # If a leak has failed the job, the title says so. The finding that forecast it is then left out.
    if fatal is not None and (growth := fatal["growth"]):
        findings = [finding for finding in findings if finding["code"] != f"{growth['resource']}-grows"]
    return [row(finding["topic"], finding_text(finding)) for finding in findings[-_MAX_FINDINGS:]]


def _format_places(
    status: JobVerdict, fatal: IncidentSummary | None, run_dir: str, is_deleted: _FileCheck | None
) -> list[str]:
    """Say where the logs, the evidence and a failed job's checkpoint are. Paths are not truncated."""
    places = {"logs": _log_path(run_dir, fatal, status)}
    if fatal is not None and run_dir.startswith("/"):  # a remote job has no folder to point to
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
    # `spell_out` changes only a hint that asks for the same command again, to which it adds that command.
    if command and (spelled := spell_out(hint, command)) != hint:
        return [prefix + escape_control_characters(spelled)]  # whole and on one line, so that it can be copied
    if "`zrun resume --set " in hint:  # so long a command would be broken in two
        return [prefix + escape_control_characters(hint)]
    return wrapped(prefix, hint)


def _format_saved(saved: SavedStatus, job: str) -> list[str]:
    """Name a failed job's newest checkpoint, and how to get the weights out of one of zrun's."""
    by_whom = "by the script " if saved["tier"] == "script" else ""
    lines = [f"  {'saved':<{LABEL_WIDTH}}step {saved['step']}, {by_whom}in {escape_control_characters(saved['path'])}"]
    if saved["tier"] == "disk":
        lines.append(row("weights", f"zrun ckpt export {job} --model --format torch"))
    return lines


def _find_origin(status: JobVerdict, fatal: IncidentSummary) -> IncidentSummary:
    """Return the incident in which the fatal error first came."""
    return next((incident for incident in status["incidents"] if incident["id"] == fatal["first_incident"]), fatal)


def find_fatal_incident(status: JobVerdict) -> IncidentSummary | None:
    """Return the incident that failed the job: the one that the status names, or the last."""
    incidents = status["incidents"]
    if status["state"] != JobState.FAILED or status["incident"] is None or not incidents:
        return None
    return next((incident for incident in reversed(incidents) if incident["id"] == status["incident"]), incidents[-1])


def _log_path(run_dir: str, fatal: IncidentSummary | None, status: JobVerdict) -> str:
    """Return the path of the failed rank's log, or else of the last attempt's logs."""
    attempts = status["attempts"]
    last = (attempts[-1]["attempt"] or len(attempts)) if attempts else 0
    # With `paths`, the ranks have taken different ways through the script, which no single rank's log shows.
    if fatal is not None and fatal["rank"] is not None and not fatal["paths"]:
        return f"{run_dir}/logs/attempt-{fatal['attempt'] or last}/rank-{fatal['rank']}.jsonl"
    return f"{run_dir}/logs/attempt-{last}/" if last else run_dir
