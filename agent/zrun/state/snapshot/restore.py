"""Restores the newest snapshot that is complete for every rank.

If no snapshot can be loaded, the job falls back to the checkpoints on disk. Two kinds of problem raise instead:

- The storage or a device fails. The snapshot may be intact, so the next attempt should try it again.
- Frozen weights that the snapshot omits are no longer in the base model's files. A checkpoint would lack them too.
"""

from collections.abc import Callable, Collection
from typing import Any, NamedTuple

from zrun.core.diagnosis.device_errors import device_error_code
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.errors import CheckpointError, LoadError, message_of
from zrun.core.storage.path import StoragePath
from zrun.state.components.compatibility import find_differences
from zrun.state.components.progress import Progress, RestoreResult
from zrun.state.components.train_state import TrainState
from zrun.state.disk.after_load import Incomplete, check_frozen, finish_restore, read_progress
from zrun.state.snapshot.reader import SnapshotReader
from zrun.state.snapshot.search import Gathered, Snapshot, SnapshotSearch
from zrun.state.tensors.reader import describe_places
from zrun.watch.rank.consensus import Consensus


class _Failure(NamedTuple):
    """Why a load has failed. It is the same on every rank."""

    reason: str
    may_be_transient: bool

    @property
    def is_of_device(self) -> bool:
        """Whether a device has failed. One that has only run out of memory does not count."""
        return device_error_code(self.reason) not in {None, ErrorCode.DEVICE_OOM}


class SnapshotRestorer:
    """One restore from memory. All ranks must create it and call its methods.

    The SnapshotSearch yields the snapshots that all ranks agree to try, and `_try_load` loads one. Wherever the type is
    `Snapshot | str`, the string says why the snapshot is incomplete.
    """

    def __init__(self, consensus: Consensus, job: str, warn: Callable[[str], None], gathered: Gathered) -> None:
        self._consensus = consensus
        self._warn = warn
        self._search = SnapshotSearch(consensus, job, warn, gathered)
        self.has_modified_state = False
        """Whether a load has begun to change the training state. The same on every rank."""

    def restore(
        self,
        directory: StoragePath,
        train_state: TrainState,
        fingerprint: dict[str, Any],
        allowed: Collection[str] = (),
    ) -> RestoreResult | None:
        """Load the newest usable snapshot. Return None if the caller must fall back to disk.

        Raises FrozenMissingError on every rank if omitted tensors cannot be found, unless that change is `allowed`.
        """
        for (key, is_local), snapshot in self._search.candidates(directory):
            # A load is collective, so a rank joins it even if its snapshot is incomplete. It then fails on all.
            failure = self._try_load(snapshot, train_state, fingerprint, allowed)
            if failure is not None and failure.may_be_transient:
                failure = self._try_load(snapshot, train_state, fingerprint, allowed)
            if failure is not None and failure.is_of_device:  # end the attempt, rather than use an older step
                raise LoadError(f"the snapshot of step {key.step} could not be loaded: {failure.reason}")

            if isinstance(snapshot, str):  # the normal result of a fault in the middle of a step or of a snapshot
                self._search.incomplete_reasons.append(f"step {key.step}: {snapshot}")
            elif failure is not None:
                self._warn(f"step {key.step} in memory skipped: {failure.reason}")
            else:
                with self._reader(snapshot) as source:
                    progress = finish_restore(source, train_state, self._warn)
                return RestoreResult(
                    progress,
                    None,
                    tier="memory" if is_local else "peer",
                    has_own_checkpoint=self._search.has_checkpoint,
                )

        if self._search.incomplete_reasons:
            self._warn(f"the snapshots in memory cannot be used, {self._search.incomplete_reasons[0]}")
        return None

    def preview(self, directory: StoragePath) -> Progress | None:
        """Return the progress of the newest snapshot whose manifest all ranks can read, without loading its state."""
        for _, snapshot in self._search.candidates(directory):
            failures = self._gather_failures(_manifest_problem(snapshot))
            if failures is None and not isinstance(snapshot, str):
                with self._reader(snapshot) as source:
                    return read_progress(snapshot.manifest, source)
        return None

    def _try_load(
        self, snapshot: Snapshot | str, train_state: TrainState, fingerprint: dict[str, Any], allowed: Collection[str]
    ) -> _Failure | None:
        """Load a snapshot, but only once every rank has found that it fits."""
        reason = self._gather_failures(_find_misfit(snapshot, train_state, fingerprint))
        if reason is not None:
            return _Failure(reason, may_be_transient=False)
        if isinstance(snapshot, str):  # for the type checker: `_find_misfit` has reported this case
            return _Failure(snapshot, may_be_transient=False)
        return self._load(snapshot, train_state, allowed)

    def _load(self, snapshot: Snapshot, train_state: TrainState, allowed: Collection[str]) -> _Failure | None:
        """Overwrite the training state with the snapshot. If that fails on one rank, all return the failure."""
        own_failure = None
        may_be_transient = False
        self.has_modified_state = True
        # A snapshot may omit frozen tensors. The reader lists those that it cannot find in the base model's files.
        missing_tensors: list[str] = []
        searched_places = ""
        try:
            with self._reader(snapshot) as source:
                source.missing_tensors = missing_tensors
                train_state.load(source)
                searched_places = describe_places(source.model_files.paths)
        except Exception as error:  # the other ranks are waiting, and all can fall back to disk
            own_failure = message_of(error) or type(error).__name__
            # A damaged snapshot would fail again, and a timeout would take as long again. Others get a second try.
            may_be_transient = not isinstance(error, CheckpointError | TimeoutError)

        reason = self._gather_failures(own_failure)
        if reason is not None:
            return _Failure(reason, self._consensus.on_any_rank(may_be_transient))

        # If any rank lacks frozen tensors, this raises on all, unless the user has allowed that.
        origin = Incomplete(f"the snapshot of step {snapshot.key.step}", snapshot.manifest, searched_places)
        check_frozen(self._consensus, allowed, self._warn, origin, missing_tensors)
        return None

    def _reader(self, snapshot: Snapshot) -> SnapshotReader:
        return SnapshotReader(snapshot, self._consensus.rank, self._consensus.world_size)

    def _gather_failures(self, failure: str | None) -> str | None:
        """Exchange the ranks' failures. Return them as one text on every rank, or None if no rank has failed."""
        failed = self._consensus.gather_errors(failure)
        return "; ".join(f"rank {rank}: {text}" for rank, text in failed.items()) or None


def _find_misfit(snapshot: Snapshot | str, train_state: TrainState, fingerprint: dict[str, Any]) -> str | None:
    """Return why the snapshot does not fit the model or the `fingerprint`, which has settings such as the seed."""
    if isinstance(snapshot, str):
        return snapshot
    if (problem := _manifest_problem(snapshot)) is not None:
        return problem
    try:
        mismatches = find_differences(train_state.layout(), fingerprint, snapshot.manifest, frozenset())
    except CheckpointError as error:
        return str(error)
    return "; ".join(mismatch.text for mismatch in mismatches) or None


def _manifest_problem(snapshot: Snapshot | str) -> str | None:
    """Build the snapshot's manifest, which is then cached. Return the reason if that is impossible, and else None."""
    if isinstance(snapshot, str):
        return snapshot
    try:
        _ = snapshot.manifest
    except Exception as error:  # perhaps written by another zrun version; the other ranks are waiting
        return f"{type(error).__name__}: {message_of(error)}"
    return None
