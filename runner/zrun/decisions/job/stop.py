"""Begins a stop, a preemption or a graceful restart of a job.

A job without workers stops at once. Otherwise:

1. `request_stop` stores the request as `job.pending_stop`, and moves the job to STOPPING. A restart uses RENEWING.
2. orders.py passes it to the nodes. With `End.SAVE`, the ranks go on to a common step, and save there.
3. A fault, a hang (stop_hangs.py) or the end of the grace period turns the request into `End.KILL`.
4. end.py completes the stop once the workers have exited.
"""

import math
from dataclasses import replace
from typing import Final

from zrun.core.states import ReasonCode
from zrun.decisions.job import persist
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.end import STOP
from zrun.decisions.job.orders import KILL_S
from zrun.decisions.job.recovery.faults import force_stop
from zrun.decisions.job.recovery.save_wait import next_save_wait_s
from zrun.decisions.job.state import Conclusion, PendingStop
from zrun.decisions.job.stop_hangs import cancel_fault_timers, works_after_ctrl_c
from zrun.decisions.transitions import ACTIVE_STAGES, Stage
from zrun.wire.order import End

GUARD_S: Final = 5.0
"""Workers that remain this long after the grace period are killed."""


def request_stop(context: EventContext, request: PendingStop) -> None:
    """Begin a stop, or merge it with the one in progress. end.py completes it once the workers have exited."""
    job = context.job
    if job.has_ended:
        context.record("command-ignored", what=request.what, why=f"the job is already {job.state}")
        return
    # The job is already ending, and only writes its snapshot. Nothing but `zrun stop --now` interrupts that.
    if job.stage is Stage.PERSISTING:
        if request.by_force:
            persist.abandon_snapshot_write(context, request.why)
        return
    if job.stage not in ACTIVE_STAGES:
        _stop_immediately(context, request)
        return

    if job.stage is Stage.STOPPING and job.pending_stop is not None:
        _merge_stop_requests(context, job.pending_stop, request)
        return
    # Ranks that have failed or are being killed cannot reach a common step at which to save.
    has_failed = job.stage in {Stage.SETTLING, Stage.ENDING}
    is_killing = job.pending_stop is not None and job.pending_stop.how is End.KILL
    if has_failed or is_killing:
        # But a save in the script's cleanup gets the grace period.
        is_cleaning_up = (
            request.how is End.SAVE and job.latest_attempt is not None and job.latest_attempt.blocks.in_block
        )
        request = replace(request.as_kill(), save_s=request.within_s if is_cleaning_up else 0.0)

    job.pending_stop = request
    cancel_fault_timers(context)
    context.set_timer(STOP, request.within_s + GUARD_S)

    hold_remark = ""
    # `hold_s` delays SIGTERM until the script's next periodic save, and the user is told so. The exception is a script
    # that saves on request, for which that delay is only a fallback.
    saves_on_request = job.script_save is not None and job.script_save.save.obeys
    if request.hold_s >= 1 and not saves_on_request:
        hold_remark = f"; SIGTERM waits up to {request.hold_s:.0f} s for the script's next save"
    context.transition(Stage.STOPPING, request.why + hold_remark, None if hold_remark else ReasonCode.STOP_REQUESTED)


def _stop_immediately(context: EventContext, request: PendingStop) -> None:
    """End a job that has no workers. Unless the stop is forced, its newest snapshot is written to disk first."""
    job = context.job
    job.timed_out = request.timed_out
    newest = max((checkpoint.step for checkpoint in job.checkpoints), default=None)
    detail = "some processes could not be killed" if job.unkillable_processes else "no process was alive"
    detail += f", the newest checkpoint is step {newest}" if newest is not None else ""
    stage = Stage.PREEMPTED if request.what == "preempt" else Stage.STOPPED
    conclusion = Conclusion(stage, request.why, detail, reason_code=request.reason_code)
    persist.end_job_after_persisting(context, conclusion, at_once=request.by_force)


def _merge_stop_requests(context: EventContext, old: PendingStop, new: PendingStop) -> None:
    """Merge a second stop request. It can hasten the stop or turn a preemption into a stop, but never relax it."""
    what = "stop" if "stop" in {old.what, new.what} else old.what
    how = End.KILL if End.KILL in {old.how, new.how} else old.how
    allowed_s = min(old.within_s, new.within_s)
    force = old.by_force or new.by_force
    spares_work = old.spares_work and new.spares_work
    if (what, how, allowed_s, force, spares_work) == (old.what, old.how, old.within_s, old.by_force, old.spares_work):
        context.record("command-ignored", what=new.what, why=f"already in progress: {old.why}")
        return

    hold_s = min(old.hold_s, new.hold_s)
    save_s = 0.0 if force else old.save_s
    context.job.pending_stop = replace(
        old,
        what=what,
        how=how,
        within_s=allowed_s,
        why=new.why,
        by_force=force,
        hold_s=hold_s,
        save_s=save_s,
        spares_work=spares_work,
    )
    _set_stop_timer(context, allowed_s)
    context.set_reason(new.why, ReasonCode.STOP_REQUESTED)


def _set_stop_timer(context: EventContext, allowed_s: float) -> None:
    """End the grace period `allowed_s` from now, unless an earlier request ends it sooner."""
    due = context.now + (allowed_s + GUARD_S)
    context.set_timer_at(STOP, min(due, context.job.timers.get(STOP, math.inf)))


def handle_grace_expired(context: EventContext) -> None:
    """Kill the remaining workers, unless the script is still saving or working after Ctrl-C."""
    job = context.job
    is_ctrl_c = job.pending_stop is not None and job.pending_stop.signal == "INT"
    saves = is_ctrl_c and job.latest_attempt is not None and job.latest_attempt.blocks.saves
    if saves or works_after_ctrl_c(job):
        context.set_timer(STOP, GUARD_S)
    else:
        force_stop(context, "the grace period expired")


def abort(context: EventContext, why: str) -> None:
    """End the job without a final save."""
    request_stop(context, PendingStop("stop", End.KILL, KILL_S, why))


def handle_time_limit(context: EventContext) -> None:
    why = "time limit reached (max_duration)"
    request_stop(context, PendingStop("stop", End.SAVE, context.spec.stop_grace_s, why, timed_out=True))


def preempt(
    context: EventContext,
    within_s: float | None,
    why: str,
    signal: str = "TERM",
    *,
    reason_code: ReasonCode | None = None,
) -> None:
    """Stop the job with a final save, within `within_s` or `preempt.grace`, whichever is shorter."""
    grace = context.spec.preempt.grace_s
    allowed_s = grace if within_s is None else max(0.0, min(within_s, grace))
    # SIGTERM is held back for the script's next save, if that is due in time.
    hold_s = next_save_wait_s(context, allowed_s) if signal == "TERM" else 0.0
    if not context.job.has_ended:
        # The nodes may vanish at this deadline. A second preemption can only bring it forward.
        context.job.gone_by = min(context.job.gone_by or math.inf, context.now + allowed_s)
    request = PendingStop("preempt", End.SAVE, allowed_s, why, signal=signal, hold_s=hold_s, reason_code=reason_code)
    request_stop(context, request)


def restart_gracefully(context: EventContext, within_s: float, why: str, hold_s: float = 0.0) -> None:
    """Have the ranks save and exit, and then start a new attempt. SIGTERM waits `hold_s` for the script's own save."""
    context.job.pending_stop = PendingStop("restart", End.SAVE, within_s, why, hold_s=hold_s)
    cancel_fault_timers(context)
    context.set_timer(STOP, within_s + GUARD_S)
    context.transition(Stage.RENEWING, why)
