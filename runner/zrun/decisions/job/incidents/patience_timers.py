"""The two timers of a patience that the user has set. The first one to fire ends the attempt. For example:

1. The suspect is idle. PATIENCE starts, with perhaps 30 s.
2. It shows work. PATIENCE is cancelled, and BUSY starts, with perhaps 30 minutes.
3. It is idle again. BUSY runs on, and PATIENCE continues with what was left of it (`patience_left_s`).

Before policy V10, the automatic (*adaptive*) patience used them too, and started over after work.
"""

from zrun.decisions.events import Suspected
from zrun.decisions.hang.patience import full_patience_s, idle_patience_s, is_adaptive
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.recovery.faults import BUSY, PATIENCE
from zrun.decisions.job.state import Incident


def start_timer(context: EventContext, incident: Incident, event: Suspected) -> None:
    if event.busy:
        start_busy_timer(context, incident, event, "it appears to be working")
    else:
        _start_patience_timer(context, incident, event)


def _start_patience_timer(context: EventContext, incident: Incident, event: Suspected) -> None:
    job = context.job
    if PATIENCE not in job.timers:
        paused_patience_s = incident.patience_left_s
        context.set_timer(
            PATIENCE, idle_patience_s(job, event, context.now) if paused_patience_s is None else paused_patience_s
        )
    _report_wait(context, incident, event, "not proved", "patience")


def start_busy_timer(context: EventContext, incident: Incident, event: Suspected, reason: str) -> None:
    """Replace the PATIENCE timer with the longer BUSY timer, which is left as it is if it runs already."""
    timers = context.job.timers
    if PATIENCE in timers and not is_adaptive(context.job):
        incident.patience_left_s = max(0.0, timers[PATIENCE] - context.now)
    context.cancel_timers(PATIENCE)
    if BUSY not in timers:
        context.set_timer(BUSY, full_patience_s(context.job, event))
    _report_wait(context, incident, event, reason, "patience" if is_adaptive(context.job) else "collective")


def _report_wait(context: EventContext, incident: Incident, event: Suspected, reason: str, setting: str) -> None:
    """Say when the attempt ends: at the first timer, or at the collective timeout of the ranks that wait.

    `setting` is the field of `watchdog` with which the user can change the wait.
    """
    job = context.job
    deadlines = [job.timers[name] for name in (PATIENCE, BUSY) if name in job.timers]
    # The collective timeout runs from the last progress, which was `detected_s` before the incident opened.
    timeout_at = incident.opened_at - (incident.detected_s or 0.0) + event.timeout_s
    if event.collective and is_adaptive(job) and timeout_at > context.now:
        deadlines.append(timeout_at)

    announce_wait(context, incident, min(deadlines), reason, setting)


def announce_wait(context: EventContext, incident: Incident, deadline: float, reason: str, setting: str) -> None:
    wait = max(0.0, deadline - incident.opened_at)  # not what is left, because the text is read later
    context.set_reason(
        f"suspected: {incident.headline}; {reason}, waiting "
        + (f"{wait:.3g} s" if wait < 120 else f"{wait / 60:.0f} min")
        + f" in all before ending the attempt (`zrun restart` ends it sooner, watchdog.{setting} sets the wait)"
    )
