"""Recognizes a job that cannot get as far as its first step, however often it is started.

A missing import or a wrong argument fails in every attempt, so a retry only delays the report. blame.py asks here, and
counts such a failure as a bug.
"""

from typing import Final

from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.states import FaultClass
from zrun.decisions.job.state import AttemptRecord, Incident, Job
from zrun.decisions.root_cause.classify import root_cause_weight, short_type
from zrun.decisions.root_cause.excerpt import raised_by_import
from zrun.decisions.root_cause.verdict import Verdict

_PHASES_BEFORE_STEPS: Final = frozenset({None, "boot", "setup"})
"""None means that the failure names no phase."""
_USAGE_EXIT: Final = 2
"""The exit code with which argparse refuses a command line."""
SCRIPT_ERRORS: Final = frozenset(
    {
        "ImportError",
        "ModuleNotFoundError",
        "SyntaxError",
        "IndentationError",
        "TabError",
        "NameError",
        "FileNotFoundError",
    }
)
"""Exceptions that indicate a broken script if they occur before its first step."""


def describe_start_error(job: Job, attempt: AttemptRecord, incident: Incident, verdict: Verdict) -> str:
    """Return why another attempt would fail in the same way, or "" if it might succeed."""
    if verdict.fault is FaultClass.SETUP:
        return "not retried: setup failed, and the same commands would fail again"
    failure = verdict.failure
    if failure is None:
        return ""
    failed_at_start = _never_began(job, attempt) or _failed_while_loading(job, attempt, failure)
    if not failed_at_start:
        return ""

    if _is_script_error(failure):
        return f"not retried: {short_type(failure)} before the first step indicates an error in the script"
    if _raised_by_all(job, attempt, incident, failure):
        return "not retried: every rank failed in the same way before the first step, which points to a bug"
    return ""


def _never_began(job: Job, attempt: AttemptRecord) -> bool:
    """Return whether the job has completed no step, and none of its attempts counts as started.

    An attempt gets its `started_at` once every rank has completed a step. Some scripts have no steps, so it also gets
    one after running for a while without any.
    """
    return job.best_step == 0 and attempt.completed == 0 and all(other.started_at is None for other in job.attempts)


def _failed_while_loading(job: Job, attempt: AttemptRecord, failure: Failure) -> bool:
    """Return whether a script failed in its imports or arguments, after so long that it counted as started.

    Other errors do not qualify, because a script without steps may have been working for hours.
    """
    has_stepped = job.best_step or attempt.completed or attempt.first_step
    has_earlier_start = any(other.started_at is not None for other in job.attempts if other is not attempt)
    if has_stepped or has_earlier_start:
        return False

    bad_arguments = failure.exit_code == _USAGE_EXIT and any(": error: " in line for line in failure.last_lines)
    return _is_script_error(failure) or raised_by_import(failure.traceback) or bad_arguments


def _is_script_error(failure: Failure) -> bool:
    name = short_type(failure)
    if failure.step or name not in SCRIPT_ERRORS or failure.phase not in _PHASES_BEFORE_STEPS:
        return False
    # A missing file counts only in the phase "boot", before the script runs. Later it may be data on storage that is
    # briefly unavailable, so a retry may succeed.
    return name != "FileNotFoundError" or failure.phase == "boot"


def _raised_by_all(job: Job, attempt: AttemptRecord, incident: Incident, failure: Failure) -> bool:
    """Return whether the script failed in the same way on every rank before the first step."""
    if failure.kind not in {FailureKind.RAISED, FailureKind.EXITED}:  # a kill, for example, need not recur
        return False
    if failure.step or failure.phase not in _PHASES_BEFORE_STEPS:
        return False
    # A plain loop still reports the phase "setup" during step 1. A failure whose `data` names a batch was in that step.
    if failure.data is not None:
        return False

    # Count only failures of the same weight: a rank that has merely lost its connection to the failed one has another.
    alike = [other for other in incident.failures if root_cause_weight(other) is root_cause_weight(failure)]
    failed_ranks = {other.rank for other in alike if _signature(other) == _signature(failure)}
    world_size = _count_ranks(job, attempt)
    return world_size is not None and len(failed_ranks) >= world_size


def _count_ranks(job: Job, attempt: AttemptRecord) -> int | None:
    """Return the attempt's number of ranks, or None if that is not known yet."""
    reported = attempt.world_size  # None until every node has reported its ranks
    nproc = job.spec.nproc_per_node if job.spec is not None else 0
    if not isinstance(nproc, int):  # with a word such as "auto", only the nodes know the number
        return reported
    planned = sum(assignment.nproc or nproc for assignment in attempt.assignments)
    return max(planned, reported or 0)  # the script may have started further ranks


def _signature(failure: Failure) -> tuple[str | None, str | None, int | None]:
    return failure.exception, failure.where, failure.exit_code
