"""The two timers of a patience that the user has set. The first one to fire ends the attempt. For example:

1. The suspect is idle. PATIENCE starts, with perhaps 30 s.
2. It shows work. PATIENCE is cancelled, and BUSY starts, with perhaps 30 minutes.
3. It is idle again. BUSY runs on, and PATIENCE continues with what was left of it (`patience_left_s`).
"""

from zrun.core.states import SUSPECTED_HANG, ReasonCode
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.recovery.faults import BUSY, PATIENCE
from zrun.decisions.job.state import Incident


def start_timer(context: EventContext, incident: Incident, *, is_busy: bool, idle_s: float, busy_s: float) -> None:
    """Start the timer for what the suspect does now. One that runs already is left as it is."""
    timers = context.job.timers
    if is_busy:
        if PATIENCE in timers:
            incident.patience_left_s = max(0.0, timers[PATIENCE] - context.now)
        context.cancel_timers(PATIENCE)
        if BUSY not in timers:
            context.set_timer(BUSY, busy_s)
        announce_wait(context, incident, timers[BUSY], "it appears to be working", "collective")
        return

    if PATIENCE not in timers:
        context.set_timer(PATIENCE, idle_s if incident.patience_left_s is None else incident.patience_left_s)
    deadline = min(timers[name] for name in (PATIENCE, BUSY) if name in timers)
    announce_wait(context, incident, deadline, "not proved", "patience")


def announce_wait(context: EventContext, incident: Incident, deadline: float, reason: str, setting: str) -> None:
    """Say when the attempt ends. `setting` is the field of `watchdog` with which the user can change the wait."""
    wait = max(0.0, deadline - incident.opened_at)  # not what is left, because the text is read later
    plan = (
        f"{reason}, waiting "
        + (f"{wait:.3g} s" if wait < 120 else f"{wait / 60:.0f} min")
        + f" in all before ending the attempt (`zrun restart {context.job.job}` ends it sooner, watchdog.{setting} "
        "sets the wait)"
    )
    announce_suspicion(context, incident, plan)


def announce_suspicion(context: EventContext, incident: Incident, plan: str, *, is_aside: bool = False) -> None:
    """Make a suspected hang the job's reason. `plan` says what zrun does about it, in parentheses if `is_aside`."""
    incident.plan = plan
    remark = f" ({plan})" if is_aside else f"; {plan}"
    context.set_reason(f"{SUSPECTED_HANG}: {incident.headline}{remark}", ReasonCode.SUSPECTED)
