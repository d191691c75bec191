"""Prometheus metrics, computed on each scrape: a few series per job and node, none per rank.

Collection runs in a separate thread, so that scraping 10,000 nodes delays no order; a value may be one report old.
Labels avoid the names `job` and `instance`, which Prometheus assigns. See deploy/monitoring for a Grafana dashboard and
alerts.

Each function below `Metrics` declares a group of metrics, fills them, and yields them. Collections are copied with
`list` because the main thread goes on changing them. A `NodeEntry` holds a node's latest report.
"""

import contextlib
from collections import Counter
from collections.abc import Iterator
from typing import Final

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, SummaryMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.nodes.table import NodeEntry
from zrun.core.ipc.rows import RowSummary, summarize_worst_values
from zrun.core.states import FaultClass, JobState
from zrun.decisions.job.membership.placement import WORKLOAD
from zrun.decisions.views.goodput import goodput
from zrun.decisions.views.status import overdue_view

FORGET_AFTER_S: Final = 3600.0
"""Series of finished jobs and disconnected nodes are dropped after this time."""


class Metrics(Collector):
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def text(self) -> bytes:
        """Return the metrics in text format. Safe to call from any thread."""
        return generate_latest(self)

    def collect(self) -> Iterator[Metric]:
        now = self._cluster.clock.now()
        all_jobs = list(self._cluster.jobs.values())
        end_times = [job.state.ended_at for job in all_jobs]
        jobs = [job for job, end in zip(all_jobs, end_times, strict=True) if end is None or now - end < FORGET_AFTER_S]
        yield from self._of_cluster(all_jobs)
        yield from _states(jobs)
        yield from _progress(jobs, now)
        yield from _faults(jobs)
        yield from _stragglers(jobs)
        yield from _time(jobs)
        yield from _nodes(list(self._cluster.node_table.nodes.values()), jobs, now)
        yield from _usage(list(self._cluster.node_table.nodes.values()), jobs)
        yield from _hardware(self._cluster, now)

    def _of_cluster(self, all_jobs: list[JobRecord]) -> Iterator[Metric]:
        cluster = self._cluster
        states = Counter(job.state.state for job in all_jobs)
        jobs = GaugeMetricFamily("zrun_jobs", "Jobs by state.", labels=["state"])
        for state in JobState:
            jobs.add_metric([state.value], states[state])
        yield jobs
        yield GaugeMetricFamily("zrun_agents_connected", "Agents with a connection.", value=len(cluster.agent_links))
        yield CounterMetricFamily(
            "zrun_events", "Events journaled, across coordinator restarts.", value=cluster.pipeline.event_count
        )
        yield GaugeMetricFamily(
            "zrun_journal_failing",
            "1 while the journal cannot be written.",
            value=1 if cluster.pipeline.journal_error else 0,
        )


def _gauge(name: str, text: str, *labels: str) -> GaugeMetricFamily:
    return GaugeMetricFamily(name, text, labels=["job_id", *labels])


def _states(jobs: list[JobRecord]) -> Iterator[Metric]:
    """Export only the current state, so that an alert needs no list of states."""
    info = _gauge("zrun_job_state", "1 for the state the job is in.", "job_name", "state")
    for job in jobs:
        info.add_metric([job.id, job.spec.name, job.state.state.value], 1)
    yield info


def _progress(jobs: list[JobRecord], now: float) -> Iterator[Metric]:
    step = _gauge("zrun_job_step", "Newest step that all ranks have completed.")
    attempt = _gauge("zrun_job_attempt", "Newest attempt.")
    goodput_ratio = _gauge(
        "zrun_job_goodput_ratio", "Fraction of time since submission spent on steps that were not lost."
    )
    checkpoint_step = _gauge("zrun_job_checkpoint_step", "Newest step with a checkpoint on disk.")
    save_failures = CounterMetricFamily(
        "zrun_job_save_failures", "Checkpoints that could not be saved.", labels=["job_id"]
    )
    no_progress = _gauge(
        "zrun_job_no_progress_seconds", "Time for which all ranks have been stalled; 0 if one advances."
    )

    for job in jobs:
        standstill = job.views.standstill_watch.latest
        no_progress.add_metric([job.id], overdue_view(job.state, now, standstill)["no_progress_s"] or 0.0)
        step.add_metric([job.id], job.state.best_step)
        attempt.add_metric([job.id], job.state.attempt)
        share = goodput(job.state, now, job.views.pauses)
        if share is not None:
            goodput_ratio.add_metric([job.id], share)
        if steps := [checkpoint.step for checkpoint in list(job.state.checkpoints) if checkpoint.tier == "disk"]:
            checkpoint_step.add_metric([job.id], max(steps))
        save_failures.add_metric([job.id], len(job.state.save_failures))
    yield from (step, attempt, goodput_ratio, checkpoint_step, save_failures, no_progress)


