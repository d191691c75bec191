"""Fails an attempt when a rank has failed or a node is lost.

What such a report means depends on the job's stage:

- TRAINING is the set of stages without a known fault. There, `fail_attempt` opens an incident.
- The job then collects evidence in Stage.SETTLING, and kills the remaining ranks in Stage.ENDING. In both, the report
  is further evidence for the open incident (incidents/evidence.py).
- LEAVING is the set of stages in which the ranks are asked to stop. There, `force_stop` turns the stop into a kill.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.states import FaultClass
from zrun.decisions.events import LeasesExtended, RankEnded
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.incidents.diagnosis import confirm_incident, current_incident, lost_coordinator
from zrun.decisions.job.incidents.evidence import (
    COLLECT_S,
    SETTLE,
    SETTLE_S,
    add_failures,
    add_lost_node,
    awaits_second_rank,
    settle_sooner,
)
from zrun.decisions.job.membership.nodes import is_extended, is_lost, is_member
from zrun.decisions.job.state import AttemptRecord, Member
from zrun.decisions.transitions import ACTIVE_STAGES, LEAVING, TRAINING, Stage
from zrun.wire.blocks import NO_BLOCKS
from zrun.wire.order import End
from zrun.wire.report import Doing

PATIENCE: Final = "patience"
"""The timer for a rank that seems to hang and shows no work. incidents/suspicions.py starts it."""
BUSY: Final = "busy"
"""The longer timer for a suspect that works, waits on purpose or has stalled there before."""


def fail_attempt(
    context: EventContext, *, failures: Sequence[Failure] = (), lost_node: str = "", summary: str = ""
) -> None:
    """Fail the attempt: open an incident, or confirm the suspected one, and move to SETTLING."""
    incident = confirm_incident(context, failures, lost_node, summary)
    is_hang = incident.fault is FaultClass.HANG
    context.cancel_timers(PATIENCE, BUSY)
    # SETTLE limits the wait for more evidence. Stacks, or the error of a second rank, need the longer COLLECT_S.
    context.set_timer(SETTLE, COLLECT_S if is_hang or awaits_second_rank(context.job, incident) else SETTLE_S)
    context.transition(Stage.SETTLING, incident.headline)
    settle_sooner(context, incident)


def force_stop(context: EventContext, why: str = "a fault interrupted the stop") -> None:
    """Kill the remaining workers, because a graceful stop has timed out or they can no longer reach a common step."""
    request = context.job.pending_stop
    if request is not None and request.how is not End.KILL:
        context.job.pending_stop = request.as_kill()
        context.set_reason(f"{request.why}; {why}, killing the remaining workers")


def handle_rank_ended(context: EventContext, event: RankEnded) -> None:
    """Handle a node's list of failures, which replaces its previous list."""
    job = context.job
    attempt = job.latest_attempt
    # Ignore a late report about an earlier attempt, and one from a node that has no part in this attempt.
    if attempt is None or event.attempt != attempt.number or not is_member(job, event.node):
        return

    failures = [failure for failure in map(_parse_failure, event.failures) if failure is not None]
    for failure in failures:
        _record_steps_reached(attempt, failure)
    # Keep each node's last list from before the attempt is `down`, which means that all its processes are gone.
    if not attempt.down:
        attempt.ends[event.node] = failures

    # A rank that zrun has ended is listed too, but has not failed by itself.
    has_own_failure = any(failure.kind is not FailureKind.ENDED_BY_US for failure in failures)
    node = job.nodes[event.node]
    # `node.settled` means that the node has sent all its evidence. If the failures arrive before the node's state says
    # FAILED, that flag still dates from before the fault.
    if has_own_failure and node.doing is not Doing.FAILED and job.stage in TRAINING | {Stage.SETTLING}:
        node.settled = False  # its next report says whether more evidence will follow
    if job.stage in TRAINING and has_own_failure:
        fail_attempt(context, failures=failures)
    elif job.stage in LEAVING and has_own_failure:
        _handle_fault_during_stop(context, failures)
    else:
        add_failures(context, event.node, failures)

    # `detected_s` is how long zrun took to notice the fault.
    incident = current_incident(job)
    if incident is not None and incident.detected_s is None and event.age_s is not None:
        incident.detected_s = max(0.0, event.age_s)


def _record_steps_reached(attempt: AttemptRecord, failure: Failure) -> None:
    """Advance the attempt's step counters to where the failed rank was."""
    highest_step = max(attempt.last_step or 0, failure.step or 0)
    attempt.last_step = highest_step or None  # None while no step is known
    # This counts only ranks that ended between steps: it is 100 after a crash just after step 100.
    attempt.completed_by_any = max(attempt.completed_by_any, failure.completed_step or 0)


