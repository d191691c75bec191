"""Detects orphan jobs: jobs that an agent runs but this coordinator does not know.

They appear when the journal was moved or lost its tail to a full disk. Nobody can monitor or stop them, so they are
saved and stopped, and no other job starts on their nodes until then.
"""

from collections.abc import Container, Iterator
from typing import Final

from zrun.coordinator.nodes.table import NodeEntry
from zrun.core.ids import JOB_ID
from zrun.decisions.job.membership.nodes import DEAD
from zrun.spec.job import STOP_GRACE_S
from zrun.wire.order import End, Ending, JobOrder
from zrun.wire.report import JobReport

MAX_ORDERS_PER_NODE: Final = 100
"""Limit of orders per node, in case an agent reports an unbounded number of jobs."""
WHY: Final = "this coordinator does not know the job"


def stop_orders(node_entry: NodeEntry, known: Container[str]) -> Iterator[tuple[str, JobOrder]]:
    """Yield an order for each orphan on the node: save and stop if it runs, otherwise release."""
    for job, report in _unknown(node_entry, known).items():
        order = JobOrder(attempt=report.attempt, release=True, why=WHY)
        if report.doing not in DEAD:
            order = JobOrder(ending=Ending(End.SAVE, STOP_GRACE_S, WHY), attempt=report.attempt)
        yield job, order


def blocking_reason(node_entry: NodeEntry, known: Container[str]) -> str:
    """Return a message naming the orphans that run on this node, or an empty string."""
    names = [job for job, report in _unknown(node_entry, known).items() if report.doing not in DEAD]
    return f"orphan job {', '.join(names[:3])} is still running there" if names else ""


def _unknown(node_entry: NodeEntry, known: Container[str]) -> dict[str, JobReport]:
    reported = node_entry.report.jobs if node_entry.report is not None else {}
    return {job: report for job, report in reported.items() if job not in known and JOB_ID.fullmatch(job)}
