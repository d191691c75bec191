"""Keeps suspect nodes out of a job, and takes them back if the job cannot run without them.

An exclusion concerns one job. Keeping other jobs off a node is the task of scheduling/node_quarantine.py.
"""

from collections.abc import Collection, Sequence
from typing import Final

from zrun.decisions.job.context import EventContext
from zrun.decisions.job.membership.placement import Readiness, find_available_nodes
from zrun.decisions.job.membership.size import narrow_range
from zrun.decisions.job.state import Job

READMIT: Final = "readmit"
READMIT_S: Final = 30.0
"""How long a job that is short of nodes waits for others before it accepts the excluded ones."""


def exclude(context: EventContext, node: str, why: str) -> None:
    context.job.nodes[node].excluded = why
    context.record("node-excluded", node=node, why=why)


def readmit(context: EventContext, node: str, why: str) -> None:
    member = context.job.nodes.get(node)
    if member is not None and member.excluded:
        member.excluded = ""
        context.record("node-readmitted", node=node, why=why)


def schedule_readmission(context: EventContext, readiness: Readiness) -> None:
    """Call while the job has too few nodes to start."""
    if READMIT not in context.job.timers and readiness.excluded:
        context.set_timer(READMIT, READMIT_S)


def readmit_all(context: EventContext) -> None:
    for node in context.job.nodes:
        readmit(context, node, "the job has too few other nodes")


def find_replacements(job: Job) -> list[str]:
    """Return the healthy, idle nodes outside the latest attempt."""
    if job.spec is None or job.latest_attempt is None:
        return []
    return find_available_nodes(job.nodes.values(), job.spec, job.latest_attempt.nodes)


def can_continue_without(job: Job, nodes: Sequence[str]) -> bool:
    """Between attempts, return whether the job can replace these nodes, shrink, or queue for others."""
    # On a `shared` cluster, which serves several jobs, a job can always queue for other nodes.
    if job.shared:
        return True
    if job.spec is None:
        return False
    return len(find_available_nodes(job.nodes.values(), job.spec, nodes)) >= narrow_range(job, job.spec).nodes_min


def can_replace(job: Job, nodes: Collection[str]) -> bool:
    """Between attempts, return whether the next one can start at once and at full size without these nodes."""
    if job.spec is None or job.latest_attempt is None:
        return False
    return len(find_available_nodes(job.nodes.values(), job.spec, list(nodes))) >= len(job.latest_attempt.assignments)
