"""Keeps the samples of one limit, such as the node's memory, and says which processes have caused a growth in them.

The *room* is what is left of the limit. A *holder* is a rank's processes in one role, such as its loader workers.
warning.py and blame.py decide whether a growth matters.
"""

from bisect import bisect_left
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from zrun.agent.decisions.growth.samples import Holder, Reading, Sample
from zrun.agent.decisions.trend import Track, Trend
from zrun.core.diagnosis.growth import Growth, Role

BLAME_SHARE: Final = 1 / 3
"""A growth is blamed for a failure once it has taken this fraction of the room.

Likewise, the job's processes are blamed for a growth once they account for this fraction of it.
"""
NO_ROOM: Final = 0.03
"""With at most this fraction of its limit left, a resource counts as used up."""
NO_GROWTH: Final = 0.01
"""A change by less than this fraction of the limit is no growth."""
_LEAST_STEPS: Final = 2
"""Each half of a window must have this many steps. Growth within one step or evaluation usually ends with it."""


@dataclass(slots=True)
class LimitHistory:
    """The history of one limit: the total that counts against it, and each holder's share of that.

    A Track has the parallel lists `times`, `steps`, `used` and `room`, whose indices are called *points*. It finds
    Trends, which are windows of steady growth between two points. For a rise from 20 to 60 GB under a limit of 100 GB,
    the `initial_headroom` is 80 GB, and the `total_growth` is 40 GB.
    """

    latest_reading: Reading
    node: str
    pids: Mapping[Holder, int]
    """Each holder's largest process. The detector keeps this up to date."""
    total_track: Track = field(default_factory=Track)
    tracks_by_holder: dict[Holder, Track] = field(default_factory=dict)

    def add(self, sample: Sample, reading: Reading) -> None:
        self.latest_reading = reading
        track = self.total_track
        # A track merges its points as they age, which would blur the growth that has led to the limit. So while the use
        # stays at the limit, no point is added, and only the time of the last one advances.
        is_stuck = len(track.times) > 2 and all(self.is_stuck_at_limit(point, reading.used) for point in (-2, -1))
        if is_stuck and reading.room <= NO_ROOM * reading.limit:
            track.times[-1] = sample.at
            return
        track.add(sample.at, sample.step, reading.used, reading.room)
        for holder in {*self.tracks_by_holder, *reading.shares}:
            # A holder's share has no limit of its own, so its room is given as 0.
            self.tracks_by_holder.setdefault(holder, Track()).add(
                sample.at, sample.step, reading.shares.get(holder, 0), 0
            )

    def is_stuck_at_limit(self, point: int, final_used: int) -> bool:
        """Whether the room was used up at `point`, and the use had already reached about `final_used`.

        A process may swap, retry or hang in that state for a long time before it fails.
        """
        limit = self.latest_reading.limit
        return (
            self.total_track.room[point] <= NO_ROOM * limit
            and self.total_track.used[point] >= final_used - NO_GROWTH * limit
        )

    def describe(self, trend: Trend, room: float, parts: int) -> Growth:
        """Return the report of a trend. `parts` is the number of parts into which its window was split."""
        reading = self.latest_reading
        holders = [reading.holder] if reading.holder is not None else _find_growers(self.tracks_by_holder, trend, parts)
        return Growth(
            resource=reading.resource,
            node=self.node,
            ranks=tuple(sorted(holder.rank for holder in holders)),
            role=holders[0].role if holders else Role.RANK,
            pid=self.pids.get(holders[0], 0) if holders else 0,
            per_s=trend.per_s,
            lasted_s=trend.lasted_s,
            room=max(0, int(room)),
            limit=reading.limit,
            limit_name=reading.limit_name,
            across_steps=spans_steps(self.total_track, trend),
        )


def _find_growers(shares: Mapping[Holder, Track], trend: Trend, parts: int) -> list[Holder]:
    """Return the holder that has grown the most, and those of its role that have grown at least half as much.

    Return an empty list if all holders together explain too little of the trend.
    """
    rises = {holder: track.rise(trend.began_at, trend.ended_at, parts) for holder, track in shares.items()}
    if sum(rises.values()) < BLAME_SHARE * trend.total_growth:
        return []
    largest = max(rises, key=rises.__getitem__)
    alike = [holder for holder, rise in rises.items() if holder.role is largest.role and rise >= rises[largest] / 2]
    return sorted(alike, key=rises.__getitem__, reverse=True)


def spans_steps(track: Track, trend: Trend) -> bool:
    """Whether training made steps in both halves of the trend's window."""
    middle = track.steps[bisect_left(track.times, trend.began_at + trend.lasted_s / 2)]
    return track.steps[trend.first_point] + _LEAST_STEPS <= middle <= track.steps[trend.last_point] - _LEAST_STEPS
