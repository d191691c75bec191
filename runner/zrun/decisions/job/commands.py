"""Handles requests to stop, preempt, restart, resume or save a job.

A stop takes effect immediately if no worker can be alive. Otherwise it goes like this:

1. `_request_stop` stores it as `job.pending_stop`, and moves the job to STOPPING. A restart uses RENEWING instead, and
   LEAVING stands for both stages.
2. orders.py passes it to the nodes. With `End.SAVE`, the ranks go on to a common step, their node's `stopped_at`, and
   save there. The SIGTERM of a preemption may be held back for `hold_s`, if the script's own save is due soon.
3. A fault, a hang or the end of the grace period turns the request into `End.KILL`. That is why this module handles the
   suspected hangs during a stop.
4. end.py completes the stop once the workers have exited.
"""

import math
from dataclasses import replace
from typing import Final

from zrun.core.states import FaultClass
from zrun.decisions.events import Command, Suspected
from zrun.decisions.hang.patience import patience_s
from zrun.decisions.job import persist
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.end import STOP
from zrun.decisions.job.losses import repeat_lifted_step, roll_back
from zrun.decisions.job.membership.node_faults import NODE_CHECK
from zrun.decisions.job.membership.nodes import is_member, members
from zrun.decisions.job.membership.silence import fence_stale_nodes
from zrun.decisions.job.orders import KILL_S
from zrun.decisions.job.recovery import outages, script_saves
from zrun.decisions.job.recovery.faults import BUSY, PATIENCE, SETTLE, force_stop, handle_node_lost
from zrun.decisions.job.recovery.restart_policy import forbids_restarts
from zrun.decisions.job.relaunch import handle_relaunch
from zrun.decisions.job.start import BACKOFF
from zrun.decisions.job.state import BudgetUsage, Conclusion, Job, Member, PendingStop
from zrun.decisions.policy import Policy
from zrun.decisions.transitions import ACTIVE_STAGES, LEAVING, TRAINING, Stage
from zrun.spec.job import JobSpec, spec_from_dict, spec_to_dict
from zrun.wire.order import End

GUARD_S: Final = 5.0
"""Workers that remain this long after the grace period are killed."""


def handle_command(context: EventContext, command: Command) -> None:
    """Carry out a user's or a scheduler's request, or record why it is ignored.

    The last three commands are notices from zrun itself: the final save would miss its deadline (`save_too_slow`), a
    new launch has taken over the job (`relaunched`), or a scheduler has killed the previous allocation (`fenced`).
    """
    who = f" by {command.who}" if command.who else ""
    spec = context.spec
    signal = str(command.options.get("signal") or "TERM")

    match command.what:
        case "stop":
            _request_stop(
                context, PendingStop("stop", End.SAVE, spec.stop_grace_s, f"stop requested{who}", signal=signal)
            )
            _expect_kill(context, command)
        case "stop_now":
            _request_stop(
                context, PendingStop("stop", End.KILL, KILL_S, f"immediate stop requested{who}", by_force=True)
            )
        case "preempt":
            preempt(context, command.within_s, f"preemption requested{who}", signal)
            _expect_kill(context, command)
        case "restart":
            _restart(context, f"restart requested{who}")
        case "resume":
            _resume(context, command, who)
        case "save":
            _save(context, who)
        case "save_too_slow":
            _skip_final_save(context, str(command.options.get("why")))
        case "relaunched":
            handle_relaunch(context)
        # The scheduler has killed the nodes that have not reconnected, so their leases need not run out.
        case "fenced":
            for node in fence_stale_nodes(context):
                handle_node_lost(context, node)
        case _:
            context.record("unknown-command", what=command.what)


def abort(context: EventContext, why: str) -> None:
    """End the job without a final save."""
    _request_stop(context, PendingStop("stop", End.KILL, KILL_S, why))


def handle_time_limit(context: EventContext) -> None:
    why = "time limit reached (max_duration)"
    _request_stop(context, PendingStop("stop", End.SAVE, context.spec.stop_grace_s, why, timed_out=True))


