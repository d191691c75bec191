"""Feeds a job's time accounts to the detectors of slowness and to the chart, and journals the findings.

A rank's *time account* says where its time has gone, such as into waits for data or for other ranks. `check_slowness`
looks for a job that is slow as a whole, and `check_stragglers` for ranks that hold up the others.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.nodes.table import NodeEntry
from zrun.core.ipc.rows import RankRow
from zrun.core.ipc.time_account import Account, unpack_accounts
from zrun.decisions.events import StragglersChanged
from zrun.decisions.transitions import LEAVING, TRAINING
from zrun.wire.findings import Finding
from zrun.wire.report import JobReport

SAMPLED_NODES: Final = 8
EVERY_S: Final = 1.0


def check_slowness(cluster: Cluster, job: JobRecord) -> None:
    """Check the job as a whole. Its ranks move together, so a few nodes stand for all, whatever its size."""
    current = job.state.latest_attempt
    now = cluster.clock.now()
    if current is None or job.state.stage not in TRAINING | LEAVING:
        return  # no ranks are training, or they have had a fault
    if now - job.watchdog_state.accounts_read_at < EVERY_S:
        return
    job.watchdog_state.accounts_read_at = now

    stride = -(-len(current.nodes) // SAMPLED_NODES)  # rounded up: of 20 nodes, every third is sampled
    sampled = current.nodes[::stride]
    accounts: dict[int, Account] = {}
    loader = None
    for name in sampled:
        node_entry = cluster.node_table.nodes.get(name)
        report = node_entry.job(job.id) if node_entry is not None else None
        if report is None or report.attempt != current.number:
            return  # wait for this node's report, so that each check covers the same ranks
        accounts |= unpack_accounts(report.accounts)
        loader = loader or report.loader
    if not accounts:
        return

    watch = job.watchdog_state.slowness_of(current.number)
    # A step that ends during a stop would bring a hang into the accounts as computing. The views add it by itself.
    if current.number in job.views.standstill_watch.latest.stalled and watch.mean_time_account is not None:
        return
    report_findings(cluster, job, current.number, watch.look(accounts, loader, current.protection))
    if watch.last_interval_account is not None and watch.last_interval_account.total_s > 0:
        job.chart_series.add_time(now, current.number, watch.last_interval_account)
    # After a lasting change of speed, the earlier steps say nothing about those to come.
    job.chart_series.speed_meter.measure_from(watch.steady_since)


def check_stragglers(
    cluster: Cluster,
    job: JobRecord,
    rows: Mapping[int, RankRow],
    nodes: Mapping[int, str],
    reports: Sequence[JobReport],
) -> None:
    """Compare all ranks. `rows` and `nodes` are by rank, and `reports` are those of the attempt's nodes."""
    current = job.state.latest_attempt
    assert current is not None
    straggler_detector = job.watchdog_state.straggler_detector
    hang_detector = job.watchdog_state.hang_detector
    straggler_detector.pipeline_stages = hang_detector.pipeline_stages if hang_detector else {}
    now = cluster.clock.now()
    new_stragglers = straggler_detector.update_stragglers(
        rows,
        nodes,
        lambda node: _throttled_gpus(cluster.node_table.nodes[node], job.id),
        lambda: unpack_accounts(b"".join(report.accounts for report in reports)),
    )

    for straggler in new_stragglers:
        job.log.warning("straggler", attempt=current.number, why=straggler.text)
        job.run_files.append_remark(cluster.pipeline.committed_n, "straggler", **straggler.to_dict())
    report_findings(cluster, job, current.number, straggler_detector.findings(now))

    # The job may ask to replace a node that stays slow. Tell its state machine when the set of such nodes changes.
    if (replace_after_s := job.spec.watchdog.replace_straggler_s) is not None:
        persistent = straggler_detector.track_persistently_slow_nodes(now, replace_after_s)
        if persistent.keys() != current.slow.keys():
            cluster.emit(job.id, StragglersChanged(current.number, persistent))


def report_findings(cluster: Cluster, job: JobRecord, attempt: int, findings: Iterable[Finding]) -> None:
    """Journal the findings that the journal does not have yet, without the job's secrets."""
    redact = job.redactor.value
    for event in job.event_summary.new_findings(attempt, findings):
        redacted = replace(event.finding, text=redact(event.finding.text), evidence=redact(event.finding.evidence))
        cluster.emit(job.id, replace(event, finding=redacted))


def _throttled_gpus(node_entry: NodeEntry, job: str) -> dict[str, str]:
    """Return why the driver slows down each GPU that the job's ranks can see, by its index."""
    report = node_entry.job(job)
    hidden = {str(index) for index in report.hidden_gpus} if report is not None else set()
    return {index: why for index, why in node_entry.vitals.throttled_gpus.items() if index not in hidden}
