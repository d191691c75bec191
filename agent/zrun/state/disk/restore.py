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

`check_frozen`, `finish_restore` and `read_progress` also serve the restore from a snapshot.
"""

import errno
import time
from collections.abc import Callable, Collection
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import Any, Final, NamedTuple

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.errors import CheckpointError, DamagedError, LoadError, StoreError, UnreadableError, message_of
from zrun.core.storage import reads
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath, parse_location
from zrun.core.strings.formatting import format_list
from zrun.formats.checkpoint import drafts
from zrun.formats.checkpoint import manifest as manifests
from zrun.formats.checkpoint.manifest import (
    MANIFEST,
    Manifest,
    claims,
    mark_damaged,
    newest_resume_step,
    scan,
    without_rank,
)
from zrun.state.components import imported
from zrun.state.components.compatibility import Difference, find_differences
from zrun.state.components.progress import Progress, RestoreResult
from zrun.state.components.train_state import TrainState
from zrun.state.disk import commit, read_errors
from zrun.state.disk.fencing import list_archives, read_owners
from zrun.state.tensors.reader import RANKS, CheckpointReader, FrozenMissingError, describe_sources
from zrun.state.tensors.values import decode
from zrun.watch.rank.consensus import Consensus

_FRESH_HINT: Final = "start over with --fresh, or select a checkpoint with checkpoint.resume: PATH"

_MISSING_HINT: Final = "mount it, then run `zrun resume`; if they were deleted on purpose, start over with --fresh"

_UNREADABLE_HINT: Final = "nothing is lost; try again later, or move its folder away to resume from an older one"

_FROZEN: Final = "frozen"
"""The `--allow-changed` key for frozen tensors that a checkpoint omits."""

_MISSING_RETRIES: Final = 5
"""Retries, with doubling delays, while only some ranks find a file. NFS clients cache failed lookups."""
_OWN_NAMES: Final = {
    "progress": "run.state",
    "data/sampler": "the state of the sampler",
    "extra:trainer-loop": "the loss since the last log line",
    "extra:fit-loop": "the logged metrics",
    "extra:trainer-attributes": "attributes of the trainer, its model or its callbacks",
    "extra:fit-tensors": "attributes of the module or its callbacks",
}
"""How a warning words the keys of zrun's own parts of the state."""
_UNREPORTED_PREFIXES: Final = ("rng/", "hook/", "arrival/", "extra:trainer-data", "extra:fit-data", "extra:fit-hooks")
"""Keys omitted from the warning about per-rank values: rank 0's copy is either never used or always used."""
_Outcome = tuple[str | None, set[int]]
"""Why a read has failed, or None, and the numbers of all ranks' transient errors. It is the same on every rank."""


class CheckpointFolder(NamedTuple):
    """One checkpoint folder, as rank 0 saw it; `reason` says why it cannot be used, if so."""

    path: str
    state: str
    """Only "complete" can be loaded. "overtaken" means that a later attempt has resumed from an earlier step."""
    reason: str
    job: str | None
    trouble: int = 0
    """The number of a transient error that rank 0 got; see zrun.state.disk.read_errors."""

    @property
    def place(self) -> StoragePath:
        return parse_location(self.path)


