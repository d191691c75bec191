"""Tells zrun's tries of a script's resume option from the fault that has made them necessary."""

from typing import Final

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import Failure
from zrun.core.errors import OptionConflict
from zrun.core.resume_advice import spell_restart_args
from zrun.decisions.job.state import Incident, Job

_RETRIED: Final = (ErrorCode.OPTION_REFUSED, ErrorCode.SET_UP_RETRIED, ErrorCode.STALE_READ)


def find_failure(incident: Incident, *codes: ErrorCode) -> Failure | None:
    return next((failure for failure in incident.failures if failure.code in codes), None)


def leading_incident(job: Job, last: Incident) -> Incident:
    """Return the incident that a failed job's verdict begins with: `last`, or the fault before zrun's failed tries."""
    if find_failure(last, ErrorCode.OPTION_EXHAUSTED) is None:
        return last
    fault = _incident_before(job, _tries_until(job, last)[0])
    # Tries may also follow a preemption, or the user's new launch of a job whose tries have failed before.
    if fault is None or fault.verdict is None or find_failure(fault, ErrorCode.OPTION_EXHAUSTED):
        return last
    return fault


def describe_tries(job: Job, last: Incident) -> str:
    """Say why the job ends. The first value was the likeliest, so its error tells the most."""
    reason = "not retried: the script has taken no step with any of zrun's values for its resume option"
    for incident in _tries_until(job, last):
        failure = find_failure(incident, ErrorCode.OPTION_REFUSED, ErrorCode.OPTION_EXHAUSTED)
        if failure is not None and incident is not leading_incident(job, last):
            place = f" at {failure.where}" if failure.where else ""
            first_line = (failure.message or "").partition("\n")[0]
            return f"{reason}; in attempt {incident.attempt}{place}, {first_line}"
    return reason


def advise_on_conflict(job: Job, conflict: OptionConflict) -> str:
    """Say how the job goes on without the option that the script's error has named."""
    option = conflict["option"]
    finding = f"the script's error names {option}. If the script cannot resume with that option"
    is_command = job.spec is not None and job.spec.torchrun is not None
    resume = f"add --resume={job.job} after `zrun`" if is_command else f"run `zrun launch --resume={job.job} FILE`"
    if not conflict["restart_args"]:
        return f"{finding}, leave it out, and {resume}"

    arguments = spell_restart_args(conflict["restart_args"], is_command=is_command)
    # `for_torchrun_form` turns the first into the user's own command.
    remedy = f"run `zrun resume {arguments}`" if is_command else f"set `{arguments}` in the job file, and {resume}"
    return f"{finding}, {remedy}. If it rejects an empty value too, leave {option} out instead"


def _tries_until(job: Job, last: Incident) -> list[Incident]:
    """Return the incidents of the tries in a row that end with `last`, oldest first."""
    tries = [last]
    while (earlier := _incident_before(job, tries[0])) is not None and find_failure(earlier, *_RETRIED):
        tries.insert(0, earlier)
    return tries


def _incident_before(job: Job, incident: Incident) -> Incident | None:
    attempt = job.find_attempt(incident.attempt - 1)
    return None if attempt is None or attempt.incident is None else job.incidents[attempt.incident - 1]
