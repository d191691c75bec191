"""Tells later attempts that an error has ended the tracking of the script's saves.

The script goes on saving, so the ledger becomes outdated: `last.pt` may hold step 900, though its entry says 100. A
later attempt still passes the script the newest save that it knows. But it compares no weights with that save, does
not continue its count of steps, and does not take it for cut off because the ledger lacks one of its files.
"""

import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Final

from zrun.core.guard import Guard
from zrun.formats.script_saves.history import TRACKING_ENDED
from zrun.formats.script_saves.ledger import Ledger
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

_RETRY_S: Final = 10.0
"""Each try may hold up the training while the storage fails."""


class TrackingEnd:
    """Writes the ledger's entry. The error is often an outage, and the tracker appends nothing more, so it retries."""

    def __init__(self, rank: RankContext, ledger: Ledger, paused: Callable[[], AbstractContextManager[None]]) -> None:
        self._rank = rank
        self._ledger = ledger
        self._paused = paused
        self._guard = Guard("the record of the tracking's end", rank.warn)
        self._retry_at = 0.0

    def record(self, warning: str) -> None:
        self._rank.warn(warning)
        with self._guard, self._paused():
            self._ledger.append(TRACKING_ENDED, step=training_of(self._rank).step)
            if not self._ledger.is_written:
                self._rank.step_listeners.append(self._guard.wrap(self._retry))

    def _retry(self, _step: int) -> None:
        if not self._ledger.is_written and time.monotonic() >= self._retry_at:
            self._ledger.flush()
            self._retry_at = time.monotonic() + _RETRY_S
