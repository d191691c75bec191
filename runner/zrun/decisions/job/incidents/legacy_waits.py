"""The automatic waits for a suspected hang under the policies before V10, kept only to replay their journals."""

from zrun.decisions.events import Suspected
from zrun.decisions.hang.patience import ended_here_before, is_adaptive
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.incidents.patience_timers import start_busy_timer, start_timer
from zrun.decisions.job.recovery.faults import PATIENCE
from zrun.decisions.job.state import Incident, Job


def note_new_report(context: EventContext, incident: Incident, event: Suspected) -> None:
    """The automatic patience was longer in the script's own code, and started over if the stall entered or left it."""
    has_moved = incident.suspected is not None and incident.suspected.own_code is not event.own_code
    if has_moved and is_adaptive(context.job):
        context.cancel_timers(PATIENCE)


def wait(context: EventContext, incident: Incident, event: Suspected) -> None:
    if event.on_purpose:
        start_busy_timer(context, incident, event, "it appears to wait on purpose")
    elif not event.busy and is_adaptive(context.job) and _stalled_here_before(context.job, event):
        start_busy_timer(context, incident, event, "it has stalled here before")
    else:
        start_timer(context, incident, event)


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
    return ended_here_before(job, event)
