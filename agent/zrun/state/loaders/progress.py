"""Shows how far a resume has come with the batches that it reads again, and estimates that time in advance."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from zrun.core.strings.formatting import format_duration
from zrun.state.loaders.pool import Followed
from zrun.watch.rank.context import current_rank

_FIRST_LINE_S: Final = 3.0
_LONGEST_PAUSE_S: Final = 60.0


class RereadProgress:
    """Rank 0 prints a line after a few seconds, and then at growing intervals. The first line gives the `reason`."""

    def __init__(self, total: int, reason: str = "") -> None:
        self._rank = current_rank()
        self._total = total
        self._reason = reason
        self._first: tuple[int, float] | None = None
        """The count and the time after the first batch, which includes the loader's start."""
        self._pause_s = _FIRST_LINE_S
        self._line_at = 0.0

    def advance(self, done: int) -> None:
        """Note that `done` batches have been read."""
        self._rank.report_progress()  # so that the long read is not taken for a hang
        now = time.monotonic()
        if self._first is None:
            self._first = (done, now)
            self._line_at = now
            return
        if self._rank.rank != 0:
            return
        is_line_due = now >= self._line_at + self._pause_s and done < self._total
        if not is_line_due:
            return

        first_done, first_at = self._first
        left_s = (self._total - done) * (now - first_at) / (done - first_done)
        text = f"reading the data again: batch {done:,} of {self._total:,}, about {format_duration(left_s)} left"
        self._rank.say(f"{text} ({self._reason})" if self._reason else text)
        self._reason = ""
        self._line_at = now
        self._pause_s = min(2 * self._pause_s, _LONGEST_PAUSE_S)


@contextmanager
def rereading() -> Iterator[None]:
    """Surround reads whose batches are not trained on."""
    rank = current_rank()
    rank.is_replaying_batches = True
    try:
        yield
    finally:
        rank.is_replaying_batches = False


class RereadTimer:
    """Estimates how long a resume would take to read the batches of this pass over a loader again.

    That is the time that the rank has waited for them, or that its busiest worker has worked, whichever is longer.
    `followed` has the workers' reports of that time. If a resume has made the pass start at batch 500, `earlier_s` is
    the time that the batches before it had taken.
    """

    def __init__(self, earlier_s: float, workers: int, followed: Followed | None) -> None:
        self._earlier_s = earlier_s
        self._workers = workers
        self._followed = followed
        self._last_read_at = 0.0
        self._waited_s = 0.0

    def add_read(self, began_at: float, now: float) -> float:
        """Count a read that has just ended, and return the new estimate."""
        busy_s = self._followed.busy_s if self._followed is not None else None
        # Workers that do not report may have been busy all along, so all the time since the last read counts.
        if self._workers and not busy_s:
            began_at = self._last_read_at or began_at
        self._last_read_at = now
        self._waited_s += now - began_at
        longest_s: float = max([self._waited_s, *(busy_s or ())])
        return self._earlier_s + longest_s