class Restorer:
    """One restore from storage. All ranks must create it and call its methods."""

    def __init__(self, consensus: Consensus, job: str, allowed: Collection[str], warn: Callable[[str], None]) -> None:
        self._consensus = consensus
        self._job = job
        self._allowed = frozenset(allowed)
        self._warn = warn
        self._manifest: Manifest | None = None
        """The manifest of the checkpoint that was loaded last, unless it is an imported one."""
        self._previewed: Progress | None = None

    def restore(
        self,
        directory: StoragePath,
        start_from: StoragePath | None,
        train_state: TrainState,
        fingerprint: dict[str, Any],
        *,
        others: bool,
        committed: int | None = None,
    ) -> RestoreResult:
        """Restore from `directory`, or else from `start_from`.

        With `others`, checkpoints of other runs in `directory` are ignored. Without it, they are an error.

        `committed` is a step that this job has saved in `directory`. Raises CheckpointError if it is set and no
        checkpoint is left.
        """
        candidates, started_fresh = self._candidates(directory, start_from, committed, others=others)
        skipped: list[dict[str, str]] = []
        for candidate in candidates:
            reason = self._try(candidate, partial(self._load, candidate.place, train_state, fingerprint))
            if reason is None:
                # `insist` retries once, and then raises UnreadableError.
                progress = reads.insist(candidate.path, partial(self._finish, candidate.place, train_state))
                return RestoreResult(progress, candidate.place, skipped, own=candidate.job == self._job)
            skipped.append({"path": candidate.path, "reason": reason})
            self._warn(f"{candidate.place.name} skipped: {reason}")

        # Starting from step 0 is right only if the newest attempt did so too, and thereby overtook all checkpoints.
        if skipped and not (started_fresh and all(candidate.state == "overtaken" for candidate in candidates)):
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

    def preview(self, directory: StoragePath, start_from: StoragePath | None, *, others: bool) -> Progress | None:
        """Return the progress in the checkpoint that `restore` tries first, or None if no checkpoint is valid.

        Raises UnreadableError on every rank if any cannot tell.
        """
        try:
            candidates, _ = self._candidates(directory, start_from, None, others=others)
        except UnreadableError:
            raise
        except CheckpointError:  # they are another run's, which `restore` reports
            return None
        for candidate in candidates:
            if self._try(candidate, partial(self._read_progress, candidate.place)) is None:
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
        self, directory: StoragePath, start_from: StoragePath | None, committed: int | None, *, others: bool
    ) -> tuple[list[CheckpointFolder], bool]:
        """Return rank 0's list of checkpoints, newest first, and whether the newest attempt started from scratch."""

        def survey() -> list[Any]:
            # First finish what a crash has interrupted: a checkpoint's replacement, or the commit of written files.
            commit.recover_replaced(directory)
            drafts.commit_finished(directory, self._job)
            return [
                _find_candidates(directory, start_from, self._job, others=others),
                newest_resume_step(claims(directory)) == 0,
                describe_missing(directory, committed, self._job),
            ]

        answer = None
        problem = None
        if self._consensus.rank == 0:
            try:
                answer = reads.retry(survey)
            except StoreError as error:
                problem = f"{error} ({error.hint})" if error.hint else str(error)
            except OSError as error:
                problem = f"cannot list {error.filename or directory}: {error.strerror or error}"
        shared, problem = self._consensus.broadcast_from_rank_zero([answer, problem])
        if problem is not None:
            raise UnreadableError(problem)

        listed, started_fresh, missing = shared
        if missing:
            raise CheckpointError(f"{missing} ({_MISSING_HINT})")
        candidates = [CheckpointFolder(*fields) for fields in listed]
        foreign = sorted({candidate.job for candidate in candidates if candidate.job is not None} - {self._job})
        if foreign and not others:
            raise CheckpointError(
                f"{directory} holds checkpoints of another run, {', '.join(foreign)}",
                hint=_FRESH_HINT,
                code=ErrorCode.CHECKPOINT_UNUSABLE,
            )
        return candidates, started_fresh

    def _try(self, candidate: CheckpointFolder, read: Callable[[], _Outcome]) -> str | None:
        """Call `read` for a candidate, with retries. Return None on success, or else the reason to skip it.

        The reason is the same on every rank.

        Raises CheckpointError if it is intact but incompatible, or if an error may be transient.
        """
        if candidate.trouble:
            return self._raise_if_transient(candidate.place, candidate.reason, {candidate.trouble})
        if candidate.state != "complete":
            return candidate.reason

        try:
            reason, errnos = read()
        except FrozenMissingError:  # the search for frozen weights passes over a file that it cannot read
            time.sleep(reads.PAUSE_S)
            reason, errnos = read()
        for retry in range(_MISSING_RETRIES):
            if not errnos or read_errors.STORE in errnos:
                break
            # One retry is enough, unless a file is missing on only some of the ranks.
            if retry and (errnos != {errno.ENOENT} or self._missing_everywhere(candidate.place)):
                break
            time.sleep(reads.PAUSE_S * 2**retry)
            reason, errnos = read()
        return self._raise_if_transient(candidate.place, reason, errnos)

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
            # An imported checkpoint gets the script's names and dtypes. zrun's own manifests come back unchanged.
            manifest = imported.adapt(stored, train_state)
            self._manifest = stored if manifest is stored else None
            mismatches = find_differences(train_state.layout(), fingerprint, manifest, self._allowed)
        except (OSError, CheckpointError, UnicodeDecodeError) as error:
            failure = str(error)
            error_number = read_errors.transient_errno(error)
        reason, errnos = self._agree(failure, error_number)
        if reason is not None or manifest is None:
            return reason, errnos

        # If only weights were imported, components such as the optimizer keep their initial state.
        fresh_components = imported.starts_fresh(manifest, train_state)
        self._check_compatible(
            path, [difference for difference in mismatches if difference.key not in fresh_components]
        )
        # The remaining mismatches are allowed. Each names the parts that must then not be loaded.
        skip = frozenset(name for difference in mismatches for name in difference.skip)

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
        if reason is not None and not errnos:
            self._mark(path, manifest, reason, damaged=damaged)
        if reason is None and manifest.omitted is not None:
            sources = describe_sources(path, manifest)
            check_frozen(self._consensus, self._allowed, self._warn, Incomplete(str(path), manifest, sources), lacking)
        return reason, errnos

    def _mark(self, path: StoragePath, manifest: Manifest, reason: str, *, damaged: bool) -> None:
        """Mark a damaged checkpoint, so that retention does not count it and no attempt loads it again."""
        if any(self._consensus.gather(damaged)) and self._consensus.rank == 0:
            try:
                mark_damaged(path, manifest, reason)
            except OSError as error:
                self._warn(f"{path.name} is damaged, but marking it failed: {error}")

    def _agree(self, failure: str | None, trouble: int) -> _Outcome:
        """Combine the failure reasons and transient error numbers of all ranks."""
        outcomes = self._consensus.gather([failure, trouble])
        reasons = "; ".join(f"rank {rank}: {text}" for rank, (text, _) in enumerate(outcomes) if text is not None)
        return reasons or None, {int(number) for _, number in outcomes} - {0}

    def _check_compatible(self, path: StoragePath, mismatches: list[Difference]) -> None:
        """Raise CheckpointError if any rank has a mismatch that `--allow-changed` does not cover."""
        seen = self._consensus.distinct([[mismatch.key, mismatch.text] for mismatch in mismatches])
        texts = {text: key for pairs, _ in seen for key, text in pairs}
        refused = {text: key for text, key in texts.items() if key not in self._allowed}
        if refused:
            keys = " ".join(f"--allow-changed {key}" for key in sorted(set(refused.values())))
            raise CheckpointError(
                f"{path} does not fit this job: " + "; ".join(refused),
                hint=f"resume anyway with {keys}, or start over with --fresh",
                code=ErrorCode.CHECKPOINT_MISMATCH,
                changed_keys=refused.values(),
            )
        for text in texts:
            self._warn(f"{path.name}: {text} (allowed)")

    def _finish(self, path: StoragePath, train_state: TrainState) -> Progress:
        manifest = self._manifest or manifests.read_outline(path, rank=self._consensus.rank)
        with CheckpointReader(path, manifest, self._consensus.rank, self._consensus.world_size) as source:
            return finish_restore(source, train_state, self._warn)


