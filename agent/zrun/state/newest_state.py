"""Loads a job's newest state at the start of an attempt: a snapshot if one is usable, or else a checkpoint."""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.errors import CheckpointError
from zrun.core.storage.path import StoragePath, parse_location
from zrun.state.components.progress import Progress, RestoreResult
from zrun.state.components.train_state import TrainState
from zrun.state.disk.listing import describe_missing
from zrun.state.disk.restore import Restorer
from zrun.state.snapshot.restore import SnapshotRestorer
from zrun.state.snapshot.search import Gathered
from zrun.watch.rank.consensus import Consensus


class NewestState:
    """The part of a Checkpointer that restores. `preview` and `restore` are collective.

    Their argument `resume` is "auto", "never", or the path of a checkpoint or of a directory of checkpoints.
    """

    def __init__(
        self,
        directory: StoragePath,
        consensus: Consensus,
        *,
        job: str,
        fresh: bool,
        allow_changed: Sequence[str],
        committed: int | None,
        warn: Callable[[str], None],
    ) -> None:
        self.directory = directory
        self._consensus = consensus
        self._job = job
        self._warn = warn
        self.fresh = fresh
        """Snapshots and other runs' checkpoints are ignored."""
        self._allowed = frozenset(allow_changed)
        """The mismatches with a checkpoint that the user accepts."""
        self._committed = committed
        """The newest step that this job is known to have saved here."""

        self.starts_elsewhere = False
        """The job starts fresh or from another directory, so other runs' checkpoints here are archived."""
        self._gathered: Gathered = {}
        """The snapshots that `preview` has assembled from several nodes, so that `restore` need not do it again."""
        self.resumed_step: int | None = None
        """The step of the checkpoint that this attempt has resumed from, which pruning must keep."""

    def preview(self, resume: str) -> Progress | None:
        """Return the progress that `restore` would, without loading anything."""
        if resume == "never":
            return None
        starts_elsewhere = self.fresh or resume != "auto"
        if not starts_elsewhere:
            # A preview discards the snapshots' warnings, which are left to `restore`.
            snapshots = SnapshotRestorer(self._consensus, self._job, lambda _: None, self._gathered)
            if (progress := snapshots.preview(self.directory)) is not None:
                return progress

        restorer = Restorer(self._consensus, self._job, self._allowed, self._warn_on_rank_zero)
        folder = None if resume == "auto" else parse_location(resume)
        return restorer.preview(self.directory, folder, ignore_other_jobs=starts_elsewhere)

    def restore(self, train_state: TrainState, resume: str, fingerprint: dict[str, Any]) -> RestoreResult:
        """Load into `train_state`. The `fingerprint` has the properties that must be unchanged, such as the seed."""
        started = time.monotonic()
        self.starts_elsewhere = self.fresh or resume != "auto"
        if resume == "never":
            return RestoreResult(None, None)

        gathered, self._gathered = self._gathered, {}
        snapshots = SnapshotRestorer(self._consensus, self._job, self._warn_on_rank_zero, gathered)
        if not self.starts_elsewhere:
            restored = snapshots.restore(self.directory, train_state, fingerprint, self._allowed)
            if restored is not None:
                self._warn_if_missing()
                return replace(restored, seconds=time.monotonic() - started)

        restorer = Restorer(self._consensus, self._job, self._allowed, self._warn_on_rank_zero)
        folder = None if resume == "auto" else parse_location(resume)
        result = restorer.restore(
            self.directory,
            folder,
            train_state,
            fingerprint,
            ignore_other_jobs=self.starts_elsewhere,
            committed=None if self.starts_elsewhere else self._committed,
        )
        # A failed load has overwritten some tensors, so the script cannot even start from its initial weights.
        if result.progress is None and snapshots.has_modified_state:
            raise CheckpointError(
                f"a snapshot was only partly loaded, and {self.directory} has no checkpoint to fall back to",
                hint="launch the job again to start from step 0",
                code=ErrorCode.CHECKPOINT_UNUSABLE,
            )

        # Only this directory is pruned, so a checkpoint from elsewhere needs no protection.
        if result.path is not None and result.path.parent == self.directory and result.progress is not None:
            self.resumed_step = result.progress.step
        return replace(result, seconds=time.monotonic() - started)

    def _warn_if_missing(self) -> None:
        """Warn if the checkpoints have vanished.

        A resume from memory loses nothing, but with a missing mount, later saves would go to the wrong disk.
        """
        if self._consensus.rank == 0:
            with suppress(OSError):
                if message := describe_missing(self.directory, self._committed, self._job):
                    self._warn_on_rank_zero(message)

    def _warn_on_rank_zero(self, text: str) -> None:
        if self._consensus.rank == 0:
            self._warn(text)
