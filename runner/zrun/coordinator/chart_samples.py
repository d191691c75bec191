"""Samples the nodes' latest reports into a job's `chart_series`, from which its charts are drawn."""

from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.jobs.record import JobRecord
from zrun.core.ipc.time_account import unpack_accounts
from zrun.decisions.transitions import Stage
from zrun.wire.metrics import ALL_CHARTED_NODES


def sample_charts(cluster: Cluster, job: JobRecord) -> None:
    """Add a sample to the job's charts. The step time and the saves come from its first node."""
    current = job.state.latest_attempt
    node_entry = cluster.node_table.nodes.get(current.nodes[0]) if current else None
    report = node_entry.job(job.id) if node_entry else None
    now = cluster.clock.now()

    if node_entry is None or report is None or current is None or report.attempt != current.number:
        job.chart_series.sample(now, job.state.attempt, b"")  # this attempt has no heartbeats yet
    else:
        seen_at = node_entry.news_at(cluster.silence_clock.now, now)
        job.chart_series.sample(seen_at, job.state.attempt, report.rows, report.accounts)
        if job.state.stage is Stage.RUNNING:
            has_stood_still = job.state.attempt in job.views.standstill_watch.latest.stalled
            is_stalled = has_stood_still or job.event_summary.suspected is not None
            time_accounts = unpack_accounts(report.accounts).values()
            job.chart_series.sample_saves(now, job.state.attempt, time_accounts, is_stalled=is_stalled)
    _sample_usage(cluster, job, now)


def _sample_usage(cluster: Cluster, job: JobRecord, now: float) -> None:
    """Sample the memory and the GPUs of at most ALL_CHARTED_NODES nodes, spread evenly over the attempt."""
    current = job.state.latest_attempt
    # An attempt is `down` once its processes are gone from all nodes.
    if current is None or current.down or not job.chart_series.is_usage_due(now):
        return

    stride = -(-len(current.assignments) // ALL_CHARTED_NODES)  # rounded up
    usage = []
    for assignment in current.assignments[::stride]:
        node = cluster.node_table.nodes.get(assignment.node)
        if node is not None and node.connected:
            usage.append((node.vitals, assignment.devices, node.usage(job.id, current.number)))
    job.chart_series.sample_usage(now, current.number, usage)
