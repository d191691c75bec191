"""Gives all ranks the same list of checkpoints to resume from. Rank 0 reads the storage, and broadcasts what it finds.

All ranks raise if the storage cannot be listed, has lost the job's checkpoints, or holds those of another run.
"""

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from zrun.core import env
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.errors import CheckpointError, StoreError, UnreadableError
from zrun.core.storage import reads
from zrun.core.storage.path import StoragePath
from zrun.core.strings.commands import quote_command
from zrun.formats.checkpoint import drafts
from zrun.formats.checkpoint.directory import claimed_resume_steps, newest_complete, newest_resume_step, scan
from zrun.state.disk import commit
from zrun.state.disk.candidates import CheckpointFolder, find_candidates
from zrun.state.disk.fencing import read_owners
from zrun.state.disk.write_errors import explain_error, is_full
from zrun.watch.rank.consensus import Consensus

FRESH_HINT: Final = "start over with --fresh, or select a checkpoint with checkpoint.resume: PATH"
_MISSING_HINT: Final = "mount it, then run {resume}; if they were deleted on purpose, start over with --fresh"


class _Survey(NamedTuple):
    """What rank 0 has found in the storage."""

    candidates: list[CheckpointFolder]
    """The checkpoints in the order in which to try them."""
    started_fresh: bool
    """The newest attempt has started from step 0."""
    missing: str
    """A message if the checkpoints that this job has committed are gone."""


def list_on_all_ranks(
    consensus: Consensus,
    job: str,
    directory: StoragePath,
    start_from: StoragePath | None,
    committed: int | None,
    *,
    ignore_other_jobs: bool,
    warn: Callable[[str], None],
) -> tuple[list[CheckpointFolder], bool]:
    """Return the checkpoints in the order in which to try them, and whether the newest attempt started from scratch.

    Those in the job's own `directory` precede those in `start_from`. `committed` is a step that the job is known to
    have saved in `directory`, if any.
    """
    survey = None
    problem = None
    if consensus.rank == 0:
        try:
            survey = reads.retry(
                partial(_survey, job, directory, start_from, committed, warn, ignore_other_jobs=ignore_other_jobs)
            )
        except StoreError as error:
            problem = f"{error} ({error.hint})" if error.hint else str(error)
        except OSError as error:
            problem = f"cannot list {error.filename or directory}: {error.strerror or error}"
            if is_full(error):
                problem = f"cannot complete the newest checkpoint: {explain_error(error, directory)}"
    survey_fields, problem = consensus.broadcast_from_rank_zero([survey, problem])
    if problem is not None:
        raise UnreadableError(problem)

    # The broadcast goes through JSON, so the _Survey and its candidates arrive as plain lists.
    listed, started_fresh, missing = survey_fields
    if missing:
        hint = _MISSING_HINT.format(resume=quote_command("resume", env.get(env.JOB)))
        raise CheckpointError(f"{missing} ({hint})")
    candidates = [CheckpointFolder(*fields) for fields in listed]
    other_jobs = sorted({candidate.job for candidate in candidates if candidate.job is not None} - {job})
    if other_jobs and not ignore_other_jobs:
        raise CheckpointError(
            f"{directory} holds checkpoints of another run, {', '.join(other_jobs)}",
            hint=FRESH_HINT,
            code=ErrorCode.CHECKPOINT_UNUSABLE,
        )
    return candidates, started_fresh


def _survey(
    job: str,
    directory: StoragePath,
    start_from: StoragePath | None,
    committed: int | None,
    warn: Callable[[str], None],
    *,
    ignore_other_jobs: bool,
) -> _Survey:
    # First finish what a crash has interrupted: a checkpoint's replacement, or the commit of written files.
    commit.recover_replaced(directory)
    _commit_draft(directory, job, warn)
    return _Survey(
        candidates=find_candidates(directory, start_from, job, ignore_other_jobs=ignore_other_jobs),
        started_fresh=newest_resume_step(claimed_resume_steps(directory)) == 0,
        missing=describe_missing(directory, committed, job),
    )


def _commit_draft(directory: StoragePath, job: str, warn: Callable[[str], None]) -> None:
    """Commit a finished draft. On a full disk, give it up for an older checkpoint, but never to start over."""
    try:
        drafts.commit_finished(directory, job)
    except OSError as error:
        if not is_full(error) or not newest_complete(directory, job):
            raise
        for draft, _ in drafts.find_finished(directory, job):
            warn(f"{draft.folder.name} skipped: the disk has no space to complete it")


def describe_missing(directory: StoragePath, committed: int | None, job: str) -> str:
    """Return a message if all checkpoints that this job has committed are gone, else "". Raises OSError.

    A missing mount leaves an empty mount point, where the job would silently start over.
    """
    if committed is None or scan(directory, tensors=False):
        return ""
    # Each attempt leaves a claim with its job's id in the directory. Any claim shows that the storage is mounted.
    owners = read_owners(directory)
    if any(owner not in {job, None} for owner in owners.values()):
        return ""  # another run has taken the directory over, which is reported when this attempt claims it
    question = "which now has none: were they deleted?" if owners else "which is empty now: is it mounted?"
    return f"checkpoints up to step {committed} were saved in {directory}, {question}"
