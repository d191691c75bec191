"""Restores the newest checkpoint that is compatible and intact on every rank.

Each rank loads in place and verifies digests as it reads. If any rank finds damage, all load the next older checkpoint
over it. Any other error is retried, and then ends the attempt.
Training never starts from partly loaded state: either a checkpoint loads everywhere or every rank raises.
"""

from collections.abc import Callable, Collection
from functools import partial
from typing import Any

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.errors import CheckpointError, DamagedError, UnreadableError, message_of
from zrun.core.storage import reads
from zrun.core.storage.path import StoragePath, parse_location
from zrun.formats.checkpoint import manifest as manifests
from zrun.formats.checkpoint.directory import mark_damaged
from zrun.formats.checkpoint.manifest import Manifest
from zrun.state.components import imported
from zrun.state.components.compatibility import Difference, find_differences
from zrun.state.components.progress import Progress, RestoreResult
from zrun.state.components.train_state import TrainState
from zrun.state.disk import read_errors
from zrun.state.disk.after_load import Incomplete, check_frozen, finish_restore, read_progress
from zrun.state.disk.listing import FRESH_HINT, list_on_all_ranks
from zrun.state.disk.read_agreement import ReadAgreement, ReadOutcome
from zrun.state.tensors.reader import CheckpointReader, describe_sources
from zrun.watch.rank.consensus import Consensus


