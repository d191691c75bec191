"""Splits the time that an incident cost into consecutive parts. None means unknown.

    From                           To                              Part
    the fault                      the incident's `opened_at`      detection
    there                          `stood_s` later                 waiting, for a suspected hang to resolve
    there                          the attempt's `ended_at`        teardown
    there                          the next one's `ordered_at`     waiting, for the backoff and for nodes
    there                          the next one's `started_at`     set-up, restore and first step

The time to repeat the lost steps is an estimate, and comes on top.
"""

from zrun.decisions.job.state import AttemptRecord, Incident, Job
from zrun.decisions.views.attempt_time import Pauses, hung_by_attempt, repeated_s, training_s
from zrun.decisions.views.schema import IncidentCost


def incident_cost(job: Job, incident: Incident, pauses: Pauses) -> IncidentCost | None:
    """Return None for an incident that has not ended its attempt."""
    failed_attempt = job.find_attempt(incident.attempt)
    next_attempt = job.find_attempt(incident.attempt + 1)
    if incident.suspicion or failed_attempt is None:
        return None
    # Something else has ended the attempt, or its teardown is still under way.
    if failed_attempt.incident != incident.number or failed_attempt.ended_at is None:
        return None

    if next_attempt is not None and incident.closed_at is not None and incident.closed_at < next_attempt.ordered_at:
        next_attempt = None  # the job ended, and was resumed later
    setup_s, restore_s, first_step_s = _start_parts(next_attempt)
    waiting_s = None if next_attempt is None else incident.stood_s + next_attempt.ordered_at - failed_attempt.ended_at
    hung = hung_by_attempt(job, failed_attempt.ended_at, pauses.standstill, only=failed_attempt.number)
    return {
        "detection_s": rounded(incident.detected_s),
        "teardown_s": rounded(failed_attempt.ended_at - incident.opened_at - incident.stood_s),
        "waiting_s": rounded(waiting_s),
        "setup_s": rounded(setup_s),
        "restore_s": rounded(restore_s),
        "first_step_s": rounded(first_step_s),
        "repeated_s": rounded(repeated_s(incident, failed_attempt, training_s(failed_attempt, hung, pauses.saves))),
    }


def _start_parts(attempt: AttemptRecord | None) -> tuple[float | None, float | None, float | None]:
    """Return the set-up, the restore and the first step. The set-up includes whichever of the others is unknown."""
    if attempt is None or attempt.started_at is None or not attempt.first_step:
        return None, None, None
    whole = attempt.started_at - attempt.ordered_at
    setup_s = whole - (attempt.restore_s or 0.0) - (attempt.first_step_s or 0.0)
    if setup_s < 0:  # `whole` is too short, because the job's clock stands still while no coordinator runs
        return None, attempt.restore_s, None
    return setup_s, attempt.restore_s, attempt.first_step_s


def rounded(seconds: float | None) -> float | None:
    return None if seconds is None else round(max(0.0, seconds), 3)
