"""Builds a job's views from its state, the latest node reports and the journal's timestamps.

A *view* is a dictionary that the API serves or a run file stores. The pure functions of zrun.decisions.views build it.
This module gathers their inputs, and adds what the job's state lacks, such as the speed and the loss.

A node's report has one *row* for each rank, which is its heartbeat packed into bytes.
"""

import math
import time
from typing import Any, TypeVar, cast

from zrun.coordinator.jobs.clock import MachineClock
from zrun.coordinator.jobs.contact import find_no_contact
from zrun.coordinator.jobs.live_node import live_node, report_age_s
from zrun.coordinator.jobs.series import Series
from zrun.coordinator.jobs.timing import WatchdogState
from zrun.coordinator.nodes.table import NodeTable
from zrun.core.ipc.first_steps import merge_measurements
from zrun.decisions.hang.timeouts import Limit
from zrun.decisions.job.state import Job
from zrun.decisions.views.attempt_time import Pauses, hung_by_attempt
from zrun.decisions.views.cache import ViewCache
from zrun.decisions.views.nodes import LiveNode
from zrun.decisions.views.ranks import NodeRows, motion
from zrun.decisions.views.schema import (
    EffectiveLimit,
    IncidentDetail,
    JobDescription,
    JobHistory,
    JobStatus,
    JobSummary,
    JobVerdict,
    NoContact,
    StallStatus,
)
from zrun.decisions.views.stall import stall_view
from zrun.decisions.views.standstill import StandstillWatch
from zrun.decisions.views.status import current_speed, incident_view, job_summary, job_view, overdue_view, verdict_view
from zrun.decisions.views.time import time_view
from zrun.spec.job import JobSpec, Watchdog, spec_to_dict

_Verdict = TypeVar("_Verdict", bound=JobVerdict)
_Dated = TypeVar("_Dated", bound=JobVerdict | JobHistory)


