"""Says how much of an attempt's time in RUNNING went into steps, for the goodput and for an incident's cost alike.

Time without progress has two sources, of which the longer counts for each attempt. A hang's incident has the time until
its detection (`detected_s`) and the wait after that (`stood_s`). A *standstill* is a span without progress that
standstill.py has seen, even if no hang was suspected.
"""

from typing import Final, NamedTuple

from zrun.core.states import FaultClass
from zrun.decisions.job.state import AttemptRecord, Incident, Job
from zrun.decisions.transitions import Stage
from zrun.decisions.views.save_time import NO_SAVES, SaveSeconds
from zrun.decisions.views.standstill import ADVANCING, EVERY_S, Standstill


class Pauses(NamedTuple):
    """What the coordinator has measured of a job's time without steps. The journal does not have it."""

    standstill: Standstill = ADVANCING
    saves: SaveSeconds = NO_SAVES
    """For how long saves have blocked each attempt."""


NO_PAUSES: Final = Pauses()


def has_steps(attempt: AttemptRecord) -> bool:
    return attempt.started_at is not None and bool(attempt.first_step or attempt.completed)


def training_s(attempt: AttemptRecord, hung: dict[int, float], saves: SaveSeconds) -> float:
    """Return the time that an ended attempt has spent on steps. `hung` is the result of `hung_by_attempt`."""
    return max(0.0, attempt.running_s - hung.get(attempt.number, 0.0) - saves.get(attempt.number, 0.0))


def repeated_s(incident: Incident, failed_attempt: AttemptRecord, trained_s: float) -> float | None:
    """Return an incident's lost steps at the average pace of the attempt, which has trained for `trained_s`."""
    if not incident.steps_lost:
        return incident.steps_lost  # 0, or None if it is unknown
    steps = failed_attempt.highest_completed_step - (failed_attempt.first_step or 0)
    # The pace is measured from the end of the first step, so it needs at least one more.
    if not failed_attempt.first_step or steps <= 0 or not trained_s:
        return None
    return incident.steps_lost * trained_s / steps


def hung_by_attempt(job: Job, end: float, standstill: Standstill) -> dict[int, float]:
    """Return how long each attempt has stood still while the job was RUNNING. Its hang and its standstill overlap."""
    hung: dict[int, float] = {}
    for incident in job.incidents:
        hung[incident.attempt] = hung.get(incident.attempt, 0.0) + _hung_s(job, incident, end)

    for number, span in standstill.spans.items():
        attempt = job.find_attempt(number)
        # An attempt that has finished was only quiet at its end.
        if attempt is None or not has_steps(attempt) or attempt.outcome == "finished":
            continue
        is_still_running = attempt is job.latest_attempt and job.stage is Stage.RUNNING
        # The job was last seen RUNNING at `span.until`, and has left that stage within one sampling interval (EVERY_S).
        until = end if is_still_running else min(attempt.ended_at or end, span.until + EVERY_S)
        hung[number] = max(hung.get(number, 0.0), until - span.since)
    return hung


def _hung_s(job: Job, incident: Incident, end: float) -> float:
    """Return the time lost to a hang; zero for a false alarm."""
    undetected_s = incident.detected_s or 0.0
    # A confirmed fault is no longer a `suspicion`. It counts here only if it is a hang.
    if not incident.suspicion:
        return undetected_s + incident.stood_s if incident.fault is FaultClass.HANG else 0.0
    # The hang is still suspected, so it lasts until now.
    if incident.closed_at is None:
        return undetected_s + end - incident.opened_at
    # The suspicion is closed: either the attempt was cut short while it stood (unresolved), or it was a false alarm.
    return undetected_s + incident.closed_at - incident.opened_at if is_unresolved(job, incident) else 0.0


def is_unresolved(job: Job, incident: Incident) -> bool:
    """Return whether the incident is a suspicion that still stood when its attempt was cut short."""
    attempt = job.find_attempt(incident.attempt) if incident.suspicion else None
    if attempt is None or attempt.ended_at is None or attempt.outcome == "finished":
        return False
    # The same event has closed the incident and ended the attempt. A false alarm would have been closed earlier.
    return incident.closed_at == attempt.ended_at
