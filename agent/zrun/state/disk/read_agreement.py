"""Has all ranks agree on what follows a failed read of a checkpoint: a retry, an older checkpoint, or an error.

The ranks exchange each failure as a reason and an error number, which decides what follows:

    0                     the checkpoint itself is at fault       skip it
    ENOENT                a file is missing                       retry; skip it only if every rank misses a file
    read_errors.STORE     the object store has used its retries   raise UnreadableError
    read_errors.RAISED    a device or the script has raised       retry once, then raise LoadError
    any other             the storage has failed                  retry once, then raise UnreadableError
"""

import errno
import time
from collections.abc import Callable
from typing import Final, NamedTuple

from zrun.core.errors import LoadError, UnreadableError
from zrun.core.storage import reads
from zrun.core.storage.path import StoragePath
from zrun.state.disk import read_errors
from zrun.state.disk.candidates import CheckpointFolder
from zrun.state.tensors.reader import FrozenMissingError
from zrun.watch.rank.consensus import Consensus

_UNREADABLE_HINT: Final = "nothing is lost; try again later, or move its folder away to resume from an older one"
_MISSING_RETRIES: Final = 5
"""Retries, with doubling delays, while only some ranks find a file. NFS clients cache failed lookups."""


class ReadOutcome(NamedTuple):
    """How a read has gone on all ranks together. `reason` is None after a success."""

    reason: str | None
    errnos: set[int]
    """The ranks' error numbers other than 0."""


class ReadAgreement:
    """Gives every rank the same answer. All ranks must call its methods together."""

    def __init__(self, consensus: Consensus) -> None:
        self._consensus = consensus

    def agree(self, failure: str | None, error_number: int) -> ReadOutcome:
        """Combine the failure reasons and error numbers of all ranks. A rank that has succeeded gives None and 0."""
        outcomes = self._consensus.gather([failure, error_number])
        reasons = "; ".join(f"rank {rank}: {text}" for rank, (text, _) in enumerate(outcomes) if text is not None)
        return ReadOutcome(reasons or None, {int(number) for _, number in outcomes} - {0})

    def read_or_skip(self, candidate: CheckpointFolder, read: Callable[[], ReadOutcome]) -> str | None:
        """Call `read` for a candidate, with retries. Return None on success, or else the reason to skip it.

        `read` reads on this rank, and returns the result of `agree`.

        Raises CheckpointError if the checkpoint is intact but incompatible, or if an error may be transient.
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
            # that it cannot read, so a transient storage error looks like missing weights.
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