def _faults(jobs: list[JobRecord]) -> Iterator[Metric]:
    """Export incident counts and costs. False alarms count only as suspicions."""
    restarts = CounterMetricFamily("zrun_job_restarts", "Attempts after the first.", labels=["job_id"])
    incidents = CounterMetricFamily("zrun_job_incidents", "Incidents by class.", labels=["job_id", "class"])
    suspected = _gauge("zrun_job_suspected", "1 while a hang is suspected and no action has been taken.")
    detected = SummaryMetricFamily("zrun_job_detection_seconds", "Time to detect a fault.", labels=["job_id"])
    recovered = SummaryMetricFamily(
        "zrun_job_recovery_seconds", "Time from an incident to the next step.", labels=["job_id"]
    )
    lost = CounterMetricFamily("zrun_job_steps_lost", "Completed steps that had to be repeated.", labels=["job_id"])

    for job in jobs:
        all_incidents = list(job.state.incidents)
        confirmed_incidents = [incident for incident in all_incidents if not incident.suspicion]
        restarts.add_metric([job.id], job.state.restarts)
        counts = Counter(incident.fault for incident in confirmed_incidents)
        for fault in FaultClass:  # export zeros: increase() misses a counter that first appears as 1
            incidents.add_metric([job.id, fault.value], counts[fault])
        suspected.add_metric([job.id], any(incident.suspicion and incident.open for incident in all_incidents))

        for family, values in (
            (detected, [incident.detected_s for incident in confirmed_incidents]),
            (recovered, [incident.recovered_s for incident in confirmed_incidents]),
        ):
            seconds = [duration_s for duration_s in values if duration_s is not None]
            family.add_metric([job.id], len(seconds), sum(seconds))
        lost.add_metric([job.id], sum(incident.steps_lost or 0 for incident in confirmed_incidents))
    yield from (restarts, incidents, suspected, detected, recovered, lost)


def _stragglers(jobs: list[JobRecord]) -> Iterator[Metric]:
    waiting_share = _gauge("zrun_job_straggling", "Fraction of time that ranks wait for a straggler.")
    slowdown = _gauge("zrun_straggler_slowdown", "How many times as slow as its peers a straggler is.", "node", "who")
    for job in jobs:
        stragglers = list(job.watchdog_state.straggler_detector.current) if not job.state.has_ended else []
        waiting_share.add_metric([job.id], max((straggler.lost_time_share for straggler in stragglers), default=0.0))
        for straggler in stragglers:
            slowdown.add_metric([job.id, straggler.node, straggler.who], straggler.factor)
    yield from (waiting_share, slowdown)


def _time(jobs: list[JobRecord]) -> Iterator[Metric]:
    spent = CounterMetricFamily(
        "zrun_job_time_seconds",
        "An average rank's time since the attempt's first step, by part. A wait that cannot be seen has no series.",
        labels=["job_id", "part"],
    )
    findings = _gauge("zrun_job_findings", "Current findings, such as a wait for data or a slowdown.", "code")

    for job in jobs:
        if (account := job.watchdog_state.mean_account(job.state.attempt)) is not None:
            for part, seconds in account.seconds().items():
                if part not in account.unmeasured_waits():
                    spent.add_metric([job.id, part], seconds)

        records = [] if job.state.has_ended else list(job.state.findings.values())
        current = Counter(
            record.finding.code for record in records if not record.over and record.attempt == job.state.attempt
        )
        for code, count in current.items():
            findings.add_metric([job.id, code], count)
    yield from (spent, findings)


def _nodes(nodes: list[NodeEntry], jobs: list[JobRecord], now: float) -> Iterator[Metric]:
    up = GaugeMetricFamily("zrun_node_connected", "1 while the node's agent is connected.", labels=["node"])
    report_age = GaugeMetricFamily("zrun_node_heard_seconds", "Age of the node's latest report.", labels=["node"])
    free = GaugeMetricFamily("zrun_node_memory_free_bytes", "Memory the node has left.", labels=["node"])
    ranks = _gauge("zrun_node_ranks", "Ranks of the job on the node.", "node")
    rank_age = _gauge("zrun_node_worst_rank_age_seconds", "Time since the most stalled rank made progress.", "node")
    step = _gauge("zrun_node_worst_rank_step_seconds", "Latest step time of the node's slowest rank.", "node")

    attempt_by_live_job = {job.id: job.state.attempt for job in jobs if not job.state.has_ended}
    for node_entry in nodes:
        if not node_entry.connected and now - node_entry.reported_at_machine_time > FORGET_AFTER_S:
            continue
        # A Kubernetes pod has the label WORKLOAD. It ends with its job, which is no reason for an alert.
        if not node_entry.connected and node_entry.report is not None and WORKLOAD in node_entry.report.labels:
            continue

        up.add_metric([node_entry.node], node_entry.connected)
        report_age.add_metric([node_entry.node], max(0.0, now - node_entry.reported_at_machine_time))
        if node_entry.vitals.memory_bytes:
            free.add_metric([node_entry.node], node_entry.vitals.memory_free_bytes)
        for job, worst_rank in _worst_values_by_job(node_entry, attempt_by_live_job).items():
            ranks.add_metric([job, node_entry.node], worst_rank.ranks)
            # The rank's age is as of the report, so the report's own age is added.
            rank_age.add_metric(
                [job, node_entry.node],
                worst_rank.max_progress_age_s + max(0.0, now - node_entry.reported_at_machine_time),
            )
            step.add_metric([job, node_entry.node], worst_rank.step_s)
    yield from (up, report_age, free, ranks, rank_age, step)


