"""The automatic waits for a suspected hang under the policies before V10, kept only to replay their journals."""

from typing import Final

from zrun.core.states import FaultClass
from zrun.decisions.events import Suspected
from zrun.decisions.hang.patience import NCCL_TIMEOUT_S, full_patience_s, idle_patience_s, is_adaptive, patience_s
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.incidents.patience_timers import announce_wait, start_timer
from zrun.decisions.job.recovery.faults import BUSY, PATIENCE
from zrun.decisions.job.state import Incident, Job
from zrun.decisions.policy import Policy

_V1_REPEATED_S: Final = 120.0
"""The minimum for a stall that has also ended the previous attempt."""


def note_new_report(context: EventContext, incident: Incident, event: Suspected) -> None:
    """The automatic patience was longer in the script's own code, and started over if the stall entered or left it."""
    has_moved = incident.suspected is not None and incident.suspected.own_code is not event.own_code
    if has_moved and context.job.policy >= Policy.V2 and is_adaptive(context.job):
        context.cancel_timers(PATIENCE)


def wait(context: EventContext, incident: Incident, event: Suspected) -> None:
    job = context.job
    is_busy = event.busy or event.on_purpose
    if job.policy < Policy.V2:
        start_timer(context, incident, is_busy=is_busy, idle_s=_v1_idle_patience_s(job, event), busy_s=NCCL_TIMEOUT_S)
    elif is_adaptive(job):
        _wait_adaptively(context, incident, event)
    else:
        start_timer(context, incident, is_busy=is_busy, idle_s=patience_s(job), busy_s=full_patience_s(job, event))


def v1_patience_s(job: Job) -> float:
    """That version dropped the minimum of 30 s after two recovered pauses."""
    return 3.0 * job.longest_pause_s if is_adaptive(job) and job.pauses >= 2 else patience_s(job)


def _v1_idle_patience_s(job: Job, event: Suspected) -> float:
    if not is_adaptive(job):
        return patience_s(job)
    factor = 2.0 if event.kind == "gil-held" else 1.0
    return factor * max(v1_patience_s(job), _V1_REPEATED_S if _ended_here_before(job, event) else 0.0)


def _wait_adaptively(context: EventContext, incident: Incident, event: Suspected) -> None:
    """A reason for a long wait replaced the PATIENCE timer with BUSY. Afterwards, the patience started over."""
    job = context.job
    reason = _reason_for_long_wait(job, event)
    if reason:
        context.cancel_timers(PATIENCE)
        if BUSY not in job.timers:
            context.set_timer(BUSY, full_patience_s(job, event))
    elif PATIENCE not in job.timers:
        left_s = incident.patience_left_s
        context.set_timer(PATIENCE, idle_patience_s(job, event, context.now) if left_s is None else left_s)

    deadlines = [job.timers[name] for name in (PATIENCE, BUSY) if name in job.timers]
    # The collective timeout runs from the last progress, which was `detected_s` before the incident opened.
    timeout_at = incident.opened_at - (incident.detected_s or 0.0) + event.timeout_s
    if event.collective and timeout_at > context.now:
        deadlines.append(timeout_at)
    announce_wait(context, incident, min(deadlines), reason or "not proved", "patience")


def _reason_for_long_wait(job: Job, event: Suspected) -> str:
    if event.on_purpose:
        return "it appears to wait on purpose"
    if event.busy:
        return "it appears to be working"
    return "it has stalled here before" if _stalled_here_before(job, event) else ""


def _stalled_here_before(job: Job, event: Suspected) -> bool:
    """Return whether an unproved stall has occurred at this place before, and so is probably part of the script.

    Source lines are compared where they are known, and steps otherwise.
    """
    earlier = [
        incident.suspected
        for incident in job.incidents
        if not incident.open and incident.suspected and not incident.suspected.provable
    ]
    if event.where and any(stall.where == event.where for stall in earlier):
        return True
    if event.where and earlier and earlier[-1].where:
        return False  # the lines of this stall and of the last are both known, and they differ
    return _ended_here_before(job, event)


def _ended_here_before(job: Job, event: Suspected) -> bool:
    """Return whether the previous attempt was ended for an unproved hang, at this step or a later one."""
    # An incident's `suspicion` stays true only if it has not ended the attempt.
    previous = [
        incident for incident in job.incidents if incident.attempt == job.attempt - 1 and not incident.suspicion
    ]
    stalls = [
        incident.suspected
        for incident in previous
        if incident.fault is FaultClass.HANG and incident.suspected is not None
    ]
    return any(not stall.provable and (event.step or 0) <= (stall.step or 0) for stall in stalls)
