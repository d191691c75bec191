"""Records in an incident how long the recovery took, and how many steps must be repeated.

Both are known only once the next attempt has started. If attempt 1 fails after step 120, and attempt 2 resumes from
step 100, the incident has cost 20 steps. `origin` describes that start for the user, as in "resumed at step 100".
"""

from zrun.core.states import ReasonCode
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.state import AttemptRecord, Incident, Job
from zrun.decisions.transitions import Stage


def record_recovery(context: EventContext, origin: str) -> None:
    """Close the incident that preceded the current attempt, and record its cost."""
    incident = context.job.open_incident
    current = context.job.latest_attempt
    if incident is None or current is None or incident.attempt >= current.number:
        return  # no incident is open, or it belongs to the current attempt, which has yet to recover from it
    _record_cost(context, incident, current)
    _note_recovery(incident, current)
    context.close_incident(f"attempt {current.number} {origin}")


def _note_recovery(incident: Incident, current: AttemptRecord) -> None:
    incident.recovered_in = current.number if current.first_step or current.resumed_step else None


def _record_cost(context: EventContext, incident: Incident, current: AttemptRecord) -> None:
    """Record the time that the recovery took, and the steps that must be repeated, as far as they are known."""
    failed_attempt = next(attempt for attempt in context.job.attempts if attempt.number == incident.attempt)
    # The job has trained before, but this attempt has shown no step yet. `correct_cost` makes up for this later.
    if current.first_step == 0 and context.job.best_step:
        return
    incident.recovered_s = context.now - incident.opened_at

    reached = _step_before_failure(context.job, failed_attempt)
    if reached is None:
        return
    if current.resumed_step is not None:
        incident.steps_lost = max(0, reached - current.resumed_step)
    elif current.first_step is not None and not reached:
        incident.steps_lost = 0  # the resume point is unknown, but there was no step to lose


def _step_before_failure(job: Job, failed_attempt: AttemptRecord) -> int | None:
    """Return the step from which lost steps are counted, or None if zrun has not seen how far the training got.

    Say attempt 1 fails after step 120, attempt 2 before its first step, and attempt 3 resumes from step 100. The 20
    lost steps show only now, and go to the incident of attempt 2. So for attempt 2, this returns 120.
    """
    trained = [attempt for attempt in job.attempts if attempt.number <= failed_attempt.number and attempt.first_step]
    last_trained = trained[-1] if trained else failed_attempt
    # If zrun's own processes were lost with an attempt, its last recorded step is only a lower bound.
    if failed_attempt.end_unseen or last_trained.end_unseen:
        return None
    # The steps of `last_trained` count as lost only if it ended with an incident, and not in a clean stop.
    earlier_step = last_trained.highest_completed_step if last_trained.incident else 0
    return max(failed_attempt.highest_completed_step, earlier_step)


def record_cost_of_stop(context: EventContext, current: AttemptRecord) -> None:
    """Record the steps lost to an incident during a stop or preemption, such as a rank that died while saving.

    That incident was closed when the job ended, but only the resume by `current` shows what it has cost.
    """
    attempts = context.job.attempts
    stopped_attempt = attempts[-2] if len(attempts) > 1 else current
    if not stopped_attempt.incident or stopped_attempt.outcome == "fault":
        return  # the stop was clean, or it was no stop
    if not current.resumed_step or current.rollback_step is not None:
        return  # no resume has been seen, or it goes back to an older checkpoint on purpose

    incident = context.job.incidents[stopped_attempt.incident - 1]
    incident.steps_lost = max(0, stopped_attempt.highest_completed_step - current.resumed_step)
    context.update_incident(incident)


def correct_cost(context: EventContext, current: AttemptRecord, origin: str, code: ReasonCode | None) -> None:
    """Correct an incident that was closed before the attempt's first step and resume point were known."""
    previous_faults = [
        incident
        for incident in context.job.incidents
        if incident.attempt == current.number - 1 and not incident.suspicion
    ]
    if previous_faults and current.follows_incident:
        _record_cost(context, previous_faults[-1], current)
        _note_recovery(previous_faults[-1], current)
        previous_faults[-1].resolution = f"attempt {current.number} {origin}"
        context.update_incident(previous_faults[-1])
    if context.job.stage is Stage.RUNNING:
        context.set_reason(f"attempt {current.number} {origin}", code)
        # The time that the job has so far spent in RUNNING was really part of its start.
        context.attribute_time(Stage.STARTING)
