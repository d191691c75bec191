"""Keeps a restart from repeating a whole training because of an error that has followed it.

A *late error* is the script's own, and comes before it has gone on to another training batch, as from a bug in its
last lines. Only the ranks know the script's saves, so they start again, and are told of the error. If the script had
saved weights after that step, and cannot be expected to resume or loads nothing, they end the job.
"""

from typing import Final

from msgspec.structs import replace

from zrun.core.diagnosis.failure import FailureKind
from zrun.core.diagnosis.outage import Outage
from zrun.core.diagnosis.risks import FILES_EDITED, NOT_PUT_BACK, PUT_BACK, TRAINING_REPEATED
from zrun.core.states import FaultClass
from zrun.decisions.job.recovery.error_patterns import Occurrence, is_script_exception
from zrun.decisions.job.recovery.requests import asks_for_restarts
from zrun.decisions.job.recovery.restart_rules import first_match
from zrun.decisions.job.state import AttemptRecord, Incident, Job, LateError
from zrun.decisions.root_cause.signature import failure_signature
from zrun.decisions.transitions import Stage
from zrun.spec.job import JobSpec
from zrun.wire.risks import should_add

_TORCH_DISTRIBUTED: Final = "torch.distributed."


def find_late_error(job: Job) -> LateError | None:
    """Return the late error for which the next attempt, an automatic restart, must not start over."""
    attempt = job.latest_attempt
    if attempt is None or job.spec is None or asks_for_restarts(job, None):
        return None
    # It may take several attempts to get the script through its set-up, or to try the values for its resume option.
    if attempt.late_error is not None and _is_undecided(attempt, attempt.late_error):
        return attempt.late_error
    return _find_in_attempt(job, job.spec, attempt)


def is_stopped_undecided(job: Job) -> bool:
    """Whether a stop ends a restart after a late error that is not known to resume or to start over.

    A preemption does not count, since it may leave no time to put the files back.
    """
    attempt = job.latest_attempt
    if attempt is None or attempt.late_error is None:
        return False
    is_stopped = job.stage is Stage.STOPPING and job.pending_stop is not None and job.pending_stop.what != "preempt"
    return is_stopped and _is_undecided(attempt, attempt.late_error)


def account_for_changed_files(job: Job) -> tuple[str, ...]:
    """Call as the job ends. List the files that are not as before the restart, and return remarks on those that are."""
    if (attempt := job.latest_attempt) is None:
        return ()
    findings, attempt.changed_files = attempt.changed_files, ()
    for finding in findings:
        if finding.code != PUT_BACK and should_add(risk := replace(finding, code=NOT_PUT_BACK), job.resume_risks):
            job.resume_risks.append(risk)
    return tuple(finding.what for finding in findings if finding.code == PUT_BACK)


def _is_undecided(attempt: AttemptRecord, error: LateError) -> bool:
    """Whether the restart has ended before it was known to resume or to start over."""
    has_loaded = attempt.resumed_step or (attempt.protection is not None and attempt.protection.has_loaded)
    # An error after a step without a save tells the ranks nothing, so they decide nothing either.
    has_gone_on = attempt.has_newer_save or attempt.highest_completed_step > error.step
    return not (has_loaded or attempt.ignored_checkpoint or has_gone_on)


def _find_in_attempt(job: Job, spec: JobSpec, attempt: AttemptRecord) -> LateError | None:
    incident = job.incidents[attempt.incident - 1] if attempt.incident else None
    if incident is None or incident.verdict is None or incident.verdict.failure is None:
        return None
    # zrun restores its own state into the interrupted training, even if the script first repeats an earlier one.
    if attempt.protection is not None and attempt.protection.saver == "zrun":
        return None
    cause = incident.verdict.failure
    if asks_for_restarts(job, incident.verdict) or first_match(spec.restart.rules, incident.verdict):
        return None
    if not _is_own(Occurrence(attempt, incident, cause)):
        return None

    # A rank that does not save may be unable to tell, and be the first to raise. Any with the same error will do.
    alike = (failure for failure in incident.failures if failure_signature(failure) == failure_signature(cause))
    step = next(filter(None, (failure.idle_after_step for failure in alike)), None)
    return None if step is None else LateError(incident.number, attempt.number, step)


def _is_own(occurrence: Occurrence) -> bool:
    """Whether the script has raised the error, and no device, memory, storage or peer has caused it."""
    failure = occurrence.failure
    if failure.own_error is not None or (failure.exception or "").startswith(_TORCH_DISTRIBUTED):
        return False
    if occurrence.incident.fault is FaultClass.OUTAGE:  # such as a refused upload
        return failure.code == FailureKind.RAISED and failure.outage in (Outage.SERVER, Outage.TIMEOUT)
    return is_script_exception(occurrence)


def find_unrepeated_incident(job: Job) -> Incident | None:
    """Return the incident behind a restart that was ended because it would start over, or run edited files."""
    attempt = job.latest_attempt
    if attempt is not None and attempt.fatal_risk is not None and attempt.fatal_risk.code == FILES_EDITED:
        incident = job.attempts[-2].incident if len(job.attempts) > 1 else None
        return None if incident is None else job.incidents[incident - 1]
    if attempt is None or attempt.late_error is None or attempt.fatal_risk is None:
        return None
    return job.incidents[attempt.late_error.incident - 1] if attempt.fatal_risk.code == TRAINING_REPEATED else None
