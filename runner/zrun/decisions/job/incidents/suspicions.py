"""Reports a suspected hang at once, and decides how long the attempt may go on.

The incident opens while the attempt still runs. Progress closes it as a false alarm. A proof of the hang fails the
attempt, and so does a timer. By default, hang/deadline.py recomputes its time at each report of the detector, and the
patience is *adaptive*. patience_timers.py has the timers for a patience that the user has set.
"""

from typing import Final

from msgspec import structs

from zrun.core.states import FaultClass, ReasonCode
from zrun.decisions.events import Suspected, WatchInterrupted
from zrun.decisions.hang.deadline import NEVER, find_deadline, reason_not_to_act, why_never
from zrun.decisions.hang.patience import full_patience_s, idle_patience_s, is_adaptive
from zrun.decisions.hang.stall import Stall
from zrun.decisions.hang.stall_terms import Activity
from zrun.decisions.hang.timeouts import format_seconds
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.incidents.diagnosis import current_incident
from zrun.decisions.job.incidents.patience_timers import announce_suspicion, announce_wait, start_timer
from zrun.decisions.job.recovery.faults import BUSY, PATIENCE, fail_attempt
from zrun.decisions.job.state import Incident
from zrun.decisions.root_cause.disagreement import summarize_paths
from zrun.decisions.root_cause.formatting import with_source_lines
from zrun.decisions.transitions import TRAINING, Stage

_REASONS: Final = {
    Activity.BUSY: "it appears to be working",
    Activity.WAITING: "it appears to wait on purpose",
}


def handle_suspicion(context: EventContext, event: Suspected) -> None:
    """Handle the hang detector's report, which comes again whenever the suspect changes."""
    job = context.job
    # Ignore a late report of an earlier attempt, and any report while no progress is expected of the ranks.
    if event.attempt != job.attempt or job.stage not in TRAINING or job.stage is Stage.SUSPENDED:
        return

    incident = current_incident(job)
    if event.cleared:  # the ranks have made progress again
        if incident is not None and incident.suspicion:
            if incident.suspected is not None:
                incident.suspected = structs.replace(incident.suspected, cleared=True)
            _close_false_alarm(context, event, incident)
        return

    if incident is None:
        incident = context.open_incident(FaultClass.HANG, event.roll_call, suspicion=True)
        incident.detected_s = event.blind_s  # how long the ranks have shown no progress
        if job.latest_attempt is not None:
            incident.suspected_after_s = job.running_s(job.latest_attempt, context.now)
    incident.suspected = event
    incident.is_report_outdated = False
    # An event has `paths` if the ranks have run different code.
    incident.set_headline(summarize_paths(event.paths, event) if event.paths else with_source_lines(event))
    context.update_incident(incident)
    _end_or_wait(context, incident, event)


def _end_or_wait(context: EventContext, incident: Incident, event: Suspected) -> None:
    """End the attempt if the hang is certain. Otherwise set the timer that will."""
    job = context.job
    stall = event.stall
    if event.held_by_tracer:  # the report of its release starts the timers again
        context.cancel_timers(PATIENCE, BUSY)
    if reason := reason_not_to_act(job, event):
        is_setting = context.spec.observe or context.spec.watchdog.on_hang == "notify"
        announce_suspicion(context, incident, f"{reason}, so no action is taken", is_aside=is_setting)
    elif event.provable or (event.timed_out and (stall is None or not is_adaptive(job))):
        fail_attempt(context)
    elif stall is not None and (is_adaptive(job) or stall.is_early):
        _wait_until_deadline(context, incident, event, stall)
    else:
        idle_s = idle_patience_s(job, event, context.now)
        start_timer(context, incident, is_busy=event.busy, idle_s=idle_s, busy_s=full_patience_s(job, event))


def _wait_until_deadline(context: EventContext, incident: Incident, event: Suspected, stall: Stall) -> None:
    deadline = find_deadline(context.job, event, stall)
    context.cancel_timers(PATIENCE, BUSY)
    if deadline == NEVER:
        announce_suspicion(context, incident, f"{why_never(stall)}, so no action is taken")
        return
    if event.timed_out and deadline <= context.now:
        fail_attempt(context)
        return

    # A patience that the user has set begins with the detector's next report, at the phase's limit.
    if is_adaptive(context.job):
        context.set_timer_at(BUSY if event.busy else PATIENCE, max(deadline, context.now))
    reason = _REASONS.get(stall.activity, "not proved")
    if stall.activity is Activity.BLOCKED:
        reason = f"it is blocked in {stall.blocked_in}"
    announce_wait(context, incident, deadline, reason, "patience")


def handle_interruption(context: EventContext, event: WatchInterrupted) -> None:
    """Stop the timers that would end the attempt unseen. The detector's next report starts them again."""
    job = context.job
    if event.attempt != job.attempt:
        return
    incident = current_incident(job)
    if incident is not None and PATIENCE in job.timers:
        incident.patience_left_s = max(0.0, job.timers[PATIENCE] - (context.now - event.seconds))
    context.cancel_timers(PATIENCE, BUSY)


def handle_patience_expired(context: EventContext) -> None:
    incident = current_incident(context.job)
    if context.job.stage in TRAINING and incident is not None and incident.suspicion:
        context.record("patience-over", incident=incident.number)
        if incident.suspected is not None:
            incident.suspected = _with_collective_timeout(context, incident.suspected)
        fail_attempt(context)


def _with_collective_timeout(context: EventContext, event: Suspected) -> Suspected:
    """Name `watchdog.collective` if that has set the deadline. The detector would report it only a moment later."""
    stall = event.stall
    limit_s = context.spec.watchdog.collective_s
    if event.timed_out or stall is None or stall.awaited_since is None or limit_s is None:
        return event
    if stall.timeout_s != limit_s or context.now < stall.awaited_since + limit_s:
        return event
    reason = f"a rank waited in a collective for the whole limit of {format_seconds(limit_s)} (watchdog.collective)"
    return structs.replace(event, timed_out=True, because=[reason, *event.because])


def _close_false_alarm(context: EventContext, event: Suspected, incident: Incident) -> None:
    job = context.job
    pause = event.blind_s  # how long the ranks had shown no progress
    stall = incident.suspected.stall if incident.suspected is not None else None
    # A slow rank never paused. A pause in the set-up says nothing about the training, and counts only for its phase.
    if event.kind != "slow" and not (stall is not None and stall.before_steps):
        job.longest_pause_s = max(job.longest_pause_s, pause)
        if not event.was_all_work:
            job.longest_idle_pause_s = max(job.longest_idle_pause_s, pause)
    context.cancel_timers(PATIENCE, BUSY)
    job.last_pause_s = pause
    context.close_incident(f"false alarm: it made progress again after {pause:.1f} s")
    context.set_reason(f"attempt {job.attempt} made progress again after {pause:.1f} s", ReasonCode.SUSPICION_WITHDRAWN)
