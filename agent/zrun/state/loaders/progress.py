"""Shows how far a resume has come with the batches that it reads again."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from zrun.core.strings.formatting import format_duration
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
        self._rank.progressed()  # so that the long read is not taken for a hang
        now = time.monotonic()
        if self._first is None:
            self._first = (done, now)
            self._line_at = now
            return
        if self._rank.rank or now < self._line_at + self._pause_s or done >= self._total:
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
    rank.rereading = True
    try:
        yield
    finally:
        rank.rereading = False
