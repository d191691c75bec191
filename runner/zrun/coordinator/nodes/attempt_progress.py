"""Derives the events that say how far an attempt has come: its start, and the last step that all ranks have completed.

Finding that step takes a *scan* of the heartbeats, or *rows*, of all ranks on all nodes. That is too slow to do for
every report of a large job. The `summary` knows what is journaled already, and when the last scan was.
"""

from typing import Final

from zrun.coordinator.nodes.attempt_start import derive_start
from zrun.coordinator.nodes.event_summary import Assignment, EventSummary
from zrun.coordinator.nodes.table import NodeEntry, NodeTable
from zrun.decisions.events import (
    Event,
    ProgressVerified,
)
from zrun.wire.report import Doing, JobReport

VERIFY_EVERY_S: Final = 10.0
"""Progress is journaled at most this often while an attempt runs."""
_OVER: Final = frozenset({Doing.FAILED, Doing.FINISHED, Doing.IDLE})


def derive_progress(
    job: str,
    summary: EventSummary,
    node_entry: NodeEntry,
    *,
    report: JobReport,
    table: NodeTable,
    assignment: Assignment,
    now: float,
) -> list[Event]:
    """Return the new events after a node's `report` on the newest attempt."""
    # The first and the last node to end always get a scan, so that the attempt's final step is journaled.
    is_urgent = report.doing in _OVER and summary.is_first_or_last_end(node_entry.node, assignment)
    if not (is_urgent or summary.may_scan_rows(len(assignment.nodes), now)):
        return []

    summary.looked_at = now
    completed_step = _step_completed_by_all(job, summary, node_entry, table, assignment)
    if completed_step is None:
        return []
    return _start_and_progress_events(
        job, summary, report, completed_step=completed_step, table=table, assignment=assignment, now=now
    )


def _step_completed_by_all(
    job: str, summary: EventSummary, node_entry: NodeEntry, table: NodeTable, assignment: Assignment
) -> int | None:
    """Return the newest step completed by all ranks, or None if this node's report cannot have advanced it."""
    node_step = node_entry.completed_step_of(job, assignment.attempt)
    if node_step is None:
        return None
    # The job is no further than this node, so if the node's step is journaled already, no scan can find news.
    # `started` is the last attempt to have made a step, and `verified` the last journaled (attempt, step).
    if summary.started == assignment.attempt and (assignment.attempt, node_step) <= summary.verified:
        return None
    return table.completed_step(job, assignment.attempt, assignment.nodes)


def _start_and_progress_events(
    job: str,
    summary: EventSummary,
    report: JobReport,
    completed_step: int,
    table: NodeTable,
    assignment: Assignment,
    now: float,
) -> list[Event]:
    """Return the attempt's start and the step that all ranks have completed, as far as they are to be journaled now."""
    events: list[Event] = []
    # Each attempt's start is journaled once, and again if it lacked the resumed step and the script has loaded since.
    if summary.started != assignment.attempt or (summary.origin_unknown and _resumed_late(report, completed_step)):
        rows = table.rows(job, assignment.attempt, assignment.nodes) or {}
        ranks = [row for node_rows in rows.values() for row in node_rows]
        started = derive_start(job, summary, ranks, table, assignment, now)
        if started:
            events.append(started)

    if completed_step and summary.verified < (assignment.attempt, completed_step):
        # To keep the journal small, only the first step, the last, and one every few seconds are written.
        is_first_of_attempt = summary.verified[0] != assignment.attempt
        if is_first_of_attempt or report.doing in _OVER or now - summary.verified_at >= VERIFY_EVERY_S:
            events.append(ProgressVerified(assignment.attempt, completed_step))
    return events


def _resumed_late(report: JobReport, completed_step: int) -> bool:
    """Whether a plain loop has loaded its checkpoint after some steps, and has completed the next step since."""
    # A resumed step without a tier, such as memory or disk, means that the script has loaded its state itself.
    return bool(report.resumed_step) and not report.resumed_tier and completed_step > (report.resumed_step or 0)
