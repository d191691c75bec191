"""Runs the hang detector on a job's newest attempt and journals new suspicions.

The detector runs only while the attempt should be running and all its ranks report. Inspecting 80,000 ranks
individually would take most of a core, so large attempts first get a vectorized health check.

The coordinator's periodic checks call `check_job`. Its input is the *rows*, one heartbeat per rank, in the nodes'
latest reports. A small attempt gets the *full check* each time, in which the detector sees every row. A large one gets
the *quick check* (`_is_healthy`) once a second, and the full one only if that leaves a doubt or a minute has passed.

The full check also passes the rows to the checks for stragglers and for a stop's deadline. `job.watch` keeps the
detector between calls, and `job.journaled` says what the journal has already.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, TypeVar

from msgspec import structs

from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.slowness import check_stragglers
from zrun.coordinator.stop_deadline import check_deadline, find_new_deadline
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RowFlag
from zrun.decisions.events import RankPath, Suspected, Suspended
from zrun.decisions.hang.collective_timeout import collective_limit
from zrun.decisions.hang.detector import HangDetector
from zrun.decisions.hang.paths import add_source_lines, find_paths
from zrun.decisions.hang.patience import patience_s
from zrun.decisions.hang.timeout_conflicts import check_collective_timeout
from zrun.decisions.job.state import LARGE_NODES, AttemptRecord
from zrun.decisions.root_cause.disagreement import KINDS_WITH_PATHS
from zrun.decisions.transitions import LEAVING, TRAINING
from zrun.wire.report import JobReport

_Value = TypeVar("_Value")

_UNHEALTHY_FLAGS: Final = int(RowFlag.FAILED | RowFlag.ERROR_REPORT | RowFlag.FINISHED | RowFlag.GIL_HELD)
_HEALTHY_FLAGS: Final = int(RowFlag.ALIVE | RowFlag.STEPPING)


@dataclass(frozen=True, slots=True)
class RowSummary:
    """Maximum time without progress, step time and step number, over ranks that are all in a step."""

    quiet_s: float
    step_s: float
    step: int


def summarize_rows(blocks: Iterable[bytes]) -> RowSummary | None:
    """Summarize each node's packed rows. Returns None if any rank is in another phase, stopped or exiting."""
    import numpy as np  # only large attempts need it

    from zrun.decisions.views.rank_grid import TABLE

    joined = b"".join(blocks)
    if not joined or len(joined) % TABLE.itemsize:
        return None

    rows = np.frombuffer(joined, TABLE)
    flags = rows["flags"]
    # T is the state of a process that a signal has stopped.
    if (rows["phase"] != Phase.STEP).any() or (rows["state"] == b"T").any():
        return None
    # Every rank must have all of the healthy flags, and none of the unhealthy ones.
    if (flags & (_UNHEALTHY_FLAGS | _HEALTHY_FLAGS) != _HEALTHY_FLAGS).any():
        return None

    # A rank is quiet since its last heartbeat (`age`) or, if it has recorded any, its last collective (`coll_age`).
    recorded = (flags & int(RowFlag.RECORDER) != 0) & (rows["seq"] > 0)
    quiet = np.where(recorded, np.minimum(rows["age"], rows["coll_age"]), rows["age"])
    return RowSummary(float(quiet.max()), float(rows["step_s"].max()), int(rows["step"].max()))


QUICK_CHECK_S: Final = 1.0
"""Interval between checks of a large attempt; its agents report once per second."""
FULL_CHECK_S: Final = 60.0
"""Longest interval between full checks of a large attempt, which update stragglers and timeouts."""
WARMUP_CHECK_S: Final = 5.0
"""Interval between full checks during warm-up; leaves time for orders when many attempts start together."""
MOVING_S: Final = 2.0
"""During warm-up, this long without progress makes every check a full one."""
SETTLED_S: Final = 3.0
"""A new detector clears its predecessor's suspicion if it has not confirmed it within this time."""


def check_job(cluster: Cluster, job: JobRecord, *, hurried: bool = False) -> None:
    """Check a job for hangs and stragglers. With `hurried`, large attempts are skipped."""
    current = job.state.current
    # In the LEAVING stages, the ranks have been asked to save and stop. They can still hang on the way.
    if current is None or job.state.stage not in TRAINING | LEAVING:
        return
    if len(current.nodes) >= LARGE_NODES:
        if hurried or not _is_due(job, cluster.clock.now()) or _is_healthy(cluster, job, current):
            return
        job.watch.looked_at = cluster.clock.now()
    _run_full_check(cluster, job, current)


