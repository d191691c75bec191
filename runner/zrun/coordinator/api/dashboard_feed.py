"""Builds the dashboard's data from job state and the latest node reports, without unpacking every rank's row.

A *row* is one rank's heartbeat in packed form, and `NodeRows` has all rows of one node. They come from the node's
reports, which the coordinator keeps in that node's entry of the cluster's table.
"""

import json

from zrun.coordinator.api.responses import JobNode, LiveUpdate, NodeHealth
from zrun.coordinator.cluster.state import ClusterState
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.nodes.conditions import find_condition, time_since_report_s
from zrun.decisions.views.dashboard import LiveReports, live_view, rank_rows
from zrun.decisions.views.nodes import LiveNode, gpu_statuses, node_state
from zrun.decisions.views.ranks import NodeRows, rank_ranges
from zrun.decisions.views.schema import JobHistory, PlacedRank
from zrun.wire.report import Vitals


class DashboardFeed:
    """Caches the serialized updates, so that many browsers cost no more than one.

    An update has two parts. The *live* part (`now`) changes with every report, and the *history* only with a journaled
    event. Each is cached by job, together with the version or event number for which it was built.
    """

    def __init__(self, cluster: ClusterState) -> None:
        self._cluster = cluster
        self._live_cache: dict[str, tuple[tuple[int, int], str]] = {}
        self._history_cache: dict[str, tuple[int, str]] = {}

    def forget(self, job: str) -> None:
        self._live_cache.pop(job, None)
        self._history_cache.pop(job, None)

    def live_json(self, job: JobRecord, version: int) -> str:
        """Return the live update as JSON, cached until `version` changes. It has ages, so it expires each second."""
        key = (version, int(self._cluster.clock.now()))
        cached = self._live_cache.get(job.id)
        if cached is None or cached[0] != key:
            cached = self._live_cache[job.id] = (key, _to_json(self.now(job)))
        return cached[1]

    def history_json(self, job: JobRecord) -> tuple[int, str]:
        """Return the number of the job's latest event, and its history as JSON."""
        cached = self._history_cache.get(job.id)
        if cached is None or cached[0] != job.last_event_number:
            cached = self._history_cache[job.id] = (job.last_event_number, _to_json(job.views.history()))
        return cached

    def now(self, job: JobRecord) -> LiveUpdate:
        """Build the live update: the ranks' progress, the current warnings and the charts' newest point."""
        view = live_view(job.state, self._cluster.clock.now(), self._collect_reports(job))
        stragglers = [] if job.state.has_ended else job.watchdog_state.straggler_detector.current
        # In a conflict, the script's collective timeout would expire before the watchdog acts.
        timeout_conflicts = (
            [job.watchdog_state.timeout_conflict_warning]
            if job.watchdog_state.timeout_conflict_warning and not job.state.has_ended
            else []
        )
        if job.state.has_ended:  # after the coordinator's restart, only the stored verdict has the total
            view["total_steps"] = job.views.summary()["total_steps"]
        return {
            **view,
            "stragglers": [straggler.to_dict() for straggler in stragglers],
            "warnings": view["warnings"] + timeout_conflicts,
            "point": job.chart_series.newest(),
            "every_s": job.chart_series.every_s,
            "steps_per_s": job.views.steps_per_s,
            "stall": job.views.stall(),
            "no_contact": job.views.no_contact(),
            "no_progress_s": job.views.no_progress_s(),
            "secrets_missing": job.missing_secrets,
        }

    def ranks(self, job: JobRecord, first: int, count: int) -> list[PlacedRank]:
        """Unpack the rows of `count` ranks, beginning with rank `first`."""
        return rank_rows(job.state, self._collect_reports(job), first, count)

    def nodes(self, job: JobRecord) -> list[JobNode]:
        """Return the job's nodes in rank order, followed by those without ranks."""
        assigned = job.state.latest_attempt.nodes if job.state.latest_attempt is not None else ()
        range_by_node = dict(zip(assigned, rank_ranges([self._node_rows(job, name) for name in assigned]), strict=True))
        job_nodes: list[JobNode] = []
        for name in [*assigned, *sorted(job.state.nodes.keys() - range_by_node.keys())]:
            first, count = range_by_node.get(name, (0, 0))
            job_nodes.append({**self._node_health(job, name), "first": first if count else None, "ranks": count})
        return job_nodes

    def _collect_reports(self, job: JobRecord) -> LiveReports:
        """Gather what the nodes of the latest attempt report."""
        assigned = job.state.latest_attempt.nodes if job.state.latest_attempt is not None else ()
        table = self._cluster.node_table.nodes
        node_entries = [table[name] for name in assigned if name in table]
        latest_reports = [node_entry.job(job.id) for node_entry in node_entries]
        # Once the ranks have gone, the latest report has no rows, so some figures come from an earlier one.
        reports_with_rows = [node_entry.last_report_with_rows(job.id) for node_entry in node_entries]
        snapshots = [
            (report.memory.step, report.memory.bytes) if report and report.memory else None for report in latest_reports
        ]

        return LiveReports(
            node_rows=[self._node_rows(job, name) for name in assigned],
            total_steps=max((report.total_steps for report in reports_with_rows if report), default=0),
            metrics=next(
                (report.metrics for report in [*latest_reports, *reports_with_rows] if report and report.metrics), {}
            ),
            warnings=[text for report in latest_reports if report for text in report.warnings],
            left_behind=[text for report in latest_reports if report for text in report.left_behind],
            # A snapshot needs every node's part, so show none while a node is missing from the table.
            node_snapshots=snapshots if len(snapshots) == len(assigned) else (),
            missing_mirrors=[report.missing_mirror for report in latest_reports if report],
            mirrored_step=min((report.mirrored_step if report else 0 for report in latest_reports), default=0),
            save_seconds=job.chart_series.save_time.seconds,
            # This looks up on demand where a node's stalled ranks stand.
            collective_positions_of=lambda name: self._cluster.node_table.nodes[name].collective_positions(job.id),
            standstill=job.views.standstill_watch.latest,
        )

    def _node_rows(self, job: JobRecord, name: str) -> NodeRows:
        """Return a node's rows for the latest attempt, or its last known rows if no new ones can be expected."""
        node_entry = self._cluster.node_table.nodes.get(name)
        attempt = job.state.attempt
        planned = _planned_ranks(job, name)
        if node_entry is None:
            return NodeRows(name, b"", is_unreachable=True, expected_rank_count=planned)

        latest = node_entry.job(job.id)
        report_with_rows = node_entry.last_report_with_rows(job.id)
        rows = latest.rows if latest is not None and latest.attempt == attempt else b""
        expects_no_new_rows = job.state.has_ended or not node_entry.connected
        if not rows and expects_no_new_rows and report_with_rows is not None and report_with_rows.attempt == attempt:
            rows = report_with_rows.rows

        member = job.state.nodes.get(name)
        is_unreachable = not job.state.has_ended and (
            not node_entry.connected or (member is not None and member.silent)
        )
        since_last_report_s = max(0.0, self._cluster.clock.now() - node_entry.reported_at_machine_time)
        return NodeRows(name, rows, since_last_report_s, is_unreachable, planned)

    def _node_health(self, job: JobRecord, name: str) -> NodeHealth:
        """Return a node's state and resources.

        `faults` counts the recent faults attributed to it, and `closed` says why no attempt may start there.
        """
        cluster = self._cluster
        node_entry = cluster.node_table.nodes.get(name)
        # The node's history across all jobs, with a strike for each fault.
        conduct = cluster.node_registry.conduct.get(name)
        latest = node_entry.job(job.id) if node_entry is not None else None
        vitals = node_entry.vitals if node_entry is not None else Vitals()
        live_node = LiveNode(connected=node_entry.connected) if node_entry is not None else None
        member = job.state.nodes.get(name)
        # An agent may exit with its job. That says nothing about its node, unless the job had lost that before.
        was_lost = member is not None and (member.silent or bool(member.gone))
        has_left = job.state.has_ended and (node_entry is None or not (node_entry.connected or was_lost))

        return {
            "node": name,
            "state": node_state(member, live_node),
            "condition": "" if has_left else find_condition(cluster, name)[0],
            "closed": cluster.why_node_unavailable(node_entry) if node_entry is not None and not has_left else "",
            "faults": len(conduct.strikes) if conduct is not None else 0,
            "heard_s": time_since_report_s(cluster, name),
            "host": vitals.host,
            "cores": vitals.cores,
            "load1": round(vitals.load1, 2),
            "memory_bytes": vitals.memory_bytes,
            "memory_free_bytes": vitals.memory_free_bytes,
            "gpus": vitals.gpus,
            "gpu_status": gpu_statuses(vitals),
            "standbys": list(latest.standbys) if latest is not None else [],
        }


def _planned_ranks(job: JobRecord, node: str) -> int:
    """Return the node's rank count as reported, else from the job file, else 0."""
    reported_ranks = job.state.latest_attempt.ranks.get(node, 0) if job.state.latest_attempt is not None else 0
    return reported_ranks or (job.spec.nproc_per_node if isinstance(job.spec.nproc_per_node, int) else 0)


def _to_json(value: LiveUpdate | JobHistory) -> str:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))
