"""Derives a hang timeout from the rate of collectives, for scripts that report no steps.

Inference and custom update rules have no optimizer steps, so the whole run looks like setup, which has a long timeout.
A busy rank may really be in setup, so the derived timeout applies only to idle time.
"""

import math
from dataclasses import dataclass
from typing import Final

from zrun.core.ipc.rows import RankRow
from zrun.decisions.hang.gaps import Gap
from zrun.decisions.hang.timeouts import FACTOR, PHASE_FLOOR_S, WARM_FLOOR_S, Limit, format_seconds

IDLE_CPU: Final = 0.05
"""In cores. A process that only waits uses less."""
_MIN_COLLECTIVES: Final = 20
"""The minimum number of collectives that indicates a loop."""
_MIN_BEATS: Final = 5
"""Reports with new collectives that indicate a loop. The initial weight broadcast may span one or two."""
_REPORT_INTERVAL_S: Final = 0.9
"""Reports arrive once per second."""


@dataclass(slots=True)
class CollectiveRate:
    """Learns how long one rank may go without a new collective.

    A *beat* is a report that shows new collectives. The longest time between two beats stands in for the step time.
    """

    _collectives: int = 0
    _beats: int = 0
    _beat_at: float = -math.inf
    _longest_gap_s: float = 0.0

    def record(self, row: RankRow, now: float) -> None:
        """Record the latest heartbeat of a rank that has reported no step."""
        # Reports that follow each other within a second make only one beat, so that a short burst is no loop.
        if row.collectives_entered > self._collectives and now - self._beat_at >= _REPORT_INTERVAL_S:
            if self._beats:
                self._longest_gap_s = max(self._longest_gap_s, now - self._beat_at)
            self._collectives = row.collectives_entered
            self._beats += 1
            self._beat_at = now

    def skip(self, gap: Gap) -> None:
        self._beat_at = gap.skip(self._beat_at)

    def limit(self) -> Limit | None:
        """Return how long this rank may idle while others wait, or None after too few collectives."""
        if self._collectives < _MIN_COLLECTIVES:
            return None

        # After only a few beats, the rank may still be in its set-up, and gets the longer minimum: 60 s instead of 8 s.
        seconds = max(WARM_FLOOR_S if self._beats >= _MIN_BEATS else PHASE_FLOOR_S, FACTOR * self._longest_gap_s)
        longest_gap = format_seconds(self._longest_gap_s)
        source = f"no steps reported; {self._collectives} collectives ran, at most {longest_gap} apart"
        return Limit("setup", seconds, source)