def preempt(context: EventContext, within_s: float | None, why: str, signal: str = "TERM") -> None:
    """Stop the job with a final save, within `within_s` or `preempt.grace`, whichever is shorter."""
    grace = context.spec.preempt.grace_s
    within = grace if within_s is None else max(0.0, min(within_s, grace))
    # The hold is 0 unless the script's next save is due within half of the time that is left.
    hold_s = script_saves.hold_s(context, within) if signal == "TERM" else 0.0
    if not context.job.over:
        # The nodes may vanish at this deadline. A second preemption can only bring it forward.
        context.job.gone_by = min(context.job.gone_by or math.inf, context.now + within)
    _request_stop(context, PendingStop("preempt", End.SAVE, within, why, signal=signal, hold_s=hold_s))


def _expect_kill(context: EventContext, command: Command) -> None:
    """Note the scheduler's deadline, and stop waiting for a save of the script that would come after it."""
    job = context.job
    killed_in_s = command.options.get("killed_in_s")
    if killed_in_s is None or job.current is None or job.pending_stop is None:
        return
    job.current.killed_at = context.now + killed_in_s
    # `script_saves.hold_s` returns 0 if the next save is not due well before the kill. SIGTERM then goes out at once.
    if job.pending_stop.hold_s > killed_in_s and not script_saves.hold_s(context, killed_in_s):
        job.pending_stop = replace(job.pending_stop, hold_s=0.0)


def _skip_final_save(context: EventContext, why: str) -> None:
    """Kill the ranks, which leaves the rest of the time for writing their snapshot (persist.py)."""
    job = context.job
    request = job.pending_stop
    # Once a node has reached the stop step, the save has begun and is left to finish.
    if job.stage is not Stage.STOPPING or request is None or any(node.stopped_at is not None for node in members(job)):
        return
    job.pending_stop = replace(request.as_kill(), why=f"{request.why}; {why}")
    context.set_reason(job.pending_stop.why)


def handle_termination_notice(context: EventContext, node: Member, *, term_seen: bool) -> None:
    """Handle a report that the node or one of its ranks received a termination notice.

    An external SIGTERM (`term_seen`) preempts the whole job. If only a node announces its departure (`leaving_in_s`),
    the job saves and restarts without that node. It is preempted instead if it has no other node or may not restart.
    """
    job = context.job
    if job.over or not is_member(job, node.name):
        return
    if job.stage in LEAVING:
        # A stop or a restart is already under way. The notice matters only if it makes that restart impossible.
        becomes_preemption = term_seen and _has_no_node_to_restart_on(job)
        if not becomes_preemption:
            return

    detail = f": {node.leaving_why}" if node.leaving_why else ""
    if term_seen and node.attempt == job.attempt and job.stage in ACTIVE_STAGES:
        preempt(context, None, f"external SIGTERM received on {node.name}{detail}")
    elif node.leaving_in_s is not None and job.current is not None:
        if job.shared and job.stage not in ACTIVE_STAGES:
            return  # the job has no workers there, and the next attempt may get another node
        why = f"{node.name} leaves within {node.leaving_in_s:g} s{detail}"
        # An agent that knows no deadline counts down from `preempt.grace`. A time close to that is not the scheduler's,
        # so the message leaves it out.
        if node.leaving_in_s >= context.spec.preempt.grace_s - GUARD_S:
            why = f"{node.name} was told to shut down{detail}"
        # A job that is waiting for an outage to end has no workers, so no exit will prompt a later decision. If all its
        # nodes are leaving, it must be preempted now.
        all_leave = outages.is_waiting(job) and all(member.leaving_in_s is not None for member in members(job))
        if len(job.current.assignments) == 1 or all_leave or forbids_restarts(job):
            preempt(context, node.leaving_in_s, why)
        elif job.stage in TRAINING:
            context.open_incident(FaultClass.PREEMPTION, why)
            within = min(node.leaving_in_s, context.spec.preempt.grace_s)
            restart_gracefully(context, within, why, script_saves.hold_s(context, within))


def _has_no_node_to_restart_on(job: Job) -> bool:
    """Return whether a restart is under way although every node is leaving, so that it should become a preemption.

    A scheduler's signal to all processes looks like one node's departure if it reaches an agent first, and so starts a
    restart. That restart goes on if the cluster is `shared`, and may offer other nodes, or under a policy before V7.
    """
    if job.stage is not Stage.RENEWING or job.shared or job.policy < Policy.V7:
        return False
    return all(node.leaving_in_s is not None or node.gone for node in job.nodes.values())


