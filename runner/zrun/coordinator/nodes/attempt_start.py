"""Decides from the nodes' reports when an attempt has started, and where it has resumed.

Normally an attempt has started once every rank has completed a step, which sets STEPPING in the rank's *row*, its
heartbeat in the report. The event's `first_step` is then 1, or 41 after a resume from step 40.
"""

import math
from collections.abc import Sequence
from typing import Final

from zrun.coordinator.nodes.event_summary import Assignment, EventSummary
from zrun.coordinator.nodes.table import NodeTable
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RankRow, RowFlag
from zrun.decisions.events import AttemptStarted
from zrun.wire.report import Doing, JobReport

ALIVE_S: Final = 5.0
"""A script without steps counts as started after running this long."""
_WARM_UP_STEPS: Final = 25


def derive_start(
    job: str, summary: EventSummary, rows: Sequence[RankRow], table: NodeTable, assignment: Assignment, now: float
) -> AttemptStarted | None:
    """Return the event of the attempt's start, or None if it is too early for that.

    `summary` says which events the job has had already, and `table` has the nodes' latest reports.
    """
    reports = [report for node in assignment.nodes if (report := table.nodes[node].job(job))]
    resume_report = next((report for report in reports if report.resumed_step is not None), None)
    has_steps = all(RowFlag.STEPPING in row.flags for row in rows) or _resumed_at_end(resume_report, reports)

    if has_steps and _may_warm_up(summary, reports, table.completed_step(job, assignment.attempt, assignment.nodes)):
        if summary.alive == assignment.attempt or any(RowFlag.STOPS_AT_STEP in row.flags for row in rows):
            return None
        return _build_event(assignment, reports, None, has_steps=False, restore_s=None, first_step_s=None)

    if has_steps:
        # STOPS_AT_STEP marks a training that zrun can save and stop. It always reports where it has resumed.
        if resume_report is None and any(RowFlag.STOPS_AT_STEP in row.flags for row in rows):
            return None  # the rows are newer than the rest of a report, so the next one has the resumed step
        restore_s, since_restore_s = _start_timings(job, table, assignment, now)
        return _build_event(
            assignment, reports, resume_report, has_steps=True, restore_s=restore_s, first_step_s=since_restore_s
        )

    # A script that shows no steps has started once it has run for ALIVE_S.
    if summary.alive == assignment.attempt:
        return None  # this attempt has had that event already
    if not _has_run_without_steps(summary, rows, reports, assignment.attempt, now):
        return None
    _, since_restore_s = _start_timings(job, table, assignment, now)
    if since_restore_s is not None and since_restore_s < ALIVE_S:
        return None  # it has just restored a state, so wait for the step that will bring the resume's checks
    return _build_event(assignment, reports, resume_report, has_steps=False, restore_s=None, first_step_s=None)


def _build_event(
    assignment: Assignment,
    reports: Sequence[JobReport],
    resume_report: JobReport | None,
    *,
    has_steps: bool,
    restore_s: float | None,
    first_step_s: float | None,
) -> AttemptStarted:
    if resume_report:
        first_step = (resume_report.resumed_step or 0) + 1
    elif has_steps:
        first_step = 1
    else:
        first_step = 0  # a second event follows if steps do come

    checks = [report.resume_verified for report in reports if report.resume_verified is not None]
    return AttemptStarted(
        restore_s=restore_s,
        first_step_s=first_step_s,
        attempt=assignment.attempt,
        first_step=first_step,
        resumed_step=resume_report.resumed_step if resume_report else None,
        resumed_from=resume_report.resumed_from if resume_report else None,
        resumed_tier=resume_report.resumed_tier if resume_report else "",
        skipped=resume_report.skipped if resume_report else [],
        verified=all(checks) if checks else None,
        agreed=sorted({part for report in reports for part in report.resume_agreed}),
    )


def _may_warm_up(summary: EventSummary, reports: Sequence[JobReport], completed_step: int | None) -> bool:
    """Whether the steps so far may precede zrun's restore, like those before a CUDA graph's capture."""
    is_running = all(report.doing is Doing.RUNNING for report in reports)
    if not (is_running and completed_step and completed_step <= _WARM_UP_STEPS):
        return False
    if resumed := next((report for report in reports if report.resumed_step is not None), None):
        return bool(resumed.resumed_tier) and completed_step < (resumed.resumed_step or 0)
    return bool(summary.saved)


def _resumed_at_end(resume_report: JobReport | None, reports: Sequence[JobReport]) -> bool:
    """Whether the attempt has resumed a training that was already over, and has finished without a further step."""
    if resume_report is None or not resume_report.resumed_step:
        return False
    return all(report.doing is Doing.FINISHED for report in reports)


def _has_run_without_steps(
    summary: EventSummary, rows: Sequence[RankRow], reports: Sequence[JobReport], attempt: int, now: float
) -> bool:
    """Return whether all nodes have run for ALIVE_S with no sign of steps. Starts or resets the timer for that."""
    expects_steps = any((RowFlag.STOPS_AT_STEP | RowFlag.STEPPING) & row.flags for row in rows)
    has_booted = all(row.phase is not Phase.BOOT for row in rows)
    is_alive = has_booted and all(report.doing is Doing.RUNNING for report in reports)
    if expects_steps or not is_alive:
        summary.running_since.pop(attempt, None)
        return False
    return now - summary.running_since.setdefault(attempt, now) >= ALIVE_S


def _start_timings(job: str, table: NodeTable, assignment: Assignment, now: float) -> tuple[float | None, float | None]:
    """Return the longest restore and the time since the last one ended, each only if every node has reported it."""
    restore_durations = []
    ages = []
    for node_entry in (table.nodes[node] for node in assignment.nodes):
        if node_entry.report is None or (report := node_entry.job(job)) is None or report.restored_at is None:
            return None, None
        # Add the time from the restore to the report, on the node's clock, and the report's age, on ours.
        ages.append(node_entry.report.at - report.restored_at + now - node_entry.reported_at_machine_time)
        if report.restore_s is not None:
            restore_durations.append(report.restore_s)

    # A negative or non-finite duration, as after a node's clock was set back, counts as unknown.
    since_restore_s = min(ages) if all(0 <= age < math.inf for age in ages) else None
    has_all_restores = len(restore_durations) == len(ages) and all(
        0 <= seconds < math.inf for seconds in restore_durations
    )
    return max(restore_durations) if has_all_restores else None, since_restore_s
