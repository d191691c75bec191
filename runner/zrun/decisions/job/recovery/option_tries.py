"""Tells zrun's tries of a script's resume option from the fault that has made them necessary."""

from typing import Final

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import Failure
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


def _tries_until(job: Job, last: Incident) -> list[Incident]:
    """Return the incidents of the tries in a row that end with `last`, oldest first."""
    tries = [last]
    while (earlier := _incident_before(job, tries[0])) is not None and find_failure(earlier, *_RETRIED):
        tries.insert(0, earlier)
    return tries


def _incident_before(job: Job, incident: Incident) -> Incident | None:
    attempt = job.find_attempt(incident.attempt - 1)
    return None if attempt is None or attempt.incident is None else job.incidents[attempt.incident - 1]