def handle_suspicion(context: EventContext, event: Suspected) -> None:
    """Handle a hang during a graceful stop, which keeps the ranks from ever reaching the stop step.

    Once any node has reached that step, the ranks may be saving, so only the grace period applies.
    """
    job = context.job
    if event.attempt != job.attempt or any(node.stopped_at is not None for node in members(job)):
        return
    if not _is_stalled(event):
        context.cancel_timers(PATIENCE)
    elif event.provable or event.timed_out:
        force_stop(context, event.roll_call)
    else:
        _start_patience_timer(context)


def _is_stalled(event: Suspected | None) -> bool:
    """Return whether the suspect is stalled. A slow or busy rank may still reach the stop step."""
    return event is not None and not (event.cleared or event.busy or event.kind == "slow")


def handle_patience_expired(context: EventContext) -> None:
    if all(node.stopped_at is None for node in members(context.job)):
        force_stop(context, "a rank hangs")


def _start_patience_timer(context: EventContext) -> None:
    if PATIENCE not in context.job.timers:
        context.set_timer(PATIENCE, patience_s(context.job))


def _cancel_fault_timers(context: EventContext) -> None:
    """Cancel the fault timers, except the patience timer for a rank that is suspected to hang."""
    context.cancel_timers(BUSY, SETTLE)
    incident = context.job.open_incident
    stop_will_save = context.job.pending_stop is not None and context.job.pending_stop.how is End.SAVE
    if stop_will_save and incident is not None and incident.suspicion and _is_stalled(incident.suspected):
        _start_patience_timer(context)
    else:
        context.cancel_timers(PATIENCE)


def _request_stop(context: EventContext, request: PendingStop) -> None:
    """Begin a stop, or merge it with the one in progress. end.py completes it once the workers have exited."""
    job = context.job
    if job.over:
        context.record("command-ignored", what=request.what, why=f"the job is already {job.state}")
        return
    # The job is already ending, and only writes its snapshot. Nothing but `zrun stop --now` interrupts that.
    if job.stage is Stage.PERSISTING:
        if request.by_force:
            persist.give_up(context, request.why)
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
        request = request.as_kill()

    job.pending_stop = request
    _cancel_fault_timers(context)
    context.set_timer(STOP, request.within_s + GUARD_S)

    hold_remark = ""
    # A script that `obeys` saves when zrun asks it to. The delay of SIGTERM is then only a fallback, and is not shown.
    saves_on_request = job.script_save is not None and job.script_save.save.obeys
    if request.hold_s >= 1 and not saves_on_request:
        hold_remark = f"; SIGTERM waits up to {request.hold_s:.0f} s for the script's next save"
    context.transition(Stage.STOPPING, request.why + hold_remark)


def _stop_immediately(context: EventContext, request: PendingStop) -> None:
    """End a job that has no workers. Unless the stop is forced, its newest snapshot is written to disk first."""
    job = context.job
    job.timed_out = request.timed_out
    newest = max((checkpoint.step for checkpoint in job.checkpoints), default=None)
    detail = "some processes could not be killed" if job.stuck else "no process was alive"
    detail += f", the newest checkpoint is step {newest}" if newest is not None else ""
    stage = Stage.PREEMPTED if request.what == "preempt" else Stage.STOPPED
    persist.conclude(context, Conclusion(stage, request.why, detail), at_once=request.by_force)


def _merge_stop_requests(context: EventContext, old: PendingStop, new: PendingStop) -> None:
    """Merge a second stop request. It can hasten the stop or turn a preemption into a stop, but never relax it."""
    what = "stop" if "stop" in {old.what, new.what} else old.what
    how = End.KILL if End.KILL in {old.how, new.how} else old.how
    within = min(old.within_s, new.within_s)
    force = old.by_force or new.by_force
    if (what, how, within, force) == (old.what, old.how, old.within_s, old.by_force):
        context.record("command-ignored", what=new.what, why=f"already in progress: {old.why}")
        return

    hold_s = min(old.hold_s, new.hold_s)
    context.job.pending_stop = PendingStop(
        what, how, within, new.why, timed_out=old.timed_out, by_force=force, signal=old.signal, hold_s=hold_s
    )
    context.set_timer(STOP, within + GUARD_S)
    context.set_reason(new.why)


