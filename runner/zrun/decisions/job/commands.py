"""Handles requests to stop, preempt, restart, resume or save a job.

stop.py and resume.py do most of the work. A stop that is under way is stored as `job.pending_stop`.
"""

from dataclasses import replace

from zrun.decisions.events import Command
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.hung_restart import plan_to_skip_save
from zrun.decisions.job.membership.node_faults import NODE_CHECK
from zrun.decisions.job.membership.nodes import members
from zrun.decisions.job.membership.silence import fence_stale_nodes
from zrun.decisions.job.orders import KILL_S
from zrun.decisions.job.recovery.faults import handle_node_lost
from zrun.decisions.job.recovery.requests import note_request
from zrun.decisions.job.recovery.save_wait import next_save_wait_s
from zrun.decisions.job.relaunch import handle_relaunch
from zrun.decisions.job.resume import resume
from zrun.decisions.job.start import BACKOFF
from zrun.decisions.job.state import PendingStop
from zrun.decisions.job.stop import preempt, request_stop, restart_gracefully
from zrun.decisions.transitions import LEAVING, TRAINING, Stage
from zrun.wire.order import End


def handle_command(context: EventContext, command: Command) -> None:
    """Carry out a user's or a scheduler's request, or record why it is ignored.

    The last four commands are notices from zrun itself, which `Command` explains.
    """
    who = f" by {command.who}" if command.who else ""
    spec = context.spec
    signal = str(command.options.get("signal") or "TERM")

    if command.what in ("restart", "resume", "relaunched"):
        note_request(context.job, is_unasked=bool(command.options.get("unasked")))

    match command.what:
        case "stop":
            # Python alone sets no limit after Ctrl-C, whereas torchrun and the other launchers kill their ranks.
            spares_work = bool(command.options.get("at_terminal")) and spec.is_typed_command
            why = f"stop requested{who}"
            request_stop(
                context, PendingStop("stop", End.SAVE, spec.stop_grace_s, why, signal=signal, spares_work=spares_work)
            )
            _expect_kill(context, command)
        case "stop_now":
            request_stop(
                context, PendingStop("stop", End.KILL, KILL_S, f"immediate stop requested{who}", by_force=True)
            )
        case "preempt":
            preempt(context, command.within_s, f"preemption requested{who}", signal)
            _expect_kill(context, command)
        case "restart":
            _restart(context, f"restart requested{who}")
        case "resume":
            resume(context, command, who)
        case "save":
            _save(context, who)
        case "save_too_slow":
            _skip_final_save(context, str(command.options.get("why")))
        case "save_far_off":
            _write_snapshot_first(context)
        case "relaunched":
            handle_relaunch(context)
        # The scheduler has killed the nodes that have not reconnected, so their leases need not run out.
        case "fenced":
            for node in fence_stale_nodes(context):
                handle_node_lost(context, node)
        case _:
            context.record("unknown-command", what=command.what)


def _expect_kill(context: EventContext, command: Command) -> None:
    """Note the scheduler's deadline, and stop waiting for a save of the script that would come after it."""
    job = context.job
    killed_in_s = command.options.get("killed_in_s")
    if killed_in_s is None or job.latest_attempt is None or job.pending_stop is None:
        return
    job.latest_attempt.killed_at = context.now + killed_in_s

    # The ranks' SIGTERM may be held back for `hold_s`, so that the script reaches its next save. If that save is not
    # due well before the kill, there is nothing to wait for, and the signal goes out at once.
    if job.pending_stop.hold_s > killed_in_s:
        hold_s = min(job.pending_stop.hold_s, next_save_wait_s(context, killed_in_s))
        job.pending_stop = replace(job.pending_stop, hold_s=hold_s)


def _skip_final_save(context: EventContext, why: str) -> None:
    """Kill the ranks, which leaves the rest of the time for writing their snapshot (persist.py)."""
    job = context.job
    request = job.pending_stop
    if job.stage is not Stage.STOPPING or request is None:
        return
    # Once a node has reached the stop step, the save has begun and is left to finish.
    if any(node.stopped_at is not None for node in members(job)):
        return
    job.pending_stop = replace(request.as_kill(), why=f"{request.why}; {why}")
    context.set_reason(job.pending_stop.why)


def _write_snapshot_first(context: EventContext) -> None:
    job = context.job
    if job.stage in LEAVING and job.latest_attempt is not None:
        job.latest_attempt.is_save_far_off = True
        context.set_reason(f"{job.reason}; the time left is unknown, so the newest snapshot goes to disk first")


def _restart(context: EventContext, why: str) -> None:
    job = context.job
    if job.stage is Stage.RETRYING:
        context.cancel_timers(BACKOFF, NODE_CHECK)
        context.set_reason(f"{why}: skipping the backoff")
    elif job.stage in TRAINING:
        restart_gracefully(context, context.spec.stop_grace_s, why)
        plan_to_skip_save(context)
    else:
        hint = "use resume" if job.has_ended else f"it is {job.stage}"
        context.record("command-ignored", what="restart", why=hint)


def _save(context: EventContext, who: str) -> None:
    job = context.job
    if job.stage is not Stage.RUNNING:
        context.record("command-ignored", what="save", why=f"nothing to save while {job.stage}")
        return
    # The counter is part of each node's order, so raising it is what requests the save.
    job.save += 1
    context.record("save-asked", number=job.save, who=who)
