"""Describes a job's saved state for the status object: its checkpoints on disk, and its snapshot in memory."""

from collections.abc import Sequence
from typing import Final

from zrun.core.resume_point import Obstacle, ResumeKind
from zrun.decisions.job.recovery.resume_point import find_resume_point
from zrun.decisions.job.recovery.script_saves import script_checkpoint
from zrun.decisions.job.state import CheckpointRecord, Job
from zrun.decisions.views.schema import CheckpointStatus, SavedStatus

MAX_CHECKPOINTS: Final = 20


def checkpoints_view(job: Job, copies: Sequence[tuple[int, int] | None]) -> list[CheckpointStatus]:
    """Return the latest checkpoints and the in-memory snapshot, ordered by step.

    `copies` holds (step, bytes) of each node's latest snapshot, or None. A snapshot is listed only while the job runs
    and every node has its part. Each node keeps its last two, so the lowest of the latest steps exists on all.
    """
    view = [_on_disk(record) for record in job.checkpoints[-MAX_CHECKPOINTS:]]

    node_snapshots = [copy for copy in copies if copy is not None]
    if not job.has_ended and node_snapshots and len(node_snapshots) == len(copies):
        step = min(step for step, _ in node_snapshots)
        view.append(
            {
                "step": step,
                "tier": "memory",
                "state": "complete",
                "bytes": sum(size for _, size in node_snapshots),
                "batch": None,
                "attempt": job.attempt,
                "seconds": None,
                "name": "memory",
            }
        )
        view.sort(key=lambda checkpoint: int(checkpoint["step"]))
    return view


def _on_disk(checkpoint: CheckpointRecord) -> CheckpointStatus:
    return {
        "step": checkpoint.step,
        "tier": checkpoint.tier,
        "state": "complete",
        "bytes": checkpoint.bytes,
        "batch": checkpoint.batch,
        "attempt": checkpoint.attempt,
        "seconds": round(checkpoint.seconds, 3),
        "blocked_s": round(checkpoint.blocked_s, 4),
        "name": checkpoint.path.rpartition("/")[2],
    }


def common_snapshot_step(copies: Sequence[tuple[int, int] | None]) -> int:
    """Return the newest step that every node holds in memory, or 0."""
    return min((copy[0] if copy is not None else 0 for copy in copies), default=0)


def saved_view(job: Job) -> SavedStatus | None:
    """Return the checkpoint on disk that the job would continue from, or else one that its script may load."""
    point = find_resume_point(job)
    if point is not None and point.source is ResumeKind.ZRUN:
        return {"step": point.step, "tier": "disk", "path": point.path}
    if point is None:
        return None
    if point.obstacle is Obstacle.IGNORED:
        return None  # the last restart did not read the script's checkpoint, so showing it would promise too much
    return script_checkpoint(job)