class JobViews:
    """Read-only views of one job.

    `job` is its state, `table` has what each node has reported, and `series` has the job's speed, loss and save times.
    """

    def __init__(
        self, job: Job, submitted: float, table: NodeTable, clock: MachineClock, watch: WatchdogState, series: Series
    ) -> None:
        self.chart_series = series
        self.wall_timestamps: dict[float, str] = {}
        """The wall-clock date (RFC 3339) at which each attempt and incident began, by its time on the `clock`.

        That clock pauses while no coordinator runs, so it gives no dates. JobRecord fills these in from the journal.
        """
        self.time_limit_unix = math.inf
        """When `max_duration` will stop the job. The coordinator's timers fill it in."""
        self.standstill_watch = StandstillWatch()
        """Notices that the job has stopped advancing, so that the views show no outdated speed."""
        self._job = job
        self._past = ViewCache()
        """The views of past attempts and incidents, which no longer change."""
        self._stored_verdict: dict[str, Any] = {}
        """The fields of a finished job's verdict.json that the journal cannot supply after a restart."""
        self._measured: dict[str, Any] | None = None
        """What the ranks have measured in their first steps, with the number of that attempt."""
        self._submitted_unix = submitted
        self._table = table
        self._clock = clock
        self._watch = watch

    @property
    def steps_per_s(self) -> float | None:
        """The job's speed; None while it does not advance."""
        return current_speed(self._job, self.standstill_watch.latest, self.chart_series.speed_meter.steps_per_s)

    @property
    def pauses(self) -> Pauses:
        return Pauses(self.standstill_watch.latest, self.chart_series.save_time.seconds)

    def look_for_standstill(self) -> None:
        """Pass the ranks' latest rows to `standstill_watch`, if a check is due. No row is unpacked."""
        job = self._job
        now = self._clock.now()
        if job.latest_attempt is None or not self.standstill_watch.is_due(now, len(job.latest_attempt.nodes)):
            return
        nodes = filter(None, map(self._table.nodes.get, job.latest_attempt.nodes))
        blocks = [
            NodeRows(
                node_entry.node,
                rows=node_entry.packed_rows(job.job, job.attempt),
                report_age_s=report_age_s(node_entry, now),
            )
            for node_entry in nodes
        ]
        watch = self.standstill_watch
        has_rows = any(block.rows for block in blocks)
        is_saving = self.chart_series.save_time.is_under_way(job.attempt)
        watch.look(job, now, motion(blocks, is_saving=is_saving), self.chart_series.speed_meter.steps_per_s, has_rows)
        self.chart_series.keep_progress(watch.latest, watch.running)

    def follow_stage(self) -> None:
        """Call after each new event."""
        watch = self.standstill_watch
        before = watch.latest
        watch.follow_stage(self._job)
        if watch.latest is not before:
            self.chart_series.keep_progress(watch.latest, watch.running)

    def restore_standstills(self) -> None:
        """Continue from what an earlier coordinator has stored, so that its restart does not change the goodput."""
        series = self.chart_series
        self.standstill_watch.restore(self._job, self._clock.now(), series.standstill, series.running)

    def status(self) -> JobStatus:
        now = self._clock.now()
        view = job_view(
            self._job,
            now,
            self._nodes(now),
            limits=self._limits(),
            submitted_unix=self._submitted_unix,
            past=self._past,
            standstill=self.standstill_watch.latest,
            saves=self.chart_series.save_time.seconds,
        )
        view["stall"] = self.stall()
        view["no_contact"] = self.no_contact()
        view["no_progress_s"] = self.no_progress_s()
        if not self._job.has_ended:
            view["steps_per_s"] = self.steps_per_s
            view["stragglers"] = [straggler.to_dict() for straggler in self._watch.straggler_detector.current]
            # There is a conflict if the script's collective timeout would expire before the watchdog acts.
            view["warnings"] += [self._watch.timeout_conflict_warning] if self._watch.timeout_conflict_warning else []
        return self._with_timestamps(self._with_reported_values(view))

    def summary(self) -> JobSummary:
        """Return the job's row in the job list. The list is read often, so no rank rows are unpacked."""
        # The summary is built without node reports. Their step and total are filled in below.
        view = job_summary(self._job, {}, submitted_unix=self._submitted_unix)
        assigned = self._job.latest_attempt.nodes if self._job.latest_attempt is not None else ()
        node_entries = [self._table.nodes[name] for name in assigned if name in self._table.nodes]
        paces = [node_entry.pace_of(self._job.job, self._job.attempt) for node_entry in node_entries]
        steps = [pace.step for pace in paces if pace is not None and pace.step]
        totals = [
            last.total_steps
            for node_entry in node_entries
            if (last := node_entry.last_report_with_rows(self._job.job)) is not None
        ]

        return {
            **view,
            **overdue_view(self._job, self._clock.now(), self.standstill_watch.latest),
            "no_contact": self.no_contact(),
            "no_progress_s": self.no_progress_s(),
            "step": min(steps) if steps and not self._job.has_ended else view["step"],
            "total_steps": max(totals, default=0) or self._stored_verdict.get("total_steps"),
        }

    def history(self) -> JobHistory:
        from zrun.decisions.views.dashboard import history_view  # with NumPy, which only the dashboard needs

        return self._with_timestamps(history_view(self._job, submitted_unix=self._submitted_unix, pauses=self.pauses))

    def verdict(self) -> JobVerdict:
        nodes = self._nodes(self._clock.now()) if self._job.has_ended else {}
        view = verdict_view(
            self._job,
            nodes,
            submitted_unix=self._submitted_unix,
            past=self._past,
            standstill=self.standstill_watch.latest,
            saves=self.chart_series.save_time.seconds,
        )
        return self._with_timestamps(self._with_reported_values(view))

    def incident(self, number: int) -> IncidentDetail:
        view = incident_view(self._job, number, submitted_unix=self._submitted_unix, pauses=self.pauses)
        view["at"] = self.wall_timestamps.get(self._job.incidents[number - 1].opened_at, view["at"])
        return view

    def describe(self, spec: JobSpec) -> JobDescription:
        """Return the status with a job file and the effective timeouts."""
        limits = [
            EffectiveLimit(name=limit.name, seconds=limit.seconds, source=limit.source) for limit in self._limits()
        ]
        return {**self.status(), "spec": spec_to_dict(spec), "effective_limits": limits}

    def _with_timestamps(self, view: _Dated) -> _Dated:
        """Fill in the journal's timestamps. The view may list only the latest attempts and incidents."""
        attempts = view["attempts"]
        incidents = view["incidents"]
        listed_records = self._job.attempts[-len(attempts) :]
        for attempt, record in zip(attempts, listed_records, strict=True):
            attempt["at"] = self.wall_timestamps.get(record.ordered_at, attempt["at"])
        for incident in incidents:  # by id: the view omits healthy pauses
            incident_record = self._job.incidents[incident["id"] - 1]
            incident["at"] = self.wall_timestamps.get(incident_record.opened_at, incident["at"])
        return view

    def stall(self) -> StallStatus | None:
        detector = self._watch.hang_detector
        if detector is None:
            return None
        now_unix = time.time()
        time_left_s = self.time_limit_unix - now_unix
        return stall_view(self._job, detector.pause, self._watch.stall_lines, self._clock.now(), now_unix, time_left_s)

    def no_contact(self) -> NoContact | None:
        return find_no_contact(self._job, self._table, self.standstill_watch.latest, self._clock.now())

    def no_progress_s(self) -> float | None:
        """Return for how long all ranks have stalled. If none has reported to this coordinator, use the stored time."""
        job = self._job
        now = self._clock.now()
        standstill = self.standstill_watch.latest
        seconds = overdue_view(job, now, standstill)["no_progress_s"]
        last_progress = standstill.stalled.get(job.attempt)
        if seconds is None and last_progress and job.latest_attempt and self.no_contact():
            return round(job.running_s(job.latest_attempt, now) - last_progress.running_s, 1)
        return seconds

    def hangs(self) -> list[tuple[float, float]]:
        """Return when each hang has begun and ended. It follows its attempt's last span in the chart of the time."""
        hung = self._hung_s()
        spans = []
        for number, from_s in self.chart_series.measured_until().items():
            if hung.get(number) and (attempt := self._job.find_attempt(number)) is not None:
                # In the series of releases up to 0.11.0, the last span may include the hang.
                to_s = min(from_s + hung[number], attempt.ended_at or math.inf)
                spans.append((round(from_s, 3), round(max(from_s, to_s), 3)))
        return spans

    def _hung_s(self, only: int | None = None) -> dict[int, float]:
        return hung_by_attempt(self._job, self._clock.now(), self.standstill_watch.latest, only)

    def _limits(self) -> list[Limit]:
        return self._watch.limits(self._job.spec.watchdog if self._job.spec else Watchdog())

    def _nodes(self, now: float) -> dict[str, LiveNode]:
        """Return the latest reports of the job's current and former nodes."""
        table = self._table.nodes
        job = self._job
        return {
            name: live_node(table[name], job.job, job.attempt, now, over=job.has_ended)
            for name in job.nodes
            if name in table
        }

    # The nodes' reports are not journaled, so a restarted coordinator takes some values from the job's verdict.json.

    def restore_from_verdict(self, verdict: dict[str, Any]) -> None:
        """Restore from verdict.json what the journal lacks: first-step measurements and a finished job's ranks."""
        self._measured = verdict.get("measured")
        # The file may be older than the journal, as when the coordinator died before it could rewrite it.
        is_current = verdict.get("state") == self._job.state.value and verdict.get("attempt") == self._job.attempt
        if self._job.has_ended and is_current:
            unjournaled = ("nodes", "total_steps", "step_s", "time")
            self._stored_verdict = {name: verdict[name] for name in unjournaled if verdict.get(name)}

    def _with_reported_values(self, view: _Verdict) -> _Verdict:
        """Add the measurements and the loss. If no node remembers a finished job's ranks, use the stored ones."""
        view["measured"] = self._first_step_measurements()
        view["loss"] = self.chart_series.loss
        attempt = self._job.attempt
        if view["time"] and (hung_s := self._hung_s(only=attempt).get(attempt)):
            # Unlike the ranks' latest accounts, this one dates from before the standstill.
            view["time"] = time_view(self._watch.mean_account(attempt), hung_s) or view["time"]
        if self._stored_verdict and self._job.has_ended and not any(node["ranks"] for node in view["nodes"]):
            return cast("_Verdict", {**view, **self._stored_verdict})
        return view

    def _first_step_measurements(self) -> dict[str, Any] | None:
        """Return first-step measurements, from the previous attempt until all nodes have reported new ones."""
        attempt = self._job.latest_attempt
        known_measurements = self._measured
        if attempt is None or (known_measurements is not None and known_measurements.get("attempt") == attempt.number):
            return known_measurements

        measurements = []
        for name in attempt.nodes:
            report = self._table.nodes[name].last_report_with_rows(self._job.job) if name in self._table.nodes else None
            if report is None or report.attempt != attempt.number or not report.measured:
                return known_measurements
            measurements.append(report.measured)
        self._measured = {**merge_measurements(measurements), "attempt": attempt.number}
        return self._measured
