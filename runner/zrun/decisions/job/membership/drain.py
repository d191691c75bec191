"""Replaces an unhealthy or persistently slow node of a running job, after saving at a common step.

The old node is *excluded*, so that the next attempt takes an idle one in its place. machine.py calls `drain_nodes`
after every event of a running job. `replacements_wanted` says how many idle nodes the job could use for this.
"""

from zrun.core.states import FaultClass
from zrun.decisions.events import StragglersChanged
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.membership.exclusion import exclude, find_replacements, readmit
from zrun.decisions.job.membership.nodes import unhealthy_members
from zrun.decisions.job.membership.rank_move import propose_move
from zrun.decisions.job.recovery.restart_policy import forbids_restarts
from zrun.decisions.job.state import Job, NodeAssignment
from zrun.decisions.job.stop import restart_gracefully
from zrun.decisions.root_cause.formatting import Reason
from zrun.decisions.root_cause.verdict import Verdict
from zrun.decisions.transitions import ACTIVE_STAGES, Stage


def handle_stragglers(context: EventContext, event: StragglersChanged) -> None:
    """Record the slow nodes. If a replacement is slow too, its ranks have more work and the old node was fine."""
    job = context.job
    if job.latest_attempt is None or event.attempt != job.attempt:  # the news is of an attempt that has ended
        return
    job.latest_attempt.slow = dict(event.nodes)
    for assignment in filter(None, map(job.latest_attempt.assignment_of, event.nodes)):
        if replaced_node := job.spent.replaced_stragglers.get(assignment.node_rank):
            readmit(context, replaced_node, f"the same ranks are slow on {assignment.node}")


def drain_nodes(context: EventContext) -> None:
    """Restart gracefully if a node should leave the running attempt and another can take its place."""
    job = context.job
    if job.stage is not Stage.RUNNING or job.latest_attempt is None:
        return
    if job.open_incident is not None:  # a fault or a suspected hang is dealt with first
        return
    if forbids_restarts(job):
        return

    unhealthy = _replaceable_unhealthy_nodes(job)
    slow = _replaceable_slow_nodes(job)
    if not unhealthy and not slow:
        return
    # Every unhealthy node needs a replacement. Slow nodes are replaced one at a time.
    needed = len(unhealthy) if unhealthy else 1
    if len(find_replacements(job)) < needed:
        return

    if unhealthy:
        # The incident names the first of the nodes. No rank has failed, so its verdict has no failures to list.
        node, why = min(unhealthy.items())
        incident = context.open_incident(FaultClass.HARDWARE, f"node {node}: {why}")
        incident.verdict = Verdict(
            FaultClass.HARDWARE,
            rank=None,
            node=node,
            failure=None,
            headline=incident.headline,
            reasons=(Reason("the node reported this before any rank failed"),),
            followed=(),
            alike=(),
            same_as="",
        )
        incident.decision = f"saving, then continuing without {node}"
        context.update_incident(incident)
    else:
        node = slow[0].node
        why = job.latest_attempt.slow[slow[0].node]
        job.spent.replaced_stragglers[slow[0].node_rank] = node

    exclude(context, node, why)
    restart_gracefully(context, context.spec.stop_grace_s, f"replacing {node}: {why}")


def replacements_wanted(job: Job) -> int:
    """Return how many idle nodes the job could use right now to replace suspect ones."""
    if job.stage not in ACTIVE_STAGES or forbids_restarts(job):
        return 0
    incident = job.open_incident
    # `propose_move` suspects a node on which the same failure has occurred in two attempts in a row.
    blames_node = incident is not None and (incident.fault is FaultClass.HARDWARE or propose_move(job, incident))
    if unhealthy := _replaceable_unhealthy_nodes(job):
        return len(unhealthy)
    return 1 if blames_node or _replaceable_slow_nodes(job) else 0


def _replaceable_unhealthy_nodes(job: Job) -> dict[str, str]:
    """Return the hardware problems of the nodes that are worth replacing.

    A job that has never saved would lose all its work, so it runs for as long as it can.
    """
    # A script that `obeys` saves when zrun asks it to.
    saves = job.checkpoints or (job.script_save is not None and job.script_save.save.obeys)
    restartable = saves and job.spec is not None and job.spec.restart.policy != "never"
    return unhealthy_members(job) if restartable else {}


def _replaceable_slow_nodes(job: Job) -> list[NodeAssignment]:
    """Return the slow nodes, except at a node rank whose node has been replaced for slowness before."""
    if job.latest_attempt is None:
        return []
    # `assignment_of` returns None for a node that is not part of the attempt.
    assignments = filter(None, map(job.latest_attempt.assignment_of, job.latest_attempt.slow))
    return [assignment for assignment in assignments if assignment.node_rank not in job.spent.replaced_stragglers]
