"""Carries out `zrun restart` during a hang, in which the ranks can never reach the step at which they would save.

The restart begins like any other (stop.py). As soon as the stall has lasted long enough for the console to call it a
hang, which it usually has, the ranks are ended as after a fault. The suspicion becomes an incident with a cost, but
the restart policy is not asked, so the job restarts whatever its budgets say, and uses none.

A suspicion from before a gap in the nodes' reports counts only once it has been reported again.

A script for which zrun does not save gets its SIGTERM first, since its handler or `finally` block may save even in a
hang. It is ended only if it then stays idle.
"""

import math
from dataclasses import replace
from typing import Final

from zrun.decisions.events import Suspected, WatchInterrupted
from zrun.decisions.hang.stall_terms import USUAL_FACTOR, Activity
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.incidents.diagnosis import confirm_incident, current_incident
from zrun.decisions.job.membership.nodes import members
from zrun.decisions.job.state import Job
from zrun.decisions.transitions import Stage
from zrun.decisions.views.account import IDLE_PAUSE_S
from zrun.wire.order import End

SKIP_SAVE: Final = "skip-save"
"""The timer after which a requested restart gives up its save. It is infinite while the suspicion is outdated."""
_HANDLER_S: Final = 10.0
"""How long a script has after SIGTERM to exit, or to show work."""


def save_skipped_at(event: Suspected) -> float:
    """Return from when a restart does not wait for a save, or inf if the suspects may yet go on to one."""
    stall = event.stall
    if event.cleared or not event.may_skip_save:
        return math.inf
    if event.provable:
        return -math.inf
    if stall is None or event.busy or not (stall.activity is Activity.IDLE or stall.activity.is_stuck):
        return math.inf
    # A step's limit may be as short as 2 s, so a healthy job is often a suspect for a moment.
    return stall.began_at + max(IDLE_PAUSE_S, USUAL_FACTOR * stall.usual_s)


def plan_to_skip_save(context: EventContext) -> None:
    """Call when the user has requested a restart."""
    incident = current_incident(context.job)
    if incident is None or not incident.suspicion or incident.suspected is None:
        return
    if (skipped_at := save_skipped_at(incident.suspected)) < math.inf:
        handler_s = _HANDLER_S if incident.suspected.gets_sigterm else 0.0
        due_at = math.inf if incident.is_report_outdated else max(skipped_at, context.now + handler_s)
        context.set_timer_at(SKIP_SAVE, due_at)


def relies_on_sight(job: Job) -> bool:
    """Whether a restart could skip its save on a suspicion that is not marked as outdated."""
    incident = current_incident(job)
    if incident is None or not incident.suspicion or incident.suspected is None or incident.is_report_outdated:
        return False
    return save_skipped_at(incident.suspected) < math.inf


def handle_interruption(context: EventContext, event: WatchInterrupted) -> None:
    job = context.job
    incident = current_incident(job)
    if event.outdates_suspicion and event.attempt == job.attempt and incident is not None:
        incident.is_report_outdated = True
        if SKIP_SAVE in job.timers:
            context.set_timer_at(SKIP_SAVE, math.inf)


def follow_suspicion(context: EventContext, event: Suspected) -> None:
    """Wait for the save after all if the suspects have gone on, or have begun to work. Renew an outdated report."""
    incident = current_incident(context.job)
    if save_skipped_at(event) == math.inf:
        context.cancel_timers(SKIP_SAVE)
    elif incident is not None and incident.is_report_outdated and SKIP_SAVE in context.job.timers:
        incident.suspected = event
        incident.is_report_outdated = False
        plan_to_skip_save(context)


def skip_save(context: EventContext) -> None:
    job = context.job
    request = job.pending_stop
    if request is not None and request.how is not End.KILL and _confirm_hang(context):
        job.pending_stop = replace(request.as_kill(), why=f"{request.why} during a hang")
        context.set_reason(f"{job.pending_stop.why}, so the ranks are ended without a save")


def note_exits(context: EventContext) -> None:
    """Call once the ranks have exited. If SIGTERM has ended them before the kill was due, the hang still has a cost."""
    if SKIP_SAVE in context.job.timers:
        context.cancel_timers(SKIP_SAVE)
        _confirm_hang(context)


def _confirm_hang(context: EventContext) -> bool:
    """Turn the suspicion into an incident, and return whether that was possible."""
    job = context.job
    incident = current_incident(job)
    if job.stage is not Stage.RENEWING or incident is None or incident.suspected is None:
        return False
    if not incident.suspicion or any(node.stopped_at is not None for node in members(job)):
        return False  # a fault has come first, or the ranks are saving
    if incident.is_report_outdated or context.now < save_skipped_at(incident.suspected):
        return False  # the pause may have ended, or was too short to be called a hang

    incident.ended_on_request = True
    confirm_incident(context, failures=(), lost_node="", summary="")
    incident.stood_s = job.stage_since - incident.opened_at  # the time since the request counts as the recovery's
    return True
