"""Runs the hang detector on a job's newest attempt and journals new suspicions.

The coordinator's periodic checks call `check_job`. Its input is the *rows*, one heartbeat per rank, in the nodes'
latest reports. The same rows also go to the checks for stragglers and for a stop's deadline. `job.watchdog_state` keeps
the detector between calls.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple, TypeVar

from zrun.coordinator import quick_check
from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.slowness import check_stragglers, report_findings
from zrun.coordinator.stop_deadline import check_deadline, check_unknown_deadline
from zrun.coordinator.suspicions import by_rank, clear_suspicion, is_new, with_context
from zrun.coordinator.watch_gaps import follow_reports, is_out_of_sight
from zrun.core.ipc.group_position import GroupPosition
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RankRow
from zrun.decisions.events import Suspected, Suspended
from zrun.decisions.hang.collective_timeout import collective_limit
from zrun.decisions.hang.detector import HangDetector
from zrun.decisions.hang.paths import find_paths
from zrun.decisions.hang.patience import patience_s
from zrun.decisions.hang.timeout_conflicts import check_collective_timeout
from zrun.decisions.job.state import LARGE_NODES, AttemptRecord
from zrun.decisions.root_cause.disagreement import shows_paths
from zrun.decisions.transitions import LEAVING, TRAINING
from zrun.decisions.views.stall import start_finding
from zrun.wire.report import JobReport

_Value = TypeVar("_Value")

SETTLED_S: Final = 3.0
"""A new detector clears its predecessor's suspicion if it has not confirmed it within this time."""


def check_job(cluster: Cluster, job: JobRecord, *, hurried: bool = False) -> None:
    """Check a job for hangs and stragglers.

    `hurried` means that this round of checks has used up its time. A large attempt then waits for a later round.
    """
    current = job.state.latest_attempt
    # In the LEAVING stages, the ranks have been asked to save and stop. They can still hang on the way.
    if current is None or job.state.stage not in TRAINING | LEAVING:
        return
    # A large attempt gets the full check only if the quick one leaves a doubt.
    is_large = len(current.nodes) >= LARGE_NODES
    if is_large and (hurried or not quick_check.is_due(job, cluster.clock.now())):
        return

    cluster.pipeline.report_interruption(job)
    follow_reports(job, current, cluster.node_table)
    if is_large:
        if quick_check.is_healthy(cluster, job, current):
            return
        job.watchdog_state.fully_checked_at = cluster.clock.now()
    _run_full_check(cluster, job, current)


def _run_full_check(cluster: Cluster, job: JobRecord, current: AttemptRecord) -> None:
    """Give every rank's row to the detector, and journal what it finds. Do nothing unless all nodes report."""
    rows_by_node = cluster.node_table.rows(job.id, current.number, current.nodes)
    # A missing node's ranks would look stalled. Its lease decides whether it is lost.
    if rows_by_node is None or any(not cluster.node_table.nodes[node].connected for node in rows_by_node):
        return

    now = cluster.clock.now()
    watch = job.watchdog_state
    rows = {row.rank: row for node_rows in rows_by_node.values() for row in node_rows}
    reports = [report for node in rows_by_node if (report := cluster.node_table.nodes[node].job(job.id)) is not None]
    # `group` is normally 0. If the script starts its own ranks, as with mp.spawn, it numbers their process groups.
    detector = _detector_for(cluster, job, current.number, max((report.group for report in reports), default=0))
    # The ranks of an idle group may be waiting for work, so their time does not count as a stall.
    detector.is_idle = any(report.group_is_idle for report in reports)
    check_deadline(cluster, job, rows.values(), reports)
    check_unknown_deadline(cluster, job, rows.values(), reports)

    if job.state.stage in LEAVING and any(row.phase is not Phase.STEP for row in rows.values()):
        # Ranks save and exit at different times. That resembles a hang but must not be interrupted.
        clear_suspicion(cluster, job, "some ranks have left the training step")
        return

    node_of_rank = {row.rank: node for node, node_rows in rows_by_node.items() for row in node_rows}
    heartbeats = _Heartbeats(list(rows_by_node), rows, node_of_rank, reports)
    if not is_out_of_sight(job, now):
        _detect_hangs(cluster, job, current, detector, heartbeats, now)
    # The journal may hold a suspicion from before the coordinator's restart, which this detector has not confirmed.
    if detector.active_suspicion is None and now - watch.detector_started_at >= SETTLED_S:
        clear_suspicion(cluster, job, "the coordinator was restarted and sees progress")
    finding = start_finding(detector.active_suspicion, watch.stall_lines, job.id)
    report_findings(cluster, job, current.number, [finding])

    check_stragglers(cluster, job, rows, node_of_rank, reports)
    # Store the durations that the detector has learned, so that a later detector can start from them.
    if watch.timing_store.due(now):
        watch.timing_store.save(detector.learned_timings(), job.spec, now)
    _check_timeout_conflicts(cluster, job, reports)


class _Heartbeats(NamedTuple):
    """What the nodes of an attempt have last reported."""

    nodes: list[str]
    rows: dict[int, RankRow]
    node_of_rank: dict[int, str]
    reports: list[JobReport]


