"""Handles a hang during a graceful stop, which keeps the ranks from ever reaching the step at which they should save.

The ranks are killed once the hang is proved, or the patience has run out. But if any node has reached that step, and so
has a `stopped_at`, the ranks may be saving. From then on, only the stop's grace period applies.
"""

from zrun.decisions.events import Suspected
from zrun.decisions.hang.patience import idle_patience_s, patience_s
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.hung_restart import SKIP_SAVE, follow_suspicion
from zrun.decisions.job.incidents.evidence import SETTLE
from zrun.decisions.job.membership.nodes import members
from zrun.decisions.job.recovery.faults import BUSY, PATIENCE, force_stop
from zrun.decisions.job.state import Job
from zrun.wire.order import End


def handle_suspicion(context: EventContext, event: Suspected) -> None:
    """Act on the hang detector's latest report."""
    job = context.job
    if event.attempt != job.attempt or any(node.stopped_at is not None for node in members(job)):
        return  # the report is about an earlier attempt, or the ranks may be saving
    follow_suspicion(context, event)
    if not _is_stalled(event) or (works_after_ctrl_c(job) and not event.provable):
        context.cancel_timers(PATIENCE)
    elif event.provable or event.timed_out:
        force_stop(context, event.roll_call)  # such as "3 of 4 ranks in all_reduce #17; rank 2 missing"
    else:
        _start_patience_timer(context, event)


def works_after_ctrl_c(job: Job) -> bool:
    """Whether the script has got Ctrl-C at a terminal, and has worked or printed within the last grace period."""
    spares_work = job.pending_stop is not None and job.pending_stop.spares_work
    return spares_work and job.latest_attempt is not None and job.latest_attempt.blocks.works


def _is_stalled(event: Suspected | None) -> bool:
    """Return whether the suspect is stalled. A slow or busy rank may still reach the stop step."""
    if event is None or (event.stall is not None and event.stall.is_early and not event.provable):
        return False  # its phase allows the pause
    return not (event.cleared or event.busy or event.kind == "slow")


def handle_patience_expired(context: EventContext) -> None:
    if all(node.stopped_at is None for node in members(context.job)) and not works_after_ctrl_c(context.job):
        force_stop(context, "a rank hangs")


def _start_patience_timer(context: EventContext, event: Suspected | None) -> None:
    job = context.job
    if PATIENCE in job.timers:
        return
    # A script that trains on until its own next save may pause for as long as at any other time.
    is_signal_held = job.pending_stop is not None and job.pending_stop.hold_s > 0
    saves_on_request = job.script_save is not None and job.script_save.save.obeys
    if is_signal_held and not saves_on_request and event is not None:
        context.set_timer(PATIENCE, idle_patience_s(job, event, context.now))
    else:
        context.set_timer(PATIENCE, patience_s(job))


def cancel_fault_timers(context: EventContext) -> None:
    """As a stop begins, cancel the fault timers, except the patience timer for a rank that is suspected to hang."""
    context.cancel_timers(BUSY, SETTLE, SKIP_SAVE)
    incident = context.job.open_incident
    stop_will_save = context.job.pending_stop is not None and context.job.pending_stop.how is End.SAVE
    # A stop with a save waits for every rank, so one that already hangs would use up the whole grace period.
    if stop_will_save and incident is not None and incident.suspicion and _is_stalled(incident.suspected):
        _start_patience_timer(context, incident.suspected)
    else:
        context.cancel_timers(PATIENCE)
