"""Says how much of an attempt's time in RUNNING went into steps, for the goodput and for an incident's cost alike.

Time without progress has two sources, of which the longer counts for each attempt: a hang's incident, and a
*standstill* that standstill.py has seen, even if no hang was suspected. Both begin at a point of the attempt's own time
in RUNNING, and last for the rest of it. So they never include the time of another stage, such as the wait for a save.
"""

from typing import Final, NamedTuple

from zrun.core.states import FaultClass
from zrun.decisions.job.state import AttemptRecord, Incident, Job
from zrun.decisions.views.save_time import NO_SAVES, SaveSeconds
from zrun.decisions.views.standstill import ADVANCING, Standstill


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


def hung_by_attempt(job: Job, end: float, standstill: Standstill, only: int | None = None) -> dict[int, float]:
    """Return how long each attempt, or `only` that one, has stood still while the job was RUNNING.

    An attempt's hang and its standstill overlap.
    """
    incidents = [incident for incident in job.incidents if only in (None, incident.attempt)]
    stalls = [
        (incident.attempt, _hung_after_s(job, incident))
        for incident in incidents
        if not _has_recovered_unseen(job, incident, standstill)
    ]
    for number, progress in standstill.stalled.items():
        if only not in (None, number):
            continue
        attempt = job.find_attempt(number)
        # An attempt that has finished was only quiet at its end.
        if attempt is None or not has_steps(attempt) or attempt.outcome == "finished":
            continue
        # The ranks may have ended before the coordinator could look at them again.
        if not progress.is_assumed or attempt.highest_completed_step <= progress.step:
            stalls.append((number, progress.running_s))

    hung: dict[int, float] = {}
    for number, after_s in stalls:
        if after_s is not None and (attempt := job.find_attempt(number)) is not None:
            hung[number] = max(hung.get(number, 0.0), job.running_s(attempt, end) - max(0.0, after_s))
    return hung


def _has_recovered_unseen(job: Job, incident: Incident, standstill: Standstill) -> bool:
    """Whether a request has met a suspicion that no report had renewed, and the ranks have taken further steps.

    If they took those only after the request, a report has shown that, and their standstill counts.
    """
    last = standstill.unheard.get(incident.attempt)
    attempt = job.find_attempt(incident.attempt)
    if last is None or attempt is None or not (incident.suspicion or incident.ended_on_request):
        return False
    return attempt.highest_completed_step > last.step


def _hung_after_s(job: Job, incident: Incident) -> float | None:
    """Return for how long the attempt had been RUNNING when this hang began; None if the incident is no hang."""
    # A closed suspicion was a false alarm, unless the attempt was cut short while it stood.
    is_hang = incident.open or is_unresolved(job, incident) if incident.suspicion else incident.fault is FaultClass.HANG
    attempt = job.find_attempt(incident.attempt)
    if not is_hang or attempt is None:
        return None
    # A hang that was never a suspicion has ended its attempt at once.
    noticed_after_s = attempt.running_s if incident.suspected_after_s is None else incident.suspected_after_s
    return noticed_after_s - (incident.detected_s or 0.0)


def is_unresolved(job: Job, incident: Incident) -> bool:
    """Return whether the incident is a suspicion that still stood when its attempt was cut short."""
    attempt = job.find_attempt(incident.attempt) if incident.suspicion else None
    if attempt is None or attempt.ended_at is None or attempt.outcome == "finished":
        return False
    # The same event has closed the incident and ended the attempt. A false alarm would have been closed earlier.
    return incident.closed_at == attempt.ended_at