def _detect_hangs(
    cluster: Cluster,
    job: JobRecord,
    current: AttemptRecord,
    detector: HangDetector,
    heartbeats: _Heartbeats,
    now: float,
) -> None:
    """Run the detector, and journal those of its events that are new."""
    nodes, rows, node_of_rank, reports = heartbeats
    # The silence clock leaves out this process's own stalls, which would otherwise make every row look stale.
    report_age_s = {
        rank: max(0.0, cluster.silence_clock.now - cluster.node_table.nodes[node].reported_at)
        for rank, node in node_of_rank.items()
    }
    phase_names = {
        rank: name for node in nodes for rank, name in cluster.node_table.nodes[node].phase_names(job.id).items()
    }
    # Which collective each stalled rank has reached in each process group.
    positions_by_rank = {
        rank: positions
        for node in nodes
        for rank, positions in cluster.node_table.nodes[node].collective_positions(job.id).items()
    }
    errors = _merge_by_rank(report.communicator_errors for report in reports)
    _update_detector(detector, job, reports)
    job.watchdog_state.stall_lines = _merge_by_rank(report.stall_lines for report in reports)

    events = detector.check_ranks(
        rows,
        now,
        report_age_s,
        node_of_rank,
        current.resumed_step,
        phase_names,
        standings=positions_by_rank,
        errors=errors,
    )

    # The ranks' stacks arrive only after a suspicion has been journaled. So the suspicion that still stands is examined
    # again, and journaled once more if it has gained a source line.
    if not events and detector.active_suspicion is not None and job.event_summary.suspected is not None:
        events = [detector.active_suspicion]
    _journal_new_events(cluster, job, events, heartbeats, positions_by_rank)


def _journal_new_events(
    cluster: Cluster,
    job: JobRecord,
    events: Sequence[Suspected | Suspended],
    heartbeats: _Heartbeats,
    positions_by_rank: Mapping[int, Sequence[GroupPosition]],
) -> None:
    """Add the reports' evidence to each suspicion, and journal the events that the journal does not have yet."""
    for event in events:
        full_event = event
        if isinstance(event, Suspected):
            # If the ranks disagree, group them by the paths that they have taken through the script.
            has_paths = shows_paths(event) and not event.cleared
            paths = find_paths(heartbeats.rows, positions_by_rank, heartbeats.reports) if has_paths else []
            full_event = with_context(job, event, heartbeats.reports, paths)
        if is_new(job, full_event):
            cluster.emit(job.id, full_event)


def _detector_for(cluster: Cluster, job: JobRecord, attempt: int, group: int) -> HangDetector:
    """Return the detector of the current ranks. Each process group that a script starts gets a new one."""
    watch = job.watchdog_state
    if watch.hang_detector is not None and watch.attempt == attempt:
        if watch.group == group:
            return watch.hang_detector
        clear_suspicion(cluster, job, "the script has gone on with other processes")
    return watch.begin(job.spec.watchdog, attempt, cluster.clock.now(), group)


def _update_detector(detector: HangDetector, job: JobRecord, reports: Sequence[JobReport]) -> None:
    """Tell the detector what the reports say about the ranks, beyond their rows."""
    detector.pipeline_stages = _merge_by_rank(report.stages for report in reports)
    detector.deliberate_waits = _merge_by_rank(report.waiting for report in reports)
    detector.tracers = _merge_by_rank(report.tracers for report in reports)
    detector.meeting_positions = _merge_by_rank(report.meetings for report in reports)
    detector.uses_session = all(report.session for report in reports)
    detector.gpus_work = any(report.gpus_work for report in reports)
    detector.group_timeouts = _merge_by_rank(report.group_timeouts for report in reports)
    collective_limit_s = max((report.collective_limit_s for report in reports), default=0.0)
    detector.collective_wait_limit = collective_limit(job.spec.watchdog, collective_limit_s)


def _merge_by_rank(values_of_nodes: Iterable[Mapping[str, _Value]]) -> dict[int, _Value]:
    return {rank: value for values in values_of_nodes for rank, value in by_rank(values).items()}


def _check_timeout_conflicts(cluster: Cluster, job: JobRecord, reports: Sequence[JobReport]) -> None:
    """Warn if the script's collective timeout would expire before the watchdog acts."""
    watchdog = job.spec.watchdog
    shortest_timeout_s = min(
        (report.collective_timeout_s for report in reports if report.collective_timeout_s), default=0.0
    )
    if not shortest_timeout_s:  # no rank has reported a timeout
        return
    # The warning is logged only when it first appears.
    previous_warning = job.watchdog_state.timeout_conflict_warning
    job.watchdog_state.timeout_conflict_warning = check_collective_timeout(
        watchdog, job.watchdog_state.limits(watchdog), patience_s(job.state), shortest_timeout_s
    )
    if job.watchdog_state.timeout_conflict_warning and not previous_warning:
        job.log.warning("limits out of order", why=job.watchdog_state.timeout_conflict_warning)
        job.run_files.append_remark(
            cluster.pipeline.committed_n, "limits out of order", why=job.watchdog_state.timeout_conflict_warning
        )