def describe_missing(directory: StoragePath, committed: int | None, job: str) -> str:
    """Return a message if all checkpoints that this job has committed are gone, else "". Raises OSError.

    A missing mount leaves an empty mount point, where the job would silently start over. A takeover by another run is
    reported by the claim instead.
    """
    if committed is None or scan(directory, tensors=False):
        return ""
    owners = read_owners(directory)
    if any(owner not in {job, None} for owner in owners.values()):
        return ""
    question = "which now has none: were they deleted?" if owners else "which is empty now: is it mounted?"
    return f"checkpoints up to step {committed} were saved in {directory}, {question}"


# Shared with the restore from a snapshot


class Incomplete(NamedTuple):
    """A checkpoint or snapshot that omits frozen tensors. `name` and `sources` are for messages."""

    name: str
    manifest: Manifest
    sources: str


def check_frozen(
    consensus: Consensus, allowed: Collection[str], warn: Callable[[str], None], saved: Incomplete, lacking: list[str]
) -> None:
    """Raise FrozenMissingError on every rank if any lacks omitted tensors, unless that is allowed.

    A save may hold only the checksums of frozen weights. `lacking` names those that this rank could find nowhere.

    An older state would be no better, and training on from it would make this one invalid.
    """
    seen = consensus.distinct(format_list([name.removeprefix("model/") for name in sorted(set(lacking))], 3))
    names = next((names for names, _ in seen if names), None)
    if names is None:
        return

    mismatch = "differ from the saved ones"
    if saved.manifest.world_size != consensus.world_size:
        mismatch += f", or are not sharded as by the {saved.manifest.world_size} ranks that saved"
    text = f"the frozen weights that the script has built {mismatch} ({names})"
    if _FROZEN in allowed:
        warn(f"{saved.name.rpartition('/')[2]}: {text} (allowed)")
        return
    raise FrozenMissingError(
        f"{saved.name} does not fit this job: {text}. It has only their checksums, and {saved.sources}",
        hint="give the script the same base model and seed as before, "
        f"or keep the new weights with --allow-changed {_FROZEN}",
        code=ErrorCode.CHECKPOINT_MISMATCH,
        changed_keys=[_FROZEN],
    )


