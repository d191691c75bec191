"""Decides which snapshots a restore tries, and in which order.

Each rank reports what its node has in memory, and rank 0 also what is on disk. All ranks get all reports, and so make
the same choice. A snapshot is identified by its *key*, which is its attempt and step.
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple, TypedDict

from zrun.core.storage.path import StoragePath
from zrun.formats.checkpoint.directory import claimed_resume_steps, newest_complete, overtaken_by, scan
from zrun.formats.checkpoint.drafts import is_written_snapshot
from zrun.state.snapshot.contents import SnapshotKey

_MAX_ASSEMBLED: Final = 6
"""How many snapshots to try to assemble across nodes. Each costs several exchanges."""


class DiskSurvey(TypedDict, total=False):
    """What the snapshots have to compete with. It has only an `error` if the storage could not be read."""

    newest: int | None
    """The step of the newest checkpoint."""
    claims: list[tuple[int, int | None]]
    """Each attempt, with the step from which it has resumed, if that is known."""
    written: list[int] | None
    """The key of the snapshot from which that checkpoint was written, if it was."""
    error: str


class RankReport(NamedTuple):
    """What one rank tells all others."""

    complete: list[SnapshotKey]
    """The snapshots of which its node's own memory has all that the node's ranks need."""
    incomplete: list[tuple[int, str]]
    """The step of the newest one that lacks something there, if any, with the reason."""
    disk: DiskSurvey
    """Empty except on rank 0."""
    scattered: list[SnapshotKey]
    """The snapshots that might be assembled from the memory of all nodes."""

    @classmethod
    def from_json(cls, fields: list[Any]) -> "RankReport":
        complete, incomplete, disk, scattered = fields
        return cls([SnapshotKey(*key) for key in complete], incomplete, disk, [SnapshotKey(*key) for key in scattered])


class Choice(NamedTuple):
    key: SnapshotKey
    is_local: bool
    """Whether every rank has the snapshot on its own node."""


def choose(reports: Sequence[RankReport], disk: DiskSurvey) -> list[Choice]:
    """Return the snapshots that are preferable to the newest checkpoint, the best first."""
    checkpoint_step = disk["newest"] or 0
    local = [key for key in reports[0].complete if all(key in report.complete for report in reports)]
    choices = [Choice(key, is_local=True) for key in local]

    scattered = {key for report in reports for key in report.scattered if key not in local}
    # At an equal step the checkpoint may be newer, because the script may have saved again after its loop. That is
    # ruled out only if the checkpoint was written from this very snapshot.
    ahead_of_disk = [key for key in scattered if key.step > checkpoint_step or list(key) == disk["written"]]
    ahead_of_disk.sort(key=lambda key: key.newest_first_key)
    choices += [Choice(key, is_local=False) for key in ahead_of_disk[:_MAX_ASSEMBLED]]

    resumed_steps = {int(attempt): step for attempt, step in disk["claims"]}
    eligible = []
    for choice in choices:
        attempt, step = choice.key
        # Say that attempt 1 took a snapshot at step 120, but attempt 2 resumed from step 100. That snapshot is then
        # *overtaken*: it belongs to a history that the job has abandoned.
        if step >= checkpoint_step and overtaken_by(attempt, step, resumed_steps) is None:
            eligible.append(choice)
    # The highest step comes first. At an equal step, a local snapshot wins, because it needs no transfer.
    return sorted(eligible, key=lambda choice: (choice.key.step, choice.is_local, choice.key.attempt), reverse=True)


def describe_incomplete(reports: Sequence[RankReport], disk: DiskSurvey) -> list[str]:
    """Return why snapshots that are newer than the checkpoint are incomplete on their nodes."""
    checkpoint_step = disk["newest"] or 0
    reasons: list[str] = []
    for report in reports:
        reasons += [f"step {step}: {reason}" for step, reason in report.incomplete if step > checkpoint_step]
    return reasons


def survey_disk(directory: StoragePath, job: str, nodes: int) -> DiskSurvey:
    """Read the checkpoint directory for rank 0's report. Raises OSError."""
    newest = newest_complete(directory, job)
    written = None
    # "written" matters only for snapshots that are assembled across nodes.
    if nodes > 1 and newest is not None:
        written = _find_written_snapshot(directory, newest)
    return {"newest": newest, "claims": list(claimed_resume_steps(directory).items()), "written": written}


def _find_written_snapshot(directory: StoragePath, step: int) -> list[int] | None:
    """Return the key of the snapshot from which the checkpoint of `step` was written, if it was. Raises OSError."""
    for checkpoint in scan(directory, tensors=False):
        manifest = checkpoint.manifest
        if checkpoint.step == step and checkpoint.state == "complete" and manifest is not None:
            return [manifest.attempt, step] if is_written_snapshot(manifest) else None
    return None
