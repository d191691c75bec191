"""Keeps the *gaps* of an attempt: the times in which zrun did not run, or the whole job was suspended.

A rank's heartbeat says how long ago it has made progress, and that includes any gap since. But the ranks were probably
suspended too, as by `scontrol suspend` or `docker pause`, so a gap counts towards no stall and teaches no limit.
"""

from collections import deque
from typing import Final, NamedTuple

SHORTEST_GAP_S: Final = 5.0
"""Agents report once per second. If a node has not been heard for longer than this, its agent or the coordinator has
not run.
"""
_MAX_GAPS: Final = 1024
"""Enough for the longest wait of a job that a gang scheduler suspends every few seconds."""


class Gap(NamedTuple):
    """Times are on the job machine's clock."""

    began_at: float
    ended_at: float

    @property
    def seconds(self) -> float:
        return self.ended_at - self.began_at

    def skip(self, at: float) -> float:
        """Move a time from before the gap forward, so that the gap does not add to its age."""
        return at if at >= self.ended_at else min(at + self.seconds, self.ended_at)


class Gaps:
    def __init__(self) -> None:
        self._gaps: deque[Gap] = deque(maxlen=_MAX_GAPS)
        self.total_s = 0.0

    def add(self, began_at: float, ended_at: float) -> Gap:
        """Record the newest gap, and return the part of it that was not yet known."""
        if self._gaps:
            began_at = max(began_at, self._gaps[-1].ended_at)
        gap = Gap(min(began_at, ended_at), ended_at)
        self._gaps.append(gap)
        self.total_s += gap.seconds
        return gap

    def seconds_in(self, age_s: float, now: float) -> float:
        """Return how much of the last `age_s` seconds lies in gaps."""
        since = now - age_s
        seconds = 0.0
        for gap in reversed(self._gaps):
            if gap.ended_at <= since:
                break
            seconds += gap.ended_at - max(gap.began_at, since)
        return seconds