def finish_restore(source: CheckpointReader, train_state: TrainState, warn: Callable[[str], None]) -> Progress:
    """Call once all ranks have loaded. Warns if a new world size replaces per-rank values by rank 0's."""
    for warning in train_state.resume(source):
        warn(warning)
    if not source.same_world and (own := _per_rank_names(source.manifest)):
        listed = format_list(own, 8)
        warn(f"saved by {source.manifest.world_size} ranks with different values; rank 0's are used: {listed}")
    return read_progress(source.manifest, source)


def read_progress(manifest: Manifest, source: CheckpointReader) -> Progress:
    """Return the training progress stored in a checkpoint."""
    saved = decode(source.values["progress"], source.whole)
    return Progress(
        step=manifest.step,
        cursor=manifest.cursor,
        batch=manifest.batch,
        run_state=saved["run_state"],
        quarantined=saved["quarantined"],
        strategy=manifest.strategy,
    )


def _per_rank_names(manifest: Manifest) -> list[str]:
    """Return the names of the values and tensors that differed between ranks."""
    values = {key for rank in manifest.values.get(RANKS, {}).values() for key in rank}
    tensors = {whole for name in manifest.tensors if (whole := without_rank(name)) != name}

    unreported = [*_UNREPORTED_PREFIXES]
    if "training" in manifest.fingerprint:  # a framework's position has each rank's own clock
        unreported.append("progress")
    if "dataloader" in manifest.cursor:  # its feeder reports what the data loses
        unreported.append("data/sampler")
    return sorted({_name_for_user(key) for key in values | tensors if not key.startswith(tuple(unreported))})


def _name_for_user(key: str) -> str:
    for part, name in _OWN_NAMES.items():
        if key == part or key.startswith(f"{part}/"):
            return name
    return key.removeprefix("extra:")


# Listing the checkpoints, on rank 0


def _find_candidates(
    directory: StoragePath, start_from: StoragePath | None, job: str, *, others: bool
) -> list[CheckpointFolder]:
    """List the candidates in both locations, once more if a file is unreadable or missing. Raises OSError.

    With `others`, only this job's checkpoints are taken from `directory`.
    """

    def look() -> list[CheckpointFolder]:
        candidates = _scan_candidates(directory, job if others else None)
        if start_from is not None:
            for place in _resolve_locations(start_from, directory, job):
                candidates += _scan_candidates(place)
        return candidates

    candidates = look()
    newer_than_complete = takewhile(lambda candidate: candidate.state != "complete", candidates)
    if any(candidate.trouble for candidate in newer_than_complete):
        time.sleep(reads.PAUSE_S)
        candidates = look()
    return candidates


def _resolve_locations(start_from: StoragePath, directory: StoragePath, job: str) -> list[StoragePath]:
    """Return the possible locations of the checkpoint that the job starts from.

    If it was in the job's own directory, an attempt that ended before its first save has archived it.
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


def _scan_candidates(folder: StoragePath, own: str | None = None) -> list[CheckpointFolder]:
    """The checkpoints in a folder, or the folder itself if it is one; with `own`, that job's only."""
    if get_storage(folder).exists(folder / MANIFEST):
        checkpoints = [
            checkpoint for checkpoint in scan(folder.parent, tensors=False) if checkpoint.path.name == folder.name
        ]
        if not checkpoints:
            return [CheckpointFolder(str(folder), "complete", "", None)]
    else:
        checkpoints = scan(folder, tensors=False)

    candidates = []
    for checkpoint in checkpoints:
        job = checkpoint.manifest.job if checkpoint.manifest else None
        if own is not None and job != own:
            continue

        trouble = 0
        if checkpoint.trouble:
            trouble = read_errors.transient_errno(checkpoint.trouble)
        elif checkpoint.missing:
            trouble = errno.ENOENT
        candidates.append(CheckpointFolder(str(checkpoint.path), checkpoint.state, checkpoint.reason, job, trouble))
    return candidates
