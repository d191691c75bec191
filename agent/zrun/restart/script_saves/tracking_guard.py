"""Keeps the tracker's errors from the script, and tells later attempts that the ledger has missed file operations.

After an error of the storage, the tracking goes on with the next operation. Any other error ends it for the attempt.

Either way the ledger may be outdated: `last.pt` may hold step 200, though its entry says 100. A later attempt still
passes the script that file. But it does not compare the weights with the recorded save, and says that its count of
steps may be too low. missed_files.py finds the files that the record of a save lacks.
"""

import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Final

from zrun.core.diagnosis.script_errors import is_for_script
from zrun.core.guard import Guard, summarize
from zrun.formats.script_saves.history import MISSED
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

MAX_STORAGE_ERRORS: Final = 20
"""The next one ends the tracking. Each has held up the script for a retry, and a mount may be gone for good."""
_RETRY_SHARE: Final = 0.02
"""The share of the training's time that tries to write the ledger may take while the storage fails."""


class TrackingGuard(Guard):
    """The tracker's guard. Until the resume `is_decided`, any error disables it, as a missed read may be the load."""

    def __init__(
        self,
        rank: RankContext,
        ledger: Ledger,
        *,
        paused: Callable[[], AbstractContextManager[None]],
        is_decided: Callable[[], bool],
    ) -> None:
        super().__init__("checkpoint tracking", self._end)
        self._rank = rank
        self._ledger = ledger
        self._paused = paused
        self._is_decided = is_decided
        self._record_guard = Guard("the record of missed file operations", rank.warn)
        self._storage_errors = 0
        self._retry_at: float | None = None

    def absorbs(self, error: BaseException) -> bool:
        if not isinstance(error, OSError) or is_for_script(error) or not self._may_go_on():
            return super().absorbs(error)
        self._storage_errors += 1
        if self._storage_errors == 1:
            self._rank.warn(f"checkpoint tracking has missed a file operation ({summarize(error)}), and goes on")
        self._record(until_end=False)
        return True

    def _may_go_on(self) -> bool:
        return not self.disabled and self._storage_errors < MAX_STORAGE_ERRORS and self._is_decided()

    def _end(self, warning: str) -> None:
        self._rank.warn(warning)
        self._record(until_end=True)

    def _record(self, *, until_end: bool) -> None:
        with self._record_guard, self._paused():
            self._ledger.append(MISSED, step=training_of(self._rank).step, until_end=until_end)
            # The outage may include the ledger, and there may be no further entry to take this one along.
            if not self._ledger.is_written and self._retry_at is None:
                self._retry_at = time.monotonic()
                self._rank.step_listeners.append(self._record_guard.wrap(self._retry))

    def _retry(self, _step: int) -> None:
        if not self._ledger.is_written and (began_at := time.monotonic()) >= (self._retry_at or 0.0):
            self._ledger.flush()
            self._retry_at = began_at + (time.monotonic() - began_at) / _RETRY_SHARE


def warn_of_earlier_end(rank: RankContext, entries: list[Entry]) -> None:
    """Say so if the previous attempt's tracking has ended early, since zrun may then pass no save, or an old one."""
    ends = [entry for entry in entries if entry["event"] == MISSED and entry["until_end"]]
    if rank.rank == 0 and ends and ends[-1]["attempt"] == rank.attempt - 1:
        rank.warn(
            f"the previous attempt's checkpoint tracking had ended after step {ends[-1]['step']}, so zrun may not know "
            "the script's newest save. Check from which one the script resumes"
        )
