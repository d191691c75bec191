"""Tells cheaply whether a large attempt is healthy, so that the watchdog can skip its full check.

The full check inspects each rank's heartbeat, its *row*, which would take most of a core at 80,000 ranks. The quick
check only takes a few maxima over all rows, with NumPy.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.stop_deadline import find_new_deadline, has_unknown_deadline
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RowFlag
from zrun.decisions.job.state import AttemptRecord

QUICK_CHECK_S: Final = 1.0
"""Interval between checks of a large attempt; its agents report once per second."""
FULL_CHECK_S: Final = 60.0
"""Longest interval between full checks of a large attempt, which update stragglers and timeouts."""
WARMUP_CHECK_S: Final = 5.0
"""The same while the detector is still warming up. It leaves time for orders when many attempts start together."""
MOVING_S: Final = 2.0
"""During warm-up, this long without progress makes every check a full one."""

_UNHEALTHY_FLAGS: Final = int(RowFlag.FAILED | RowFlag.ERROR_REPORT | RowFlag.FINISHED | RowFlag.GIL_HELD)
_HEALTHY_FLAGS: Final = int(RowFlag.ALIVE | RowFlag.STEPPING)


def is_due(job: JobRecord, now: float) -> bool:
    """Return whether a large attempt's quick check is due, and if so, start its next interval."""
    due = now - job.watchdog_state.quick_checked_at >= QUICK_CHECK_S
    if due:
        job.watchdog_state.quick_checked_at = now
    return due


def is_healthy(cluster: Cluster, job: JobRecord, current: AttemptRecord) -> bool:
    """Return whether the vectorized check lets a large attempt skip the full one."""
    watch = job.watchdog_state
    now = cluster.clock.now()
    if watch.hang_detector is None or watch.attempt != current.number:
        return False  # this attempt has no detector yet, and the full check creates it
    if now - watch.fully_checked_at >= FULL_CHECK_S:
        return False
    # A stop has a new or an unknown deadline, which only the full check examines.
    if find_new_deadline(job) is not None or has_unknown_deadline(job):
        return False

    nodes = [cluster.node_table.nodes.get(node) for node in current.nodes]
    blocks = [
        node_entry.packed_rows(job.id, current.number)
        for node_entry in nodes
        if node_entry is not None and node_entry.connected
    ]
    # A node is disconnected, or has no rows of this attempt, so nothing shows that its ranks are healthy.
    if len(blocks) < len(nodes) or not all(blocks):
        return False

    summary = summarize_rows(blocks)
    if summary is None:
        return False
    if watch.hang_detector.is_well(summary.no_progress_s, summary.step_s, summary.step, now):
        return True
    # `is_well` never accepts the warm-up, which is the attempt's first few steps, because their times are not typical.
    # As long as the ranks make progress there, a full check every WARMUP_CHECK_S is enough.
    is_moving_in_warm_up = watch.hang_detector.is_warming_up(summary.step) and summary.no_progress_s < MOVING_S
    return is_moving_in_warm_up and now - watch.fully_checked_at < WARMUP_CHECK_S


@dataclass(frozen=True, slots=True)
class RowSummary:
    """Maximum time without progress, step time and step number, over ranks that are all in a step."""

    no_progress_s: float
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

    # A rank's last progress is its last heartbeat (`age`) or its last collective (`coll_age`), whichever is newer. The
    # latter counts only if the rank has recorded a collective; `seq` is their number.
    recorded = (flags & int(RowFlag.RECORDER) != 0) & (rows["seq"] > 0)
    no_progress_s = np.where(recorded, np.minimum(rows["age"], rows["coll_age"]), rows["age"])
    return RowSummary(float(no_progress_s.max()), float(rows["step_s"].max()), int(rows["step"].max()))