def _parse_failure(fields: dict[str, Any]) -> Failure | None:
    try:
        return Failure.from_dict(fields)
    except (KeyError, ValueError, TypeError):
        return None  # from an agent of another version; its report still says FAILED


def _handle_fault_during_stop(context: EventContext, failures: list[Failure]) -> None:
    if current_incident(context.job) is None:
        confirm_incident(context, failures, lost_node="", summary="")
    else:
        add_failures(context, failures[0].node, failures)
    force_stop(context)


def check_member(context: EventContext, node: Member) -> None:
    """Handle a node's report if it shows that a rank has failed, or that the node's ranks are gone."""
    job = context.job
    attempt = job.latest_attempt
    assignment = attempt.assignment_of(node.name) if attempt is not None else None
    if attempt is None or assignment is None or job.stage not in ACTIVE_STAGES:
        return

    has_new_agent = node.boot != assignment.boot
    runs_attempt = node.attempt == attempt.number and node.doing is not Doing.IDLE
    if has_new_agent and runs_attempt:
        _adopt(attempt, node)  # the agent has restarted, but reports that the attempt is still running
        return

    has_failed_rank = runs_attempt and node.doing is Doing.FAILED
    # `seen` is the newest attempt that the agent was ordered to run. So this node is not just waiting for its order.
    has_ended_ranks = node.doing is Doing.IDLE and node.seen >= attempt.number
    if job.stage in TRAINING:
        if has_failed_rank:
            fail_attempt(context, summary=f"a rank on {node.name} failed")
        elif has_new_agent:
            summary = f"the agent of {node.name} restarted: its workers are gone"
            fail_attempt(context, lost_node=node.name, summary=summary)
        elif has_ended_ranks:
            summary = f"the workers on {node.name} are gone: its agent ended them"
            fail_attempt(context, lost_node=node.name, summary=summary)
    elif job.stage in LEAVING:
        if has_failed_rank:
            force_stop(context)
    else:
        # The job is SETTLING or ENDING, so an incident is open already. A node that ends its ranks in SETTLING has had
        # no order to do so. It counts as lost, unless the loss of the coordinator explains why it did.
        gave_up = has_ended_ranks and job.stage is Stage.SETTLING and not lost_coordinator(job)
        if has_new_agent or gave_up:
            add_lost_node(context, node)


def _adopt(attempt: AttemptRecord, node: Member) -> None:
    """Assign the node's part of the attempt to its new agent."""
    attempt.assignments = tuple(
        replace(assignment, boot=node.boot) if assignment.node == node.name else assignment
        for assignment in attempt.assignments
    )


def handle_node_lost(context: EventContext, node: Member) -> None:
    """Handle an expired lease. If the node's workers may still be running, only tell the user why zrun waits."""
    job = context.job
    if not is_member(job, node.name):
        return

    if not is_lost(job, node):
        _explain_wait(context, node)
        return

    if job.latest_attempt is not None:  # the other nodes must not wait for a save that it has last reported
        job.latest_attempt.block_tally.update(node.name, NO_BLOCKS)
    if job.stage in TRAINING:
        fail_attempt(context, lost_node=node.name, summary=f"lost contact with {node.name}")
        return
    add_lost_node(context, node)
    if job.stage in LEAVING:
        force_stop(context)


def _explain_wait(context: EventContext, node: Member) -> None:
    """Tell the user why a silent node does not count as lost."""
    # A node's silence is *excused* when all nodes of its attempt are silent, since they may all still be training.
    are_all_nodes_silent = node.excused
    if not are_all_nodes_silent and is_extended(context.job, node):
        # Other nodes report collectives, which need this node's ranks too. That has *extended* its lease.
        why = "its ranks may still be training, so zrun is waiting"
    else:
        # No node can tell: all are silent, as behind a failed switch, or this is the job's only one.
        why = "its workers may be alive, so zrun is waiting for its agent (restart.fence: confirm)"
    context.set_reason(f"no contact with {node.name}; {why}", awaited_node=node.name)


def handle_leases_extended(context: EventContext, event: LeasesExtended) -> None:
    """Record which leases are extended. A silent node whose extension has ended is lost now."""
    job = context.job
    attempt = context.job.latest_attempt
    if attempt is None or event.attempt != attempt.number or attempt.down:
        return
    previously_extended = attempt.extended
    attempt.extended = frozenset(event.nodes)
    for name in sorted(previously_extended - attempt.extended):
        if job.nodes[name].silent:
            handle_node_lost(context, job.nodes[name])
