"""Completes jobs that finished while the coordinator was unreachable, from the reports that their agents stored.

Such an agent leaves its final report in the run directory. If every node of the attempt has left one, they are turned
into events as if they had just arrived. Without them, a restarted agent would know nothing of the attempt, so its node
would count as lost and the job would run again.
"""

import asyncio
import contextlib
from pathlib import Path
from typing import Final

from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.nodes.event_summary import Assignment
from zrun.coordinator.nodes.reports import derive_events
from zrun.coordinator.nodes.table import NodeEntry, NodeTable
from zrun.core.run_dir import RunFolder
from zrun.decisions.job.state import AttemptRecord
from zrun.decisions.transitions import TRAINING
from zrun.wire.final_report import read_final_report
from zrun.wire.report import NodeReport, Vitals

READ_S: Final = 5.0
"""The longest wait for a run directory on a stalled file system."""


def recover_at_startup(cluster: Cluster) -> bool:
    """Check all running jobs, and return whether any had finished."""
    jobs = list(cluster.unfinished_jobs.values())
    for job in jobs:
        if (attempt := _running_attempt(job)) is not None:
            _deliver(cluster, job, attempt, _read(job, attempt))
    return any(job.state.has_ended for job in jobs)


async def recover_for_new_agent(cluster: Cluster, node: str, boot: str) -> None:
    """Check the jobs that this node ran under another agent. Call before the new agent's first report."""
    unfinished = cluster.unfinished_jobs
    jobs = [unfinished[name] for name in cluster.jobs_by_node.get(node, ()) if name in unfinished]
    for job in jobs:
        attempt = _running_attempt(job)
        if attempt is None:
            continue

        # `boot` identifies one start of an agent. Another value means that an earlier agent was given the attempt.
        assignment = attempt.assignment_of(node)
        if assignment is not None and assignment.boot != boot:
            with contextlib.suppress(TimeoutError):  # on stalled storage, the job goes on as if there were no reports
                _deliver(cluster, job, attempt, await asyncio.wait_for(asyncio.to_thread(_read, job, attempt), READ_S))


def _running_attempt(job: JobRecord) -> AttemptRecord | None:
    return job.state.latest_attempt if job.state.stage in TRAINING else None


def _read(job: JobRecord, attempt: AttemptRecord) -> list[NodeReport]:
    """Return the final reports of all nodes, or none if any is missing."""
    folder = RunFolder(Path(job.state.run_dir))
    reports = []
    for assignment in attempt.assignments:
        report = read_final_report(folder, assignment.node, assignment.boot, attempt.number)
        if report is None:
            return []

        # Only the job's part of the report was stored. The serials, the vitals and the time are placeholders.
        reports.append(
            NodeReport(
                assignment.node,
                assignment.boot,
                serial=1,
                order_serial=0,
                jobs={job.id: report},
                vitals=Vitals(),
                at=0.0,
            )
        )
    return reports


def _deliver(cluster: Cluster, job: JobRecord, attempt: AttemptRecord, reports: list[NodeReport]) -> None:
    """Emit the events that the reports would have caused had they arrived."""
    if not reports:
        return
    if _running_attempt(job) is not attempt:  # the attempt has ended while the files were being read
        return
    job.log.info("final reports recovered", attempt=attempt.number, why="all nodes finished while out of contact")

    # Events are derived from a table of nodes. A temporary one is used, because these agents may no longer exist, and
    # must not appear in the cluster as if they had just reported.
    temporary_table = NodeTable()
    now = cluster.clock.now()
    for report in reports:
        temporary_table.nodes[report.node] = NodeEntry(
            report.node, report.boot, reported_at=cluster.silence_clock.now, reported_at_machine_time=now
        )
        temporary_table.nodes[report.node].replace_report(report)
        # The cluster's own entry gets a copy only for display, so that the status shows how the ranks have ended.
        if (node_entry := cluster.node_table.nodes.get(report.node)) is not None:
            node_entry.store_report(job.id, report.jobs[job.id])

    for assignment in attempt.assignments:
        assigned = Assignment(attempt.number, attempt.nodes, assignment.devices)
        temporary_entry = temporary_table.nodes[assignment.node]
        for event in derive_events(job.id, job.event_summary, temporary_entry, temporary_table, assigned, now):
            cluster.emit(job.id, event)

    # Drop the orders for disconnected nodes, whose agents may never return to confirm them.
    for assignment in attempt.assignments:
        if job.state.has_ended and assignment.node not in cluster.agent_links:
            cluster.order_book.withdraw(assignment.node, job.id)  # a node that still has the job will report it