class Restorer:
    """One restore from storage. All ranks must create it and call its methods.

    `allowed` has the keys of `--allow-changed`, in which a checkpoint may differ from the job.
    """

    def __init__(self, consensus: Consensus, job: str, allowed: Collection[str], warn: Callable[[str], None]) -> None:
        self._consensus = consensus
        self._agreement = ReadAgreement(consensus)
        """Combines the ranks' failures, and decides whether to retry a checkpoint, to skip it or to raise."""
        self._job = job
        self._allowed = frozenset(allowed)
        self._warn = warn
        self._manifest: Manifest | None = None
        """The manifest that `_load` has read last, which spares `_finish` a read. None for an imported checkpoint."""
        self._previewed_progress: Progress | None = None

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
        candidates, started_fresh = list_on_all_ranks(
            self._consensus,
            self._job,
            directory,
            start_from,
            committed,
            ignore_other_jobs=ignore_other_jobs,
            warn=self._warn,
        )
        skipped: list[dict[str, str]] = []
        for candidate in candidates:
            reason = self._agreement.read_or_skip(
                candidate, partial(self._load, candidate.place, train_state, fingerprint)
            )
            if reason is None:
                progress = reads.read_or_fail_attempt(
                    candidate.path, partial(self._finish, candidate.place, train_state)
                )
                return RestoreResult(progress, candidate.place, skipped, has_own_checkpoint=candidate.job == self._job)
            skipped.append({"path": candidate.path, "reason": reason})
            self._warn(f"{candidate.place.name} skipped: {reason}")

        # Nothing could be loaded. That is expected if an earlier attempt has started over from step 0, because all
        # checkpoints from before it are then *overtaken*, or abandoned. Otherwise, starting over would lose work.
        may_start_over = started_fresh and all(candidate.state == "overtaken" for candidate in candidates)
        if skipped and not may_start_over:
            listed = "; ".join(f"{parse_location(entry['path']).name}: {entry['reason']}" for entry in skipped)
            raise CheckpointError(
                f"checkpoints exist in {directory}, but none is valid ({listed})",
                hint=FRESH_HINT,
                code=ErrorCode.CHECKPOINT_UNUSABLE,
            )
        if start_from is not None and not candidates:
            raise CheckpointError(
                f"there is no checkpoint in {start_from}",
                hint="specify a step-N directory or its parent",
                code=ErrorCode.CHECKPOINT_UNUSABLE,
            )
        return RestoreResult(None, None, skipped)

    def _load(self, path: StoragePath, train_state: TrainState, fingerprint: dict[str, Any]) -> ReadOutcome:
        """Load one checkpoint in place. The ranks agree on the outcome after its manifest, and after its tensors."""
        manifest = None
        own_failure = None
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
            own_failure = str(error)
            error_number = read_errors.transient_errno(error)
        # `reason` is the same on every rank, and is None only if none has failed.
        reason, errnos = self._agreement.agree(own_failure, error_number)
        if reason is not None or manifest is None:
            return ReadOutcome(reason, errnos)

        # If only weights were imported, components such as the optimizer keep their initial state.
        fresh_components = imported.starts_fresh(manifest, train_state)
        self._check_compatible(
            path, [difference for difference in mismatches if difference.key not in fresh_components]
        )
        # The remaining mismatches are allowed. Each names the parts that must then not be loaded.
        names_to_skip = frozenset(name for difference in mismatches for name in difference.names_to_skip)
        return self._load_tensors(path, manifest, train_state, names_to_skip)

    def _load_tensors(
        self, path: StoragePath, manifest: Manifest, train_state: TrainState, names_to_skip: frozenset[str]
    ) -> ReadOutcome:
        """Load the state, except for the parts in `names_to_skip`. No rank raises before all know the outcome."""
        own_failure = None
        error_number = 0
        damaged = False
        missing_tensors: list[str] = []
        try:
            with CheckpointReader(path, manifest, self._consensus.rank, self._consensus.world_size) as source:
                # During the load, the reader adds the omitted frozen tensors that it cannot find.
                source.missing_tensors = missing_tensors
                train_state.load(source, names_to_skip)
        except (OSError, CheckpointError) as error:
            own_failure = str(error)
            damaged = isinstance(error, DamagedError)
            error_number = read_errors.transient_errno(error)
        except Exception as error:  # from a device or the script's load_state_dict(); the other ranks are waiting
            own_failure = f"{type(error).__name__}: {message_of(error)}"
            error_number = read_errors.RAISED

        reason, errnos = self._agreement.agree(own_failure, error_number)
        # A failure without an error number means that the checkpoint itself is at fault.
        if reason is not None and not errnos:
            self._mark_if_damaged(path, manifest, reason, damaged=damaged)
        # If the checkpoint omits frozen weights, the ranks check together that none of those is missing.
        if reason is None and manifest.omitted is not None:
            sources = describe_sources(path, manifest)
            check_frozen(
                self._consensus, self._allowed, self._warn, Incomplete(str(path), manifest, sources), missing_tensors
            )
        return ReadOutcome(reason, errnos)

    def _mark_if_damaged(self, path: StoragePath, manifest: Manifest, reason: str, *, damaged: bool) -> None:
        """Mark a damaged checkpoint, so that retention does not count it and no attempt loads it again."""
        if any(self._consensus.gather(damaged)) and self._consensus.rank == 0:
            try:
                mark_damaged(path, manifest, reason)
            except OSError as error:
                self._warn(f"{path.name} is damaged, but marking it failed: {error}")

    def _check_compatible(self, path: StoragePath, mismatches: list[Difference]) -> None:
        """Raise CheckpointError if any rank has a mismatch that `--allow-changed` does not cover."""
        # Merge the mismatches of all ranks. `gather_distinct` returns each different list, with a rank that has it.
        mismatches_of_ranks = self._consensus.gather_distinct(
            [[mismatch.key, mismatch.text] for mismatch in mismatches]
        )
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

    def preview(
        self, directory: StoragePath, start_from: StoragePath | None, *, ignore_other_jobs: bool
    ) -> Progress | None:
        """Return the progress in the checkpoint that `restore` tries first, or None if no checkpoint is valid.

        Raises UnreadableError on every rank if any cannot tell.
        """
        try:
            candidates, _ = list_on_all_ranks(
                self._consensus,
                self._job,
                directory,
                start_from,
                None,
                ignore_other_jobs=ignore_other_jobs,
                warn=self._warn,
            )
        except UnreadableError:
            raise
        except CheckpointError:  # they are another run's, which `restore` reports
            return None
        for candidate in candidates:
            if self._agreement.read_or_skip(candidate, partial(self._read_progress, candidate.place)) is None:
                return self._previewed_progress
        return None

    def _read_progress(self, path: StoragePath) -> ReadOutcome:
        """Read only a checkpoint's progress, into `_previewed_progress`."""
        try:
            manifest = manifests.read_outline(path, rank=self._consensus.rank)
            with CheckpointReader(path, manifest, self._consensus.rank, self._consensus.world_size) as source:
                self._previewed_progress = read_progress(manifest, source)
        except (OSError, CheckpointError, UnicodeDecodeError) as error:
            return self._agreement.agree(str(error), read_errors.transient_errno(error))
        return self._agreement.agree(None, 0)