def _usage(nodes: list[NodeEntry], jobs: list[JobRecord]) -> Iterator[Metric]:
    host = _gauge("zrun_node_worst_rank_memory_bytes", "Host memory of the largest rank with its workers.", "node")
    gpu = _gauge("zrun_node_worst_rank_gpu_bytes", "Most GPU memory that a rank holds between steps.", "node")
    files = _gauge("zrun_node_worst_rank_open_files", "Open files of the process nearest to its limit.", "node")
    limit = _gauge("zrun_node_worst_rank_open_files_limit", "That process's limit.", "node")
    shm_used = _gauge("zrun_node_shm_used_bytes", "Use of the node's /dev/shm, without zrun's snapshots.", "node")
    shm_size = _gauge("zrun_node_shm_bytes", "Size of the node's /dev/shm.", "node")

    attempt_by_live_job = {job.id: job.state.attempt for job in jobs if not job.state.has_ended}
    for node_entry in nodes:
        report = node_entry.report if node_entry.connected else None
        if report is None:
            continue
        for job in report.jobs:
            usage = node_entry.usage(job, attempt_by_live_job[job]) if job in attempt_by_live_job else None
            if usage is None or not usage.ranks:
                continue

            labels = [job, node_entry.node]
            host.add_metric(labels, max(rank.host_bytes for rank in usage.ranks))
            if on_gpus := [rank.gpu_bytes for rank in usage.ranks if rank.gpu_bytes is not None]:
                gpu.add_metric(labels, max(on_gpus))
            nearest_to_limit = min(usage.ranks, key=lambda rank: rank.open_files_limit - rank.open_files)
            files.add_metric(labels, nearest_to_limit.open_files)
            limit.add_metric(labels, nearest_to_limit.open_files_limit)
            shm_used.add_metric(labels, usage.shm_bytes)
            shm_size.add_metric(labels, usage.shm_limit_bytes)
    yield from (host, gpu, files, limit, shm_used, shm_size)


def _hardware(cluster: Cluster, now: float) -> Iterator[Metric]:
    def gauge(name: str, text: str) -> GaugeMetricFamily:
        return GaugeMetricFamily(name, text, labels=["node"])

    problem = gauge("zrun_node_hardware_problem", "1 while a GPU or the health command reports a problem.")
    quarantined = gauge("zrun_node_quarantined", "1 while the node is quarantined.")
    utilization = gauge("zrun_node_gpu_utilization_ratio", "Mean utilization of the node's GPUs.")
    used = gauge("zrun_node_gpu_memory_used_bytes", "Memory in use on all of the node's GPUs.")
    total = gauge("zrun_node_gpu_memory_bytes", "Memory of all of the node's GPUs.")

    for node_entry in list(cluster.node_table.nodes.values()):
        if not node_entry.connected and now - node_entry.reported_at_machine_time > FORGET_AFTER_S:
            continue
        quarantined.add_metric([node_entry.node], bool(cluster.node_registry.quarantine_reason(node_entry.node, now)))
        problem.add_metric([node_entry.node], bool(node_entry.vitals.hardware_problem))
        gpus = node_entry.vitals.gpu_readings if node_entry.connected else ()
        if gpus:
            used.add_metric([node_entry.node], sum(gpu.memory_used_bytes for gpu in gpus))
            total.add_metric([node_entry.node], sum(gpu.memory_bytes for gpu in gpus))
        if rates := [gpu.utilization for gpu in gpus if gpu.utilization is not None]:
            utilization.add_metric([node_entry.node], sum(rates) / len(rates))
    yield from (problem, quarantined, utilization, used, total)


def _worst_values_by_job(node_entry: NodeEntry, live: dict[str, int]) -> dict[str, RowSummary]:
    """Return, by job, the worst values among the node's ranks. `live` maps each live job to its attempt."""
    report = node_entry.report
    if report is None:
        return {}

    summaries: dict[str, RowSummary] = {}
    for job, job_report in report.jobs.items():
        if live.get(job) == job_report.attempt:
            with contextlib.suppress(ValueError):  # malformed rows get no series
                if (summary := summarize_worst_values(job_report.rows)) is not None:
                    summaries[job] = summary
    return summaries
