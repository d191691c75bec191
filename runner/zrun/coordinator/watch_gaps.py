"""Finds the times in which the watchdog could not see a job's ranks, so that they count towards no stall.

An agent reports once per second. If a node's report is much older, then its agent or the coordinator has not run, as
when a scheduler suspends the whole job. Whether a silent node is lost is another matter, for quiet_nodes.py.
"""

from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.nodes.table import NodeTable
from zrun.decisions.events import WatchInterrupted
from zrun.decisions.hang.gaps import SHORTEST_GAP_S
from zrun.decisions.hang.proofs import STALE_S
from zrun.decisions.job.hung_restart import relies_on_sight
from zrun.decisions.job.recovery.faults import BUSY, PATIENCE
from zrun.decisions.job.state import AttemptRecord


def is_out_of_sight(job: JobRecord, now: float) -> bool:
    watch = job.watchdog_state
    return watch.attempt == job.state.attempt and now - watch.heard_at > SHORTEST_GAP_S


def find_interruption(job: JobRecord, now: float) -> WatchInterrupted | None:
    """Return the event that keeps the job from acting on a suspected hang, if it could while no rank is seen."""
    if job.watchdog_state.attempt != job.state.attempt and relies_on_sight(job.state):
        return WatchInterrupted(job.state.attempt, 0.0, outdates_suspicion=True)  # it is an earlier coordinator's
    if not is_out_of_sight(job, now):
        return None
    if job.state.timers.keys().isdisjoint({PATIENCE, BUSY}) and not relies_on_sight(job.state):
        return None
    return WatchInterrupted(job.state.attempt, now - job.watchdog_state.heard_at, outdates_suspicion=True)


def follow_reports(job: JobRecord, attempt: AttemptRecord, node_table: NodeTable) -> None:
    """Note by when all nodes have reported, and tell the hang detector of a gap that has just ended."""
    watch = job.watchdog_state
    if watch.hang_detector is None or watch.attempt != attempt.number:
        return
    entries = filter(None, map(node_table.nodes.get, attempt.nodes))
    heard_at = min((entry.reported_at_machine_time for entry in entries), default=watch.heard_at)
    if heard_at - watch.heard_at > SHORTEST_GAP_S:
        # The start of each gap does count, so that an agent whose every report is late cannot disarm the watchdog.
        watch.hang_detector.skip_gap(watch.heard_at + STALE_S, heard_at)
    watch.heard_at = heard_at
