"""Gathers what a job's views show of one node, from that node's reports."""

from zrun.coordinator.nodes.table import NodeEntry
from zrun.core.ipc.time_account import unpack_accounts
from zrun.decisions.views.nodes import LiveNode, gpu_statuses


def live_node(node_entry: NodeEntry, job: str, attempt: int, now: float, *, over: bool) -> LiveNode:
    """Return the node's current state, or its ranks' last one if the job is `over`.

    A report has one *row* of progress for each rank. The latest report on a finished job may have no rows, or be
    gone. Some fields therefore fall back on the latest report that had rows.
    """
    report = node_entry.job(job)
    report_with_rows = node_entry.last_report_with_rows(job)
    # The metrics and warnings stay current for as long as the node reports on the job.
    report_for_metrics = report_with_rows if over and report is None else report

    total_steps = report.total_steps if report else 0
    if not total_steps and report_with_rows:
        total_steps = report_with_rows.total_steps

    # A rank's account says on what it has spent its time.
    report_for_accounts = report_with_rows if over else report
    accounts = (
        unpack_accounts(report_for_accounts.accounts)
        if report_for_accounts and report_for_accounts.attempt == attempt
        else {}
    )

    return LiveNode(
        time_accounts=accounts,
        report_age_s=report_age_s(node_entry, now),
        connected=node_entry.connected,
        rows=node_entry.last_rows(job, attempt) if over else node_entry.rows_of(job, attempt),
        total_steps=total_steps,
        metrics=report_for_metrics.metrics if report_for_metrics else {},
        phase_names=node_entry.phase_names(job),
        warnings=report_for_metrics.warnings if report_for_metrics else (),
        collective_positions=node_entry.collective_positions(job),
        left_behind=report.left_behind if report else (),
        host=node_entry.vitals.host,
        gpus=gpu_statuses(node_entry.vitals),
        standby_bytes=report.standbys if report else (),
        usage=node_entry.usage(job, attempt),
        held_memory=report.held if report else None,
        missing_mirror=report.missing_mirror if report else "",
        mirrored_step=report.mirrored_step if report else 0,
        mirrored_bytes=report.mirrored if report else 0,
        newest_snapshot=(report.memory.step, report.memory.bytes) if report and report.memory else None,
    )


def report_age_s(node_entry: NodeEntry, now: float) -> float:
    """Return how long ago the node's latest report came."""
    return max(0.0, now - node_entry.reported_at_machine_time)
