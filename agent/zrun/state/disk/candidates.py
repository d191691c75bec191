"""Lists the checkpoints from which a job could resume, in the order in which to try them. Runs on rank 0.

First come those in the job's own `directory`, newest first. Those in `start_from` follow, which is the path that the
user has given as `checkpoint.resume`.
"""

import errno
import time
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

from zrun.core.storage import reads
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath, parse_location
from zrun.formats.checkpoint.directory import scan
from zrun.formats.checkpoint.manifest import MANIFEST
from zrun.state.disk import read_errors
from zrun.state.disk.fencing import list_archives


class CheckpointFolder(NamedTuple):
    """One checkpoint folder, as rank 0 saw it; `reason` says why it cannot be used, if so."""

    path: str
    state: str
    """Only "complete" can be loaded. "overtaken" means that a later attempt has resumed from an earlier step."""
    reason: str
    job: str | None
    transient_errno: int = 0
    """The errno of a read that has failed on rank 0 but may succeed later, such as EIO. Otherwise 0."""

    @property
    def place(self) -> StoragePath:
        return parse_location(self.path)


def find_candidates(
    directory: StoragePath, start_from: StoragePath | None, job: str, *, ignore_other_jobs: bool
) -> list[CheckpointFolder]:
    """List the candidates in both locations. `ignore_other_jobs` applies only to `directory`. Raises OSError."""

    def look() -> list[CheckpointFolder]:
        candidates = _scan_candidates(directory, only_job=job if ignore_other_jobs else None, own_job=job)
        if start_from is not None:
            for place in _resolve_locations(start_from, directory, job):
                candidates += _scan_candidates(place)
        return candidates

    candidates = look()
    # A brief failure of the storage must not send the job back to an older checkpoint, so look a second time.
    newer_than_complete = takewhile(lambda candidate: candidate.state != "complete", candidates)
    if any(candidate.transient_errno for candidate in newer_than_complete):
        time.sleep(reads.PAUSE_S)
        candidates = look()
    return candidates


def _resolve_locations(start_from: StoragePath, directory: StoragePath, job: str) -> list[StoragePath]:
    """Return the possible locations of the checkpoint that the job starts from.

    A job moves other runs' checkpoints out of its `directory`, into an *archive* folder. If `start_from` is that
    directory or a checkpoint in it, an earlier attempt may have moved it, so the archives are searched first.
    """
    if _same(start_from, directory):
        return [*list_archives(directory, job), start_from]
    if _same(start_from.parent, directory):
        return [*(place / start_from.name for place in list_archives(directory, job)), start_from]
    return [start_from]


def _same(first: StoragePath, second: StoragePath) -> bool:
    if isinstance(first, Path) and isinstance(second, Path):
        return first.resolve() == second.resolve()
    return first == second


def _scan_candidates(folder: StoragePath, only_job: str | None = None, own_job: str = "") -> list[CheckpointFolder]:
    """The checkpoints in a folder, or the folder itself if it is one; with `only_job`, that job's only.

    A state in which `own_job` has left its loop early is no candidate. From there, it would train on past its `break`.
    """
    if get_storage(folder).exists(folder / MANIFEST):
        # The folder is itself a checkpoint. `scan` judges the checkpoints inside a directory, so scan its parent.
        checkpoints = [
            checkpoint for checkpoint in scan(folder.parent, tensors=False) if checkpoint.path.name == folder.name
        ]
        if not checkpoints:
            # `scan` does not list a folder that the user has renamed, say to `best`. Let the load try it.
            return [CheckpointFolder(str(folder), state="complete", reason="", job=None)]
    else:
        checkpoints = scan(folder, tensors=False)

    candidates = []
    for checkpoint in checkpoints:
        job = checkpoint.manifest.job if checkpoint.manifest else None
        if only_job is not None and job != only_job:
            continue
        if checkpoint.is_left_early and job == own_job:
            continue

        transient_errno = 0
        if checkpoint.read_error:  # the OSError of a failed read
            transient_errno = read_errors.transient_errno(checkpoint.read_error)
        elif checkpoint.has_missing_file:  # a file was not found, which may be a stale answer of a network file system
            transient_errno = errno.ENOENT
        candidates.append(
            CheckpointFolder(str(checkpoint.path), checkpoint.state, checkpoint.reason, job, transient_errno)
        )
    return candidates
