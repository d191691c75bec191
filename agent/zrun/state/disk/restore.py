"""Restores the newest checkpoint that is compatible and intact on every rank.

Each rank loads in place and verifies digests as it reads. If any rank finds damage, all load the next older checkpoint
over it. Any other error is retried, and then ends the attempt.
Training never starts from partly loaded state: either a checkpoint loads everywhere or every rank raises.

The ranks exchange each failure as a reason and an error number, which decides what follows:

    0                     the checkpoint itself is at fault       skip it
    ENOENT                a file is missing                       retry; skip it only if every rank misses a file
    read_errors.STORE     the object store has used its retries   raise UnreadableError
    read_errors.RAISED    a device or the script has raised       retry once, then raise LoadError
    any other             the storage has failed                  retry once, then raise UnreadableError
"""

import errno
import time
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, Final, NamedTuple

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.errors import CheckpointError, DamagedError, LoadError, StoreError, UnreadableError, message_of
from zrun.core.storage import reads
from zrun.core.storage.path import StoragePath, parse_location
from zrun.formats.checkpoint import drafts
from zrun.formats.checkpoint import manifest as manifests
from zrun.formats.checkpoint.directory import claims, mark_damaged, newest_resume_step, scan
from zrun.formats.checkpoint.manifest import Manifest
from zrun.state.components import imported
from zrun.state.components.compatibility import Difference, find_differences
from zrun.state.components.progress import Progress, RestoreResult
from zrun.state.components.train_state import TrainState
from zrun.state.disk import commit, read_errors
from zrun.state.disk.after_load import Incomplete, check_frozen, finish_restore, read_progress
from zrun.state.disk.candidates import CheckpointFolder, find_candidates
from zrun.state.disk.fencing import read_owners
from zrun.state.tensors.reader import CheckpointReader, FrozenMissingError, describe_sources
from zrun.watch.rank.consensus import Consensus

_FRESH_HINT: Final = "start over with --fresh, or select a checkpoint with checkpoint.resume: PATH"

_MISSING_HINT: Final = "mount it, then run `zrun resume`; if they were deleted on purpose, start over with --fresh"

_UNREADABLE_HINT: Final = "nothing is lost; try again later, or move its folder away to resume from an older one"

_MISSING_RETRIES: Final = 5
"""Retries, with doubling delays, while only some ranks find a file. NFS clients cache failed lookups."""


class _Outcome(NamedTuple):
    """How a read has gone on all ranks together. `reason` is None after a success."""

    reason: str | None
    errnos: set[int]
    """The ranks' error numbers other than 0."""


class _Survey(NamedTuple):
    """What rank 0 has found in the storage."""

    candidates: list[CheckpointFolder]
    """The checkpoints in the order in which to try them."""
    started_fresh: bool
    """The newest attempt has started from step 0."""
    missing: str
    """A message if the checkpoints that this job has committed are gone."""


