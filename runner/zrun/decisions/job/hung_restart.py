"""Carries out `zrun restart` during a hang, in which the ranks can never reach the step at which they would save.

The restart begins like any other (stop.py). As soon as the stall has lasted long enough for the console to call it a
hang, which it usually has, the ranks are ended as after a fault. The suspicion becomes an incident with a cost, but
the restart policy is not asked, so the job restarts whatever its budgets say, and uses none.
"""

import math
from dataclasses import replace
from typing import Final

from zrun.decisions.events import Suspected
from zrun.decisions.hang.stall_terms import USUAL_FACTOR, Activity
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.incidents.diagnosis import confirm_incident, current_incident
from zrun.decisions.job.membership.nodes import members
from zrun.decisions.transitions import Stage
from zrun.decisions.views.account import IDLE_PAUSE_S
from zrun.wire.order import End

SKIP_SAVE: Final = "skip-save"
"""The timer after which a requested restart gives up its save."""


def save_skipped_at(event: Suspected) -> float:
    """Return from when a restart does not wait for a save, or inf if the suspects may yet go on to one."""
    stall = event.stall
    if event.cleared or not event.outside_save:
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
        context.set_timer_at(SKIP_SAVE, max(skipped_at, context.now))


def follow_suspicion(context: EventContext, event: Suspected) -> None:
    """Wait for the save after all if the suspects have gone on, or have begun to work."""
    if save_skipped_at(event) == math.inf:
        context.cancel_timers(SKIP_SAVE)


def skip_save(context: EventContext) -> None:
    job = context.job
    request = job.pending_stop
    incident = current_incident(job)
    if job.stage is not Stage.RENEWING or request is None or request.how is End.KILL:
        return
    if incident is None or not incident.suspicion or any(node.stopped_at is not None for node in members(job)):
        return  # a fault has come first, or the ranks are saving

    incident.ended_on_request = True
    confirm_incident(context, failures=(), lost_node="", summary="")
    incident.stood_s = job.stage_since - incident.opened_at  # the time since the request counts as the recovery's
    job.pending_stop = replace(request.as_kill(), why=f"{request.why} during a hang")
    context.set_reason(f"{job.pending_stop.why}, so the ranks are ended without a save")