def _run_full_check(cluster: Cluster, job: JobRecord, current: AttemptRecord) -> None:
    """Give every rank's row to the detector, and journal what it finds. Do nothing unless all nodes report."""
    rows_by_node = cluster.table.rows(job.id, current.number, current.nodes)
    if rows_by_node is None or any(not cluster.table.nodes[node].connected for node in rows_by_node):
        return

    now = cluster.clock.now()
    watch = job.watch
    rows = {row.rank: row for node_rows in rows_by_node.values() for row in node_rows}
    reports = [report for node in rows_by_node if (report := cluster.table.nodes[node].job(job.id)) is not None]
    # `group` is normally 0. If the script starts its own ranks, as with mp.spawn, it numbers their process groups.
    detector = _detector_for(cluster, job, current.number, max((report.group for report in reports), default=0))
    # The ranks of an idle group may be waiting for work, so their time does not count as a stall.
    detector.is_idle = any(report.group_is_idle for report in reports)
    check_deadline(cluster, job, rows.values(), reports)

    if job.state.stage in LEAVING and any(row.phase is not Phase.STEP for row in rows.values()):
        # Ranks save and exit at different times. That resembles a hang but must not be interrupted.
        _clear_suspicion(cluster, job, "some ranks have left the training step")
        return

    node_of_rank = {row.rank: node for node, node_rows in rows_by_node.items() for row in node_rows}
    # The silence clock leaves out this process's own stalls, which would otherwise make every row look stale.
    report_age_s = {
        rank: max(0.0, cluster.silence.now - cluster.table.nodes[node].heard) for rank, node in node_of_rank.items()
    }
    phase_names = {
        rank: name for node in rows_by_node for rank, name in cluster.table.nodes[node].phase_names(job.id).items()
    }
    # Which collective each stalled rank has reached in each process group.
    positions_by_rank = {
        rank: positions
        for node in rows_by_node
        for rank, positions in cluster.table.nodes[node].standings(job.id).items()
    }
    errors = _merge_by_rank(report.communicator_errors for report in reports)
    _update_detector(detector, job, reports)

    events = detector.look(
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
    if not events and detector.standing is not None and job.journaled.suspected is not None:
        events = [detector.standing]
    for event in events:
        full_event = event
        if isinstance(event, Suspected):
            has_paths = event.kind in KINDS_WITH_PATHS and not event.cleared
            paths = find_paths(rows, positions_by_rank, reports) if has_paths else []
            full_event = _with_context(job, event, reports, paths)
        if _is_new(job, full_event):
            cluster.emit(job.id, full_event)

    # The journal may hold a suspicion from before the coordinator's restart, which this detector has not confirmed.
    if detector.standing is None and now - watch.since >= SETTLED_S:
        _clear_suspicion(cluster, job, "the coordinator was restarted and sees progress")
    check_stragglers(cluster, job, rows, node_of_rank, reports)
    # Store the durations that the detector has learned, so that a later detector can start from them.
    if watch.learning.due(now):
        watch.learning.save(detector.learned(), job.spec, now)
    _check_timeout_conflicts(cluster, job, reports)


def _detector_for(cluster: Cluster, job: JobRecord, attempt: int, group: int) -> HangDetector:
    """Return the detector of the current ranks. Each process group that a script starts gets a new one."""
    watch = job.watch
    if watch.detector is not None and watch.attempt == attempt:
        if watch.group == group:
            return watch.detector
        _clear_suspicion(cluster, job, "the script has gone on with other processes")
    return watch.begin(job.spec.watchdog, attempt, cluster.clock.now(), group)


def _update_detector(detector: HangDetector, job: JobRecord, reports: Sequence[JobReport]) -> None:
    """Tell the detector what the reports say about the ranks, beyond their rows."""
    detector.stages = _merge_by_rank(report.stages for report in reports)
    detector.waiting = _merge_by_rank(report.waiting for report in reports)
    detector.meetings = _merge_by_rank(report.meetings for report in reports)
    detector.session = all(report.session for report in reports)
    collective_limit_s = max((report.collective_limit_s for report in reports), default=0.0)
    detector.collective = collective_limit(job.spec.watchdog, collective_limit_s)


def _with_context(job: JobRecord, event: Suspected, reports: Sequence[JobReport], paths: list[RankPath]) -> Suspected:
    """Add the newest snapshot, which the patience depends on, and the source lines once the stacks were taken.

    `event.ranks` are the suspects. In a deadlock or mismatch, `event.sides` has one rank of each party. `paths`
    describes the different ways that the ranks have taken through the script, for the kinds of hang that have them.
    """
    incident = job.state.open_incident
    # Only the nodes that have already collected the stacks for this incident have current source lines.
    collected = [
        report for report in reports if incident and incident.suspicion and report.collected == incident.number
    ]
    lines = {rank: line for report in collected for rank, line in report.source_lines.items()}
    loader_lines = {rank: line for report in collected for rank, line in report.loader_lines.items()}
    calls = {rank: call for report in collected for rank, call in report.source_calls.items()}

    first_suspect = str(event.ranks[0])
    return structs.replace(
        event,
        # The host of a stalled GPU has run ahead, so its line says nothing about the stall.
        where=None if event.on_device else lines.get(first_suspect),
        side_lines={rank: lines[str(rank)] for rank in event.sides if str(rank) in lines},
        loader_line=loader_lines.get(first_suspect),
        calls={rank: calls[str(rank)] for rank in (event.ranks[0], *event.sides) if str(rank) in calls},
        paths=add_source_lines(paths, _by_rank(lines), _by_rank(calls)),
        snapshot_step=min((report.memory.step if report.memory else 0 for report in reports), default=0),
    )


def _by_rank(values: Mapping[str, _Value]) -> dict[int, _Value]:
    """Convert the keys to numbers, because a report has its ranks as text."""
    return {int(rank): value for rank, value in values.items() if rank.isdecimal()}


def _merge_by_rank(values_of_nodes: Iterable[Mapping[str, _Value]]) -> dict[int, _Value]:
    return {rank: value for values in values_of_nodes for rank, value in _by_rank(values).items()}


def _is_due(job: JobRecord, now: float) -> bool:
    """Return whether a large attempt's quick check is due, and if so, start its next interval."""
    due = now - job.watch.quick_checked_at >= QUICK_CHECK_S
    if due:
        job.watch.quick_checked_at = now
    return due


def _is_healthy(cluster: Cluster, job: JobRecord, current: AttemptRecord) -> bool:
    """Return whether the vectorized check lets a large attempt skip the full one."""
    watch = job.watch
    now = cluster.clock.now()
    if watch.detector is None or watch.attempt != current.number or now - watch.looked_at >= FULL_CHECK_S:
        return False
    # A stop has a new deadline, which only the full check examines.
    if find_new_deadline(job) is not None:
        return False

    nodes = [cluster.table.nodes.get(node) for node in current.nodes]
    blocks = [
        node_entry.block(job.id, current.number)
        for node_entry in nodes
        if node_entry is not None and node_entry.connected
    ]
    if len(blocks) < len(nodes) or not all(blocks):
        return False

    summary = summarize_rows(blocks)
    if summary is None:
        return False
    if watch.detector.is_well(summary.quiet_s, summary.step_s, summary.step):
        return True
    is_moving_in_warm_up = watch.detector.is_warming_up(summary.step) and summary.quiet_s < MOVING_S
    return is_moving_in_warm_up and now - watch.looked_at < WARMUP_CHECK_S


def _check_timeout_conflicts(cluster: Cluster, job: JobRecord, reports: Sequence[JobReport]) -> None:
    """Warn if the script's collective timeout would expire before the watchdog acts."""
    watchdog = job.spec.watchdog
    shortest = min((report.collective_timeout_s for report in reports if report.collective_timeout_s), default=0.0)
    if not shortest:
        return
    # `disorder` holds the text of this warning, or "". It is logged only when it first appears.
    previous_warning = job.watch.disorder
    job.watch.disorder = check_collective_timeout(watchdog, job.watch.limits(watchdog), patience_s(job.state), shortest)
    if job.watch.disorder and not previous_warning:
        job.log.warning("limits out of order", why=job.watch.disorder)
        job.run_files.remark(cluster.pipeline.committed_n, "limits out of order", why=job.watch.disorder)


def _is_new(job: JobRecord, event: Suspected | Suspended) -> bool:
    """Return whether the event is new. After a restart, the detector repeats what the journal has."""
    if isinstance(event, Suspended):
        return event.stopped != job.journaled.suspended
    journaled = job.journaled.suspected
    if event.cleared:
        return journaled is not None
    if journaled is None:
        return True

    # The texts and durations change with time, so only the substance is compared.
    if {path.where for path in journaled.paths} != {path.where for path in event.paths}:
        return True
    fields = ("attempt", "ranks", "kind", "provable", "busy", "where", "timed_out", "on_device", "on_purpose")
    return any(getattr(journaled, name) != getattr(event, name) for name in (*fields, "own_code", "side_lines"))


def _clear_suspicion(cluster: Cluster, job: JobRecord, because: str) -> None:
    suspicion = job.journaled.suspected
    if suspicion is not None and suspicion.attempt == job.watch.attempt:
        cluster.emit(
            job.id,
            Suspected(
                suspicion.attempt,
                suspicion.ranks,
                suspicion.kind,
                provable=False,
                roll_call="progress resumed",
                because=[because],
                cleared=True,
                blind_s=suspicion.blind_s,
            ),
        )
