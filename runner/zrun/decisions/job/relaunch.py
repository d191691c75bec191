"""Handles a new launch that takes over an unfinished job, after its coordinator and supervisor were lost.

The launch asks for training, so nothing that the previous one left half done may end the job:

- A stop or preemption becomes a restart. Ranks that have survived still save and stop first.
- A fault is still diagnosed, but the job restarts at once, whatever the diagnosis.
- The wait for the last snapshot to reach the disk ends. If it has survived in memory, the next attempt uses it.
- A backoff ends, and the wait for nodes begins again.

An attempt that was training may have survived. If its agents report it, it continues as if nothing had happened.
A coordinator that restarts within a launch sends no such notice, and completes whatever it had begun.

A replaced container or machine often has another host name, so the old node never reports again. Its silence proves
nothing (membership/silence.py), but the launch has found the previous one dead. So `give_up_missing_nodes` ends that
wait once new nodes have filled the places, and the old ones have had their time to reconnect.

`handle_relaunch` takes the notice, and records in two ways that the attempt belongs to the previous launch. Its nodes
stay in `missing_since_launch` until their agents report again, and it is `superseded` if it was no longer training.
end.py later passes each restart decision through `restart_for_launch`, which reads both.
"""

from dataclasses import replace
from typing import Final

from zrun.decisions.events import NodeHeard
from zrun.decisions.job import persist
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.membership.node_faults import NODE_CHECK
from zrun.decisions.job.membership.placement import find_available_nodes
from zrun.decisions.job.membership.silence import RECONNECT_S, fence
from zrun.decisions.job.recovery.decision import Decision
from zrun.decisions.job.recovery.faults import handle_node_lost
from zrun.decisions.job.start import BACKOFF, SHORTAGE
from zrun.decisions.job.state import AttemptRecord, BudgetUsage, Job, Member
from zrun.decisions.transitions import TRAINING, Stage
from zrun.wire.report import Doing

_RESTARTING: Final = "restarting now, because the job has been launched again"
_TAKEOVER: Final = "takeover"
"""The timer that runs while the nodes of the previous launch may still reconnect."""


def handle_relaunch(context: EventContext) -> None:
    job = context.job
    attempt = job.latest_attempt
    if attempt is None or job.has_ended:
        return

    attempt.missing_since_launch = attempt.nodes
    await_missing_nodes(context)

    # Forget the deadlines of the previous launch's preemption, and any write of a snapshot that it had ordered.
    for node in job.nodes.values():
        node.leaving_in_s = None  # a node that is still leaving says so in its next report
    job.gone_by = None
    job.snapshot_write = None
    if job.stage in TRAINING:
        return  # the attempt may have survived

    attempt.superseded = True
    context.cancel_timers(BACKOFF, NODE_CHECK, SHORTAGE)
    if job.stage is Stage.STOPPING and job.pending_stop is not None:
        # RENEWING lets the ranks save and stop as requested, but then begins another attempt.
        attempt.fatal_risk = None  # a resume risk that would end the job; if it still holds, it is reported again
        job.spent = BudgetUsage()  # fresh restart budgets, as if the job had stopped and been resumed
        why = f"a new launch during a stop ({job.pending_stop.why})"
        job.pending_stop = replace(job.pending_stop, why=why)
        context.transition(Stage.RENEWING, why)
    elif job.stage is Stage.PERSISTING and job.persisting is not None:
        # The job was only waiting for its snapshot to be written before it ended in `persisting.stage`. Cancel that
        # end, and reset what a resume of the ended job would reset.
        attempt.fatal_risk = None
        job.spent = BudgetUsage()
        job.persisting = None
        job.timed_out = False
        context.cancel_timers(persist.DEADLINE, persist.WRITER_ABSENT)
        context.transition(Stage.RETRYING, _RESTARTING)


def find_missing_nodes(job: Job) -> list[Member]:
    """Return the previous launch's nodes that the job still waits for."""
    attempt = job.latest_attempt
    if attempt is None or attempt.down or job.has_ended:
        return []
    nodes = (job.nodes[name] for name in attempt.missing_since_launch)
    return [node for node in nodes if not node.fresh and not node.fenced]


def await_missing_nodes(context: EventContext) -> None:
    """Give the previous launch's nodes time to reconnect to a coordinator that has just started."""
    if find_missing_nodes(context.job):
        context.set_timer(_TAKEOVER, RECONNECT_S)


def handle_survivor(context: EventContext, event: NodeHeard) -> None:
    """If a missing node returns with running ranks, its peers may be about to return too. Call it before the report."""
    if event.doing is Doing.RUNNING and any(node.name == event.node for node in find_missing_nodes(context.job)):
        await_missing_nodes(context)


def give_up_missing_nodes(context: EventContext) -> None:
    """Count the previous launch's nodes as lost, if waiting for them has become pointless."""
    missing = find_missing_nodes(context.job)
    if not missing:
        return

    may_reconnect = _TAKEOVER in context.job.timers
    if context.job.stage is Stage.STOPPING:
        # No attempt follows that could overlap with theirs, so only a survivor's final save is worth a wait.
        is_due = not may_reconnect or _are_replaced(context, missing)
    else:
        is_due = not may_reconnect and _are_replaced(context, missing)
    if not is_due:
        return

    context.record("nodes-given-up", nodes=[node.name for node in missing])
    for node in missing:
        fence(context, node)
    for node in missing:
        handle_node_lost(context, node)


def _are_replaced(context: EventContext, missing: list[Member]) -> bool:
    """Return whether new nodes let the job start without the missing ones."""
    job = context.job
    assert job.latest_attempt is not None
    old_nodes = job.latest_attempt.nodes
    new_nodes = find_available_nodes(job.nodes.values(), context.spec, old_nodes)
    if not new_nodes:
        return False
    if len(old_nodes) - len(missing) + len(new_nodes) >= context.spec.nodes_min:
        return True
    # A command's first node is part of every attempt, so the others cannot be training without it. Once their leases
    # are over, the job only lacks nodes, and `placement.wait` limits the wait for those.
    return context.spec.torchrun is not None and all(node.silent for node in missing)


def restart_for_launch(job: Job, attempt: AttemptRecord, decision: Decision) -> Decision:
    """Return `decision`, or an immediate restart if the fault is from before the latest launch.

    A job that would have failed gets fresh budgets, as at a resume.
    """
    before_launch = attempt.superseded or bool(attempt.missing_since_launch)
    if not before_launch:
        return decision
    if decision.restart:
        return replace(decision, reason=_RESTARTING, backoff_s=0.0) if decision.backoff_s else decision

    job.spent = BudgetUsage()
    return Decision(
        restart=True, reason=_RESTARTING, data_to_unquarantine=decision.data_to_unquarantine, is_exempt_from_limits=True
    )
