"""Follows a job whose restart would spoil its training. The ranks decide that, and report a risk that ends the job."""

from zrun.core.diagnosis.risks import SPOILING_RESTART
from zrun.core.states import FaultClass
from zrun.decisions.job.state import Incident, Job


def find_stop_reason(job: Job) -> str:
    """Return why the ranks would end an automatic restart, or "" if they know of no reason."""
    protection = next((attempt.protection for attempt in reversed(job.attempts) if attempt.protection), None)
    return "" if protection is None else protection.stop_reason


def find_unrecovered_incident(job: Job) -> Incident | None:
    """Return the fault before the latest attempt, if that was ended because it would have spoiled the training."""
    attempt = job.latest_attempt
    if attempt is None or attempt.fatal_risk is None or attempt.fatal_risk.code not in SPOILING_RESTART:
        return None
    for earlier in reversed(job.attempts[:-1]):
        if earlier.incident is None or earlier.number < attempt.requested_attempt:
            return None
        incident = job.incidents[earlier.incident - 1]
        if incident.fault is not FaultClass.REFUSAL:
            return incident
    return None
