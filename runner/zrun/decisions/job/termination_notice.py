"""Handles a node's report that something other than zrun is about to end it, or its ranks.

An external SIGTERM (`term_seen`) preempts the whole job. If only a node announces its departure (`leaving_in_s`), as a
spot instance does, the job saves and restarts without that node. On a standing cluster, so does a job whose only node
leaves, even if its ranks have got the signal too (membership/relocation.py).
"""

from zrun.core.states import FaultClass
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.membership import relocation
from zrun.decisions.job.membership.nodes import is_member, members
from zrun.decisions.job.recovery import outages, save_wait
from zrun.decisions.job.recovery.restart_policy import forbids_restarts
from zrun.decisions.job.state import Job, Member
from zrun.decisions.job.stop import GUARD_S, preempt, restart_gracefully
from zrun.decisions.transitions import ACTIVE_STAGES, LEAVING, TRAINING, Stage


def handle_termination_notice(context: EventContext, node: Member, *, term_seen: bool, hands_over: bool) -> None:
    job = context.job
    if job.has_ended or not is_member(job, node.name):
        return
    if hands_over and node.leaving_in_s is not None and relocation.is_possible(job):
        relocation.begin(job, node)
        if job.stage in TRAINING:
            _restart_without(context, node, node.leaving_in_s)
        return
    if job.stage in LEAVING:
        # A stop or a restart is already under way. The notice matters only if it makes that restart impossible.
        # The ranks may also have shown only now that the job must not be repeated, and so cannot move.
        cannot_move = job.stage is Stage.RENEWING and job.relocation is not None and hands_over
        becomes_preemption = cannot_move or (term_seen and _has_no_node_to_restart_on(job))
        if not becomes_preemption:
            return

    # A SIGTERM counts only if it has hit the current attempt, while that may still have processes.
    if term_seen and node.attempt == job.attempt and job.stage in ACTIVE_STAGES:
        preempt(context, None, f"external SIGTERM received on {node.name}{_reason_suffix(node)}")
    elif node.leaving_in_s is not None and job.latest_attempt is not None:
        _handle_departure(context, node, node.leaving_in_s, is_only_node=len(job.latest_attempt.assignments) == 1)


def _handle_departure(context: EventContext, node: Member, leaving_in_s: float, *, is_only_node: bool) -> None:
    """Restart the job without the node. Preempt it instead if it has no other node, or may not restart."""
    job = context.job
    if job.shared and job.stage not in ACTIVE_STAGES:
        return  # no rank is running, and a cluster that serves several jobs may give the next attempt another node

    # A job that is waiting for an outage to end has no workers, so no exit will prompt a later decision. If all its
    # nodes are leaving, it must be preempted now.
    all_leave = outages.is_waiting(job) and all(member.leaving_in_s is not None for member in members(job))
    if is_only_node or all_leave or forbids_restarts(job, FaultClass.PREEMPTION):
        preempt(context, leaving_in_s, _describe_departure(context, node, leaving_in_s))
    elif job.stage in TRAINING:
        _restart_without(context, node, leaving_in_s)


def _restart_without(context: EventContext, node: Member, leaving_in_s: float) -> None:
    why = _describe_departure(context, node, leaving_in_s)
    context.open_incident(FaultClass.PREEMPTION, why)
    within = min(leaving_in_s, context.spec.preempt.grace_s)
    restart_gracefully(context, within, why, save_wait.next_save_wait_s(context, within))


def _describe_departure(context: EventContext, node: Member, leaving_in_s: float) -> str:
    # An agent that knows no deadline counts down from `preempt.grace`. A time close to that is not the scheduler's,
    # so the message leaves it out.
    if leaving_in_s >= context.spec.preempt.grace_s - GUARD_S:
        return f"{node.name} was told to shut down{_reason_suffix(node)}"
    return f"{node.name} leaves within {leaving_in_s:g} s{_reason_suffix(node)}"


def _reason_suffix(node: Member) -> str:
    return f": {node.leaving_why}" if node.leaving_why else ""


def _has_no_node_to_restart_on(job: Job) -> bool:
    """Return whether a restart is under way although every node is leaving, so that it should become a preemption.

    A scheduler's signal to all processes looks like one node's departure if it reaches an agent first, and so starts a
    restart.
    """
    if job.stage is not Stage.RENEWING:  # in that stage, the ranks save and stop for a restart
        return False
    if job.shared:  # a cluster that serves several jobs may offer other nodes
        return False
    return all(node.leaving_in_s is not None or node.gone for node in job.nodes.values())
