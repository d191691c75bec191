"""Samples the nodes' latest reports into a job's `series`, from which its charts are drawn."""

from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.jobs.record import JobRecord
from zrun.core.ipc.time_account import unpack_accounts
from zrun.decisions.transitions import Stage
from zrun.wire.metrics import ALL_CHARTED_NODES


def sample_charts(cluster: Cluster, job: JobRecord) -> None:
    """Add a sample to the job's charts. The step time, the metrics and the saves come from its first node."""
    current = job.state.current
    node_entry = cluster.table.nodes.get(current.nodes[0]) if current else None
    report = node_entry.job(job.id) if node_entry else None
    now = cluster.clock.now()

    if report is None or current is None or report.attempt != current.number:
        job.series.sample(now, job.state.attempt, b"", {})  # this attempt has no heartbeats and no metrics yet
    else:
        job.series.sample(now, job.state.attempt, report.rows, report.metrics)
        if job.state.stage is Stage.RUNNING:
            has_stood_still = job.state.attempt in job.views.standstill.latest.spans
            is_stalled = has_stood_still or job.journaled.suspected is not None
            time_accounts = unpack_accounts(report.accounts).values()
            job.series.sample_saves(now, job.state.attempt, time_accounts, is_stalled=is_stalled)
    _sample_usage(cluster, job, now)


def _sample_usage(cluster: Cluster, job: JobRecord, now: float) -> None:
    """Sample the memory and the GPUs of at most ALL_CHARTED_NODES nodes, spread evenly over the attempt."""
    current = job.state.current
    # An attempt is `down` once its processes are gone from all nodes.
    if current is None or current.down or not job.series.is_usage_due(now):
        return

    stride = -(-len(current.assignments) // ALL_CHARTED_NODES)  # rounded up
    usage = []
    for assignment in current.assignments[::stride]:
        node = cluster.table.nodes.get(assignment.node)
        if node is not None and node.connected:
            usage.append((node.vitals, assignment.devices, node.usage(job.id, current.number)))
    job.series.sample_usage(now, current.number, usage)