def _restart(context: EventContext, why: str) -> None:
    job = context.job
    if job.stage is Stage.RETRYING:
        context.cancel_timers(BACKOFF, NODE_CHECK)
        context.set_reason(f"{why}: skipping the backoff")
    elif job.stage in TRAINING:
        restart_gracefully(context, context.spec.stop_grace_s, why)
    else:
        hint = "use resume" if job.over else f"it is {job.stage}"
        context.record("command-ignored", what="restart", why=hint)


def restart_gracefully(context: EventContext, within_s: float, why: str, hold_s: float = 0.0) -> None:
    context.job.pending_stop = PendingStop("restart", End.SAVE, within_s, why, hold_s=hold_s)
    _cancel_fault_timers(context)
    context.set_timer(STOP, within_s + GUARD_S)
    context.transition(Stage.RENEWING, why)


def _resume(context: EventContext, command: Command, who: str) -> None:
    """Resume a finished job, or apply a changed job file to an unfinished job from its next attempt on."""
    job = context.job
    before = context.spec
    has_new_spec = _update_spec(context, command)
    has_rollback = roll_back(context, command)
    if not (job.over or has_new_spec or has_rollback):
        context.record("command-ignored", what="resume", why=f"the job is still active: {job.state}")
        return

    # This is "auto", "never" or a checkpoint's path, or "" if the user has asked for no new starting point.
    begin_from = _resume_from(context.spec, before, command)
    # If zrun has skipped a step for bad data, and the cause was a bug, go back before that step.
    repeat_lifted_step(context, has_other_start=(begin_from or job.resume) != "auto")
    if begin_from or job.over:
        # The requested starting point stays in effect until this launch commits a checkpoint.
        job.resume = begin_from or job.resume
        job.launched_after = job.attempt
    if begin_from and begin_from != "auto":
        # The user goes back on purpose. Reset the highest step reached, so that the repeated steps count as progress.
        job.best_step = next((saved.step for saved in job.checkpoints if saved.path == begin_from), 0)

    # A resume gives another chance to the nodes that the job has been avoiding.
    for node in job.nodes.values():
        node.unfit = node.excluded = ""
    if job.stage in TRAINING:
        restart_gracefully(context, context.spec.stop_grace_s, f"the job was changed{who}")
    elif job.over:
        # Since V5, the next attempt is told that it follows a failure, which the user may have fixed.
        if job.stage is Stage.FAILED and job.policy >= Policy.V5:
            job.attempt_after_fix = job.attempt + 1
        job.spent = BudgetUsage()
        job.timed_out = False
        job.ended_at = None
        context.transition(Stage.WAITING, f"resume requested{who}")


def _update_spec(context: EventContext, command: Command) -> bool:
    """Adopt the job file that came with a resume, and return whether it differs."""
    requested = command.options.get("spec")
    spec = spec_from_dict(requested) if isinstance(requested, dict) else context.spec
    before = context.spec
    if spec == before:
        return False

    old = spec_to_dict(before)
    new = spec_to_dict(spec)
    context.job.spec = spec
    if spec.setup != before.setup:
        context.job.setup_done.clear()
    context.record("job-changed", fields=[name for name, value in new.items() if value != old.get(name)])
    return True


def _resume_from(spec: JobSpec, before: JobSpec, command: Command) -> str:
    """Return the newly requested starting point, or "".

    The job file's `checkpoint.resume` counts only if it has changed. Otherwise each resume would go back to the
    checkpoint from which the job was first launched.
    """
    requested = command.options.get("resume")
    if isinstance(requested, str):
        return requested
    return spec.checkpoint.resume if spec.checkpoint.resume != before.checkpoint.resume else ""


def _save(context: EventContext, who: str) -> None:
    job = context.job
    if job.stage is not Stage.RUNNING:
        context.record("command-ignored", what="save", why=f"nothing to save while {job.stage}")
        return
    # The counter is part of each node's order, so raising it is what requests the save.
    job.save += 1
    context.record("save-asked", number=job.save, who=who)
