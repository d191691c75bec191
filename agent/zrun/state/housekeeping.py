"""Prepares a checkpoint directory at the start of an attempt. Only rank 0 does this, for all ranks."""

import secrets
from collections.abc import Callable
from contextlib import suppress

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.errors import CheckpointError
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath
from zrun.formats.checkpoint import drafts
from zrun.formats.checkpoint.directory import CONTROL, SET_ASIDE, folder_name, scan
from zrun.state.disk import commit, fencing
from zrun.state.disk.fencing import FencingToken
from zrun.state.disk.write_errors import is_full

Warn = Callable[[str], None]


def claim(directory: StoragePath, job: str, attempt: int, resumed_step: int, warn: Warn) -> FencingToken:
    """Write the file that takes the directory over from earlier attempts, and remove their unfinished saves."""
    token = fencing.claim(directory, job, attempt, resumed_step)
    if token.unguarded:
        warn(
            f"{directory.parent} does not support conditional PUT: two runs that start here at once "
            "may not detect each other"
        )
    if token.late:
        warn(f"disk full: {directory} has no space for a claim file; the first save will retry")

    # The result is not needed yet. The call probes how a checkpoint can be committed on this storage.
    with suppress(OSError):  # the first save then tries again
        commit.commits_by_manifest(directory)
    _sweep(directory, token.attempt, warn)
    return token


def _sweep(directory: StoragePath, attempt: int, warn: Warn) -> None:
    try:
        swept = commit.delete_leftovers(directory, attempt, warn)
    except OSError as error:  # a removal begins with a rename, which may fail on a full disk; leftovers are harmless
        warn(f"unfinished saves of earlier attempts could not be removed: {error}")
    else:
        if swept:
            warn(f"removed unfinished saves of earlier attempts: {', '.join(swept)}")


def archive_other_runs(directory: StoragePath, job: str, warn: Warn) -> None:
    if foreign := fencing.find_foreign(directory, job):
        place = fencing.archive(directory, job, foreign)
        warn(f"another run's checkpoints were moved to {place}")


def move_later_aside(directory: StoragePath, job: str, step: int) -> StoragePath | None:
    """Move the job's checkpoints after `step` to a directory of their own, and return it if there were any.

    In place, they would be pruned or overwritten, and a mistyped step would cost the run. Raises OSError, or
    CheckpointError without moving anything if the job has no complete checkpoint of `step`.
    """
    # A *draft* is a checkpoint that is not committed yet. Commit a finished one now, so that it can be moved too.
    # Otherwise the restore would commit it, and resume from there.
    try:
        drafts.commit_finished(directory, job)
    except OSError as error:
        if not is_full(error):
            raise
    # A checkpoint without a readable manifest could be this job's too.
    job_checkpoints = [
        checkpoint
        for checkpoint in scan(directory, tensors=False)
        if checkpoint.manifest is None or checkpoint.manifest.job == job
    ]
    if not any(checkpoint.step == step and checkpoint.state == "complete" for checkpoint in job_checkpoints):
        raise CheckpointError(
            f"{directory} has no complete checkpoint of step {step}",
            hint=f"choose another with `zrun resume {job} --step STEP`",
            code=ErrorCode.CHECKPOINT_UNUSABLE,
        )

    later = [checkpoint.path for checkpoint in job_checkpoints if checkpoint.step > step]
    later += {draft.folder for draft, _ in drafts.find_finished(directory, job)} - {*later}  # left by a full disk
    target = directory / CONTROL / f"{SET_ASIDE}{folder_name(step)}.{secrets.token_hex(3)}"
    for path in later:
        get_storage(directory).move(path, target / path.name)
    return target if later else None