class Restorer:
    """One restore from storage. All ranks must create it and call its methods.

    `allowed` has the keys of `--allow-changed`, in which a checkpoint may differ from the job.
    """

    def __init__(self, consensus: Consensus, job: str, allowed: Collection[str], warn: Callable[[str], None]) -> None:
        self._consensus = consensus
        self._job = job
        self._allowed = frozenset(allowed)
        self._warn = warn
        self._manifest: Manifest | None = None
        """The manifest that `_load` has read last, which spares `_finish` a read. None for an imported checkpoint."""
        self._previewed: Progress | None = None

    def restore(
        self,
        directory: StoragePath,
        start_from: StoragePath | None,
        train_state: TrainState,
        fingerprint: dict[str, Any],
        *,
        ignore_other_jobs: bool,
        committed: int | None = None,
    ) -> RestoreResult:
        """Restore from `directory`, or else from `start_from`.

        `fingerprint` has the job's properties that the checkpoint must match. Another run's checkpoints in `directory`
        are an error, unless `ignore_other_jobs` is set. They are then ignored.

        `committed` is a step that this job has saved in `directory`. Raises CheckpointError if it is set and no
        checkpoint is left.
        """
        candidates, started_fresh = self._candidates(
            directory, start_from, committed, ignore_other_jobs=ignore_other_jobs
        )
        skipped: list[dict[str, str]] = []
        for candidate in candidates:
            reason = self._read_or_skip(candidate, partial(self._load, candidate.place, train_state, fingerprint))
            if reason is None:
                # `insist` retries once, and then raises UnreadableError.
                progress = reads.insist(candidate.path, partial(self._finish, candidate.place, train_state))
                return RestoreResult(progress, candidate.place, skipped, own=candidate.job == self._job)
            skipped.append({"path": candidate.path, "reason": reason})
            self._warn(f"{candidate.place.name} skipped: {reason}")

        # Nothing could be loaded. That is expected if an earlier attempt has started over from step 0, because all
        # checkpoints from before it are then *overtaken*, or abandoned. Otherwise, starting over would lose work.
        may_start_over = started_fresh and all(candidate.state == "overtaken" for candidate in candidates)
        if skipped and not may_start_over:
            listed = "; ".join(f"{parse_location(skip['path']).name}: {skip['reason']}" for skip in skipped)
            raise CheckpointError(
                f"checkpoints exist in {directory}, but none is valid ({listed})",
                hint=_FRESH_HINT,
                code=ErrorCode.CHECKPOINT_UNUSABLE,
            )
        if start_from is not None and not candidates:
            raise CheckpointError(
                f"there is no checkpoint in {start_from}",
                hint="specify a step-N directory or its parent",
                code=ErrorCode.CHECKPOINT_UNUSABLE,
            )
        return RestoreResult(None, None, skipped)

    def preview(
        self, directory: StoragePath, start_from: StoragePath | None, *, ignore_other_jobs: bool
    ) -> Progress | None:
        """Return the progress in the checkpoint that `restore` tries first, or None if no checkpoint is valid.

        Raises UnreadableError on every rank if any cannot tell.
        """
        try:
            candidates, _ = self._candidates(directory, start_from, None, ignore_other_jobs=ignore_other_jobs)
        except UnreadableError:
            raise
        except CheckpointError:  # they are another run's, which `restore` reports
            return None
        for candidate in candidates:
            if self._read_or_skip(candidate, partial(self._read_progress, candidate.place)) is None:
                return self._previewed
        return None

    def _read_progress(self, path: StoragePath) -> _Outcome:
        """Read only a checkpoint's progress, into `_previewed`."""
        try:
            manifest = manifests.read_outline(path, rank=self._consensus.rank)
            with CheckpointReader(path, manifest, self._consensus.rank, self._consensus.world_size) as source:
                self._previewed = read_progress(manifest, source)
        except (OSError, CheckpointError, UnicodeDecodeError) as error:
            return self._agree(str(error), read_errors.transient_errno(error))
        return self._agree(None, 0)

    def _candidates(
        self, directory: StoragePath, start_from: StoragePath | None, committed: int | None, *, ignore_other_jobs: bool
    ) -> tuple[list[CheckpointFolder], bool]:
        """Return rank 0's list of checkpoints, newest first, and whether the newest attempt started from scratch."""
        answer = None
        problem = None
        if self._consensus.rank == 0:
            try:
                answer = reads.retry(
                    partial(self._survey, directory, start_from, committed, ignore_other_jobs=ignore_other_jobs)
                )
            except StoreError as error:
                problem = f"{error} ({error.hint})" if error.hint else str(error)
            except OSError as error:
                problem = f"cannot list {error.filename or directory}: {error.strerror or error}"
        shared, problem = self._consensus.broadcast_from_rank_zero([answer, problem])
        if problem is not None:
            raise UnreadableError(problem)

        # The broadcast goes through JSON, so the _Survey and its candidates arrive as plain lists.
        listed, started_fresh, missing = shared
        if missing:
            raise CheckpointError(f"{missing} ({_MISSING_HINT})")
        candidates = [CheckpointFolder(*fields) for fields in listed]
        foreign = sorted({candidate.job for candidate in candidates if candidate.job is not None} - {self._job})
        if foreign and not ignore_other_jobs:
            raise CheckpointError(
                f"{directory} holds checkpoints of another run, {', '.join(foreign)}",
                hint=_FRESH_HINT,
                code=ErrorCode.CHECKPOINT_UNUSABLE,
            )
        return candidates, started_fresh

    def _survey(
        self, directory: StoragePath, start_from: StoragePath | None, committed: int | None, *, ignore_other_jobs: bool
    ) -> _Survey:
        # First finish what a crash has interrupted: a checkpoint's replacement, or the commit of written files.
        commit.recover_replaced(directory)
        drafts.commit_finished(directory, self._job)
        return _Survey(
            candidates=find_candidates(directory, start_from, self._job, ignore_other_jobs=ignore_other_jobs),
            started_fresh=newest_resume_step(claims(directory)) == 0,
            missing=describe_missing(directory, committed, self._job),
        )

    def _read_or_skip(self, candidate: CheckpointFolder, read: Callable[[], _Outcome]) -> str | None:
        """Call `read` for a candidate, with retries. Return None on success, or else the reason to skip it.

        The reason is the same on every rank.

        Raises CheckpointError if it is intact but incompatible, or if an error may be transient.
        """
        # Rank 0 may have failed to read the manifest already, when it listed the candidates.
        if candidate.transient_errno:
            return self._raise_if_transient(candidate.place, candidate.reason, {candidate.transient_errno})
        if candidate.state != "complete":
            return candidate.reason

        try:
            reason, errnos = read()
        except FrozenMissingError:
            # A checkpoint may omit frozen weights, which are then looked for in other files. That search skips a file
            # that it cannot read, so a passing storage error looks like missing weights.
            time.sleep(reads.PAUSE_S)
            reason, errnos = read()
        for retry in range(_MISSING_RETRIES):
            if not self._should_retry(candidate.place, errnos, retry):
                break
            time.sleep(reads.PAUSE_S * 2**retry)
            reason, errnos = read()
        return self._raise_if_transient(candidate.place, reason, errnos)

    def _should_retry(self, path: StoragePath, errnos: set[int], retries_made: int) -> bool:
        if not errnos or read_errors.STORE in errnos:
            return False
        if retries_made == 0:
            return True
        # One retry is enough, unless a file is missing on only some of the ranks.
        return errnos == {errno.ENOENT} and not self._missing_everywhere(path)

    def _missing_everywhere(self, path: StoragePath) -> bool:
        return all(self._consensus.gather(read_errors.is_incomplete(path)))

    def _raise_if_transient(self, path: StoragePath, reason: str | None, errnos: set[int]) -> str | None:
        """Return `reason` if the checkpoint itself is at fault, and raise CheckpointError if the error may pass.

        Resuming from an older checkpoint would invalidate this one, although it may be intact.
        """
        if errnos == {errno.ENOENT} and self._missing_everywhere(path):
            return reason
        if errnos == {read_errors.RAISED}:
            raise LoadError(f"{path} could not be loaded: {reason}", hint="the checkpoint is kept")
        if errnos:
            raise UnreadableError(f"{path} could not be read: {reason}", _UNREADABLE_HINT)
        return reason

    def _load(self, path: StoragePath, train_state: TrainState, fingerprint: dict[str, Any]) -> _Outcome:
        """Load one checkpoint in place. The ranks agree on the outcome after its manifest, and after its tensors."""
        manifest = None
        failure = None
        mismatches = []
        error_number = 0
        try:
            stored = manifests.read_outline(path, rank=self._consensus.rank)
            # An *imported* checkpoint was converted from another format. `adapt` gives it the script's names and
            # dtypes. zrun's own manifests come back unchanged.
            manifest = imported.adapt(stored, train_state)
            self._manifest = stored if manifest is stored else None
            mismatches = find_differences(train_state.layout(), fingerprint, manifest, self._allowed)
        except (OSError, CheckpointError, UnicodeDecodeError) as error:
            failure = str(error)
            error_number = read_errors.transient_errno(error)
        reason, errnos = self._agree(failure, error_number)
        if reason is not None or manifest is None:
            return _Outcome(reason, errnos)

        # If only weights were imported, components such as the optimizer keep their initial state.
        fresh_components = imported.starts_fresh(manifest, train_state)
        self._check_compatible(
            path, [difference for difference in mismatches if difference.key not in fresh_components]
        )
        # The remaining mismatches are allowed. Each names the parts that must then not be loaded.
        skip = frozenset(name for difference in mismatches for name in difference.skip)
        return self._load_tensors(path, manifest, train_state, skip)

    def _load_tensors(
        self, path: StoragePath, manifest: Manifest, train_state: TrainState, skip: frozenset[str]
    ) -> _Outcome:
        failure = None
        error_number = 0
        damaged = False
        lacking: list[str] = []
        try:
            with CheckpointReader(path, manifest, self._consensus.rank, self._consensus.world_size) as source:
                # During the load, the reader adds the omitted frozen tensors that it cannot find.
                source.lacking = lacking
                train_state.load(source, skip)
        except (OSError, CheckpointError) as error:
            failure = str(error)
            damaged = isinstance(error, DamagedError)
            error_number = read_errors.transient_errno(error)
        except Exception as error:  # from a device or the script's load_state_dict(); the other ranks are waiting
            failure = f"{type(error).__name__}: {message_of(error)}"
            error_number = read_errors.RAISED

        reason, errnos = self._agree(failure, error_number)
        # A failure without an error number means that the checkpoint itself is at fault.
        if reason is not None and not errnos:
            self._mark_if_damaged(path, manifest, reason, damaged=damaged)
        # If the checkpoint omits frozen weights, the ranks check together that none of those is lacking.
        if reason is None and manifest.omitted is not None:
            sources = describe_sources(path, manifest)
            check_frozen(self._consensus, self._allowed, self._warn, Incomplete(str(path), manifest, sources), lacking)
        return _Outcome(reason, errnos)

    def _mark_if_damaged(self, path: StoragePath, manifest: Manifest, reason: str, *, damaged: bool) -> None:
        """Mark a damaged checkpoint, so that retention does not count it and no attempt loads it again."""
        if any(self._consensus.gather(damaged)) and self._consensus.rank == 0:
            try:
                mark_damaged(path, manifest, reason)
            except OSError as error:
                self._warn(f"{path.name} is damaged, but marking it failed: {error}")

    def _agree(self, failure: str | None, error_number: int) -> _Outcome:
        """Combine the failure reasons and transient error numbers of all ranks."""
        outcomes = self._consensus.gather([failure, error_number])
        reasons = "; ".join(f"rank {rank}: {text}" for rank, (text, _) in enumerate(outcomes) if text is not None)
        return _Outcome(reasons or None, {int(number) for _, number in outcomes} - {0})

    def _check_compatible(self, path: StoragePath, mismatches: list[Difference]) -> None:
        """Raise CheckpointError if any rank has a mismatch that `--allow-changed` does not cover."""
        # Merge the mismatches of all ranks. `distinct` returns each different list, with a rank that has it.
        mismatches_of_ranks = self._consensus.distinct([[mismatch.key, mismatch.text] for mismatch in mismatches])
        key_by_text = {text: key for pairs, _ in mismatches_of_ranks for key, text in pairs}
        refused = {text: key for text, key in key_by_text.items() if key not in self._allowed}
        if refused:
            keys = " ".join(f"--allow-changed {key}" for key in sorted(set(refused.values())))
            raise CheckpointError(
                f"{path} does not fit this job: " + "; ".join(refused),
                hint=f"resume anyway with {keys}, or start over with --fresh",
                code=ErrorCode.CHECKPOINT_MISMATCH,
                changed_keys=refused.values(),
            )
        for text in key_by_text:
            self._warn(f"{path.name}: {text} (allowed)")

    def _finish(self, path: StoragePath, train_state: TrainState) -> Progress:
        """Complete the restore of a checkpoint that has loaded on every rank, and return its progress."""
        manifest = self._manifest or manifests.read_outline(path, rank=self._consensus.rank)
        with CheckpointReader(path, manifest, self._consensus.rank, self._consensus.world_size) as source:
            return finish_restore(source, train_state, self._warn)


def describe_missing(directory: StoragePath, committed: int | None, job: str) -> str:
    """Return a message if all checkpoints that this job has committed are gone, else "". Raises OSError.

    A missing mount leaves an empty mount point, where the job would silently start over.
    """
    if committed is None or scan(directory, tensors=False):
        return ""
    owners = read_owners(directory)
    if any(owner not in {job, None} for owner in owners.values()):
        return ""  # another run has taken the directory over, which is reported when this attempt claims it
    question = "which now has none: were they deleted?" if owners else "which is empty now: is it mounted?"
    return f"checkpoints up to step {committed} were saved in {directory}, {question}"
