"""Decides the restart when a node may be to blame for the fault. restart_policy.py tries three cases:

- The job has run before, but cannot start on a new node.
- A node's hardware is broken.
- The same failure has come twice on one node.
"""

from dataclasses import replace
from typing import Final

from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.states import FaultClass
from zrun.decisions.job.membership.exclusion import can_continue_without, find_replacements
from zrun.decisions.job.membership.rank_move import propose_move
from zrun.decisions.job.recovery.batch_strikes import steps_to_synchronize
from zrun.decisions.job.recovery.budgets import decide_by_budget
from zrun.decisions.job.recovery.decision import Decision
from zrun.decisions.job.state import AttemptRecord, Incident, Job
from zrun.decisions.root_cause.verdict import Verdict

_BEFORE_RANKS: Final = frozenset({FailureKind.SETUP, FailureKind.LAUNCH})
"""The failures that come before any rank runs, such as a failed setup command or an unreachable peer."""


def find_faulty_new_nodes(job: Job, attempt: AttemptRecord, incident: Incident) -> tuple[str, ...]:
    """Return the new nodes that kept the attempt from starting, or none if there was also another cause."""
    verdict = incident.verdict
    if verdict is None or verdict.failure is None or verdict.failure.kind not in _BEFORE_RANKS:
        return ()

    # A node is proven if the job has run on it since the user's latest launch or resume.
    proven_nodes = {
        node
        for earlier in job.attempts
        if earlier.number > job.launched_after and earlier.started_at is not None
        for node in earlier.nodes
    }
    new_nodes = [node for node in attempt.nodes if node not in proven_nodes]
    if not proven_nodes:
        return ()  # the job has run nowhere yet, so it may be at fault itself
    if attempt.started_at is not None:
        return ()  # the new nodes have not kept this attempt from starting

    failures = [failure for failure in incident.failures if failure.kind in _BEFORE_RANKS]
    nodes_by_failure = [_implicated_nodes(failure, new_nodes) for failure in failures]
    if not all(nodes_by_failure):
        return ()  # some failure involves no new node, so leaving those out would not help
    return tuple(sorted({node for nodes in nodes_by_failure for node in nodes}))


def _implicated_nodes(failure: Failure, new_nodes: list[str]) -> list[str]:
    """Return the failure's node if it is new, or else the new nodes that it could not reach."""
    if failure.node in new_nodes:
        return [failure.node]
    return [node for node in new_nodes if node in failure.unreachable_nodes]


def decide_for_new_nodes(new_nodes: tuple[str, ...]) -> Decision:
    reason = (
        f"the job has run on other nodes and could not be started on {', '.join(new_nodes)}: continuing on the "
        "remaining nodes"
    )
    return Decision(restart=True, reason=reason, nodes_unable_to_start=new_nodes)


def decide_for_hardware(job: Job, attempt: AttemptRecord, broken: tuple[str, ...]) -> Decision:
    """Continue without the broken nodes, or else retry on them.

    A replacement is *free*, that is outside the restart budget, only if the nodes' own checks confirm the fault.
    Otherwise an error that occurs everywhere could put a whole cluster in quarantine.
    """
    names = ", ".join(broken)
    replaceable = can_continue_without(job, broken)
    if replaceable and all(job.nodes[node].hardware_problem for node in broken):
        return Decision(restart=True, reason=f"continuing without {names}", nodes_to_exclude=broken)

    decision = decide_by_budget(job, attempt, FaultClass.HARDWARE, "")
    if not decision.restart:
        hint = f"repair or replace {names} (see `zrun doctor`), then run `zrun resume {job.job}`"
        return replace(decision, hint=hint)
    if replaceable:
        return replace(decision, reason=f"continuing without {names}", backoff_s=0.0, nodes_to_exclude=broken)
    return replace(decision, reason=f"no node can replace {names}; {decision.reason}")


def decide_to_move(job: Job, attempt: AttemptRecord, incident: Incident, verdict: Verdict) -> Decision | None:
    """Try a repeated failure on another node before blaming the data or the code. The extra attempt is free."""
    move = propose_move(job, incident)
    if move is None:
        return None
    if not find_replacements(job):
        return None  # there is no node to move to
    if not decide_by_budget(job, attempt, verdict.fault, "").restart:
        return None  # although a move is free, it does not extend a budget that is used up

    reason = f"the same failure twice on {move.node}: moving its ranks to another node"
    steps = steps_to_synchronize(job, verdict.failure)
    return Decision(restart=True, reason=reason, nodes_to_exclude=(move.node,), move=move, sync_steps=steps)
