"""Reports a suspected hang at once, and decides how long the attempt may go on.

The incident opens while the attempt still runs. Progress closes it as a false alarm. A proof of the hang fails the
attempt, and so does the end of either timer: PATIENCE for an idle suspect, or the longer BUSY for one that shows work.

The patience is *adaptive* if the user has set none, so that zrun chooses one for each suspicion.
"""

from msgspec import structs

from zrun.core.states import FaultClass
from zrun.decisions.events import Suspected
from zrun.decisions.hang.patience import full_patience_s, idle_patience_s, is_adaptive, stalled_here_before
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.incidents.diagnosis import current_incident
from zrun.decisions.job.recovery.faults import BUSY, PATIENCE, fail_attempt
from zrun.decisions.job.recovery.stages import is_stage_before_training
from zrun.decisions.job.state import Incident
from zrun.decisions.root_cause.disagreement import summarize_paths
from zrun.decisions.root_cause.formatting import with_source_lines
from zrun.decisions.transitions import TRAINING, Stage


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
            _close_false_alarm(context, event)
        return

    if incident is None:
        incident = context.open_incident(FaultClass.HANG, event.roll_call, suspicion=True)
        incident.detected_s = event.blind_s  # how long the ranks have shown no progress
    # The adaptive patience is longer in the script's own code, so it starts over if the stall enters or leaves that.
    if incident.suspected is not None and incident.suspected.own_code is not event.own_code and is_adaptive(job):
        context.cancel_timers(PATIENCE)
    incident.suspected = event
    # An event has `paths` if the ranks have run different code.
    incident.headline = summarize_paths(event.paths) if event.paths else with_source_lines(event)
    context.update_incident(incident)
    _end_or_wait(context, incident, event)


def _end_or_wait(context: EventContext, incident: Incident, event: Suspected) -> None:
    """End the attempt if the hang is certain. Otherwise start a timer; the first one to fire ends it. For example:

    1. The suspect is idle. PATIENCE starts, with perhaps 30 s.
    2. It shows work. PATIENCE is cancelled, and BUSY starts, with perhaps 30 minutes.
    3. It is idle again. BUSY runs on. An adaptive PATIENCE starts over, because work may come in bursts. One that the
       user has set continues with what was left of it (`patience_left_s`).
    """
    job = context.job
    on_hang = context.spec.watchdog.on_hang

    if context.spec.observe:
        context.set_reason(f"suspected: {incident.headline} (zrun only observes, so no action is taken)")
    elif on_hang == "notify":
        context.set_reason(f"suspected: {incident.headline} (watchdog.on_hang: notify, so no action is taken)")
    elif event.kind == "slow":
        context.set_reason(f"suspected: {incident.headline}; slow but not hung, so no action is taken")
    elif is_stage_before_training(job) and not event.collective:
        context.set_reason(f"suspected: {incident.headline}; it has taken no training step, so no action is taken")
    elif event.provable or event.timed_out:  # as in a deadlock, or after a collective's timeout
        fail_attempt(context)
    elif event.on_purpose:
        _start_busy_timer(context, incident, event, "it appears to wait on purpose")
    elif event.busy:
        _start_busy_timer(context, incident, event, "it appears to be working")
    elif is_adaptive(job) and stalled_here_before(job, event):
        # A stall that returns at one place is probably a slow part of the script, which a restart would not cure.
        _start_busy_timer(context, incident, event, "it has stalled here before")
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


def _start_busy_timer(context: EventContext, incident: Incident, event: Suspected, reason: str) -> None:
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

    wait = min(deadlines) - incident.opened_at  # not what is left, because the text is read later
    context.set_reason(
        f"suspected: {incident.headline}; {reason}, waiting "
        + (f"{wait:.3g} s" if wait < 120 else f"{wait / 60:.0f} min")
        + f" in all before ending the attempt (`zrun restart` ends it sooner, watchdog.{setting} sets the wait)"
    )


def handle_patience_expired(context: EventContext) -> None:
    incident = current_incident(context.job)
    if context.job.stage in TRAINING and incident is not None and incident.suspicion:
        context.record("patience-over", incident=incident.number)
        fail_attempt(context)


def _close_false_alarm(context: EventContext, event: Suspected) -> None:
    job = context.job
    pause = event.blind_s  # how long the ranks had shown no progress
    if event.kind != "slow":  # a slow rank never paused
        job.pauses += 1
        job.longest_pause_s = max(job.longest_pause_s, pause)
    context.cancel_timers(PATIENCE, BUSY)
    context.close_incident(f"false alarm: it made progress again after {pause:.1f} s")
    context.set_reason(f"attempt {job.attempt} made progress again after {pause:.1f} s")
