"""Says what a job's earlier stalls mean for its current one. deadline.py applies that.

zrun cannot tell whether a stall that it has ended without proof was a hang or a pause. So each such end lengthens later
waits, most of all where the stall has come before. Only a deadlocked loader worker is certain not to be a pause.
"""

import math
from typing import Final

from zrun.core.states import FaultClass
from zrun.decisions.events import Suspected
from zrun.decisions.hang.stall import Stall
from zrun.decisions.hang.stall_terms import Activity
from zrun.decisions.job.state import Incident, Job

_PAUSE_FACTOR: Final = 3.0
_MOST_AFTER_END_S: Final = 600.0
"""A pause that zrun has ended may have been a real hang, so it lengthens the wait elsewhere to no more than this."""
_WAITS_AT_PLACE_S: Final = (0.0, 1800.0, 5400.0)
"""By the number of stalls that zrun has ended at a place. A hang that returns there must still end at some time."""


def ended_without_proof(job: Job) -> list[tuple[Incident, Suspected]]:
    """Return the incidents in which zrun has ended an attempt for a stall without proof, each with its last report."""
    return [
        (incident, incident.suspected)
        for incident in job.incidents
        if incident.fault is FaultClass.HANG
        and not incident.suspicion
        and not incident.ended_on_request
        and incident.suspected is not None
        and not incident.suspected.provable
    ]


def wait_after_pauses_s(job: Job, stall: Stall) -> float:
    """Return the least wait for a job that has paused before: three times its longest pause.

    Work, such as a recompilation, says nothing about how long a kernel or a lock may take. A pause before the first
    step, or one in which the rank has worked within its phase's limit, counts only for that phase.
    """
    ended = ended_without_proof(job)
    survived_s = max(job.longest_pause_s, stall.survived_s)
    if stall.activity.is_stuck:
        ended = [(incident, event) for incident, event in ended if not (event.stall and event.stall.activity.is_work)]
        survived_s = max(job.longest_idle_pause_s, stall.usual_s)

    ended_s = max((_length_s(incident, event) for incident, event in ended), default=0.0)
    return max(_PAUSE_FACTOR * survived_s, min(_PAUSE_FACTOR * ended_s, _MOST_AFTER_END_S))


def wait_at_place_s(job: Job, event: Suspected) -> float:
    """Return the least wait at a place where zrun has ended a stall before, or 0.

    A script that saves before each of its pauses never returns to the step of one, but it does return to its line.
    """
    count = sum(_is_same_place(earlier, event) for _, earlier in ended_without_proof(job))
    return _WAITS_AT_PLACE_S[min(count, len(_WAITS_AT_PLACE_S) - 1)]


def wait_for_same_deadlock_s(job: Job, event: Suspected, stall: Stall) -> float:
    """Return how long a loader worker was waited for when it first deadlocked on this batch, or else infinity."""
    if stall.activity is not Activity.LOCKED:
        return math.inf
    lengths_s = [
        _length_s(incident, earlier)
        for incident, earlier in ended_without_proof(job)
        if earlier.stall is not None and earlier.stall.activity is Activity.LOCKED and is_same_step(job, earlier, event)
    ]
    return lengths_s[0] if lengths_s else math.inf


def is_same_step(job: Job, first: Suspected, second: Suspected) -> bool:
    return _step_of(job, first) == _step_of(job, second)


def _step_of(job: Job, event: Suspected) -> int:
    """A rank that waits for its attempt's first batch shows no step yet."""
    return event.step or (job.attempts[event.attempt - 1].resumed_step or 0) + 1


def _is_same_place(first: Suspected, second: Suspected) -> bool:
    """Compare the user's lines, and the library functions below them."""
    if not (_has_place(first) and _has_place(second)) or first.where != second.where:
        return False
    # A rank that works is in another function at every moment, so the one that its stack has shown is chance.
    if any(event.stall is not None and event.stall.activity is Activity.BUSY for event in (first, second)):
        return True
    return first.calls.get(first.ranks[0]) == second.calls.get(second.ranks[0])


def _has_place(event: Suspected) -> bool:
    """A stuck kernel has none, since its host has run ahead. Nor has a wait for a batch, which is always alike."""
    stall = event.stall
    if stall is None or stall.activity.is_stuck or stall.awaits_batch or event.on_device:
        return False
    return bool(event.where or event.calls)


def _length_s(incident: Incident, event: Suspected) -> float:
    """Return how long a stall had lasted when zrun ended it."""
    if event.stall is not None:  # its `began_at` leaves out any suspension
        return incident.opened_at + incident.stood_s - event.stall.began_at
    return (incident.detected_s or 0.0) + incident.stood_s
