"""Finds steady growth in a series of samples, for the leak detector in growth/.

A job's use of memory is noisy, so a line through its samples would mislead. Instead, a window of time is split into
equal parts, and the lowest sample of each part, its *floor*, must lie above that of the part before.

For example, floors of 10, 12, 14 and 16 GB are steady growth, whatever the peaks between them. Floors of 10, 10, 16 and
16 GB are one jump, and no trend. The *room* is what is left of the resource's limit.
"""

import math
from bisect import bisect_left
from collections.abc import Iterator
from itertools import pairwise
from typing import Final, NamedTuple

_MERGE_EVERY: Final = 100
_RESOLUTION: Final = 20
"""Samples are merged as they age. A point then covers at most 1/_RESOLUTION of its age."""
_WINDOW_RATIO: Final = 1.1
"""The lengths of the windows that are tried differ by at least this factor."""
_LEAST_PACE: Final = 0.4
"""Growth is steady if every part of its window rises by at least this share of the average."""


class Trend(NamedTuple):
    """Steady growth between two points of a `Track`, which are given by their indices."""

    first_point: int
    last_point: int
    began_at: float
    ended_at: float
    per_s: float
    """How fast the amount has grown."""
    remaining_growth: float
    """How much more it will grow if it keeps slowing down as it has; infinite if it does not slow down."""
    room_per_s: float
    """How fast the room has shrunk. It is lower if the growth costs nothing, like mapping pages that exist anyway."""
    initial_headroom: float
    """The room that the growth could take at the beginning, given that peaks of use will recur.

    If 80 GB were free, and each evaluation briefly uses 15 GB on top of the trend, this is 65 GB.
    """

    @property
    def lasted_s(self) -> float:
        return self.ended_at - self.began_at

    @property
    def total_growth(self) -> float:
        return self.per_s * self.lasted_s


class Track:
    """The history of one amount, and of the room that is left for it, in bounded memory.

    A point keeps the lowest amount and the least room of the samples that it stands for. Growth is judged by the
    lowest amount in each part of a window: a leak raises that floor, while evaluations, long batches and workers that
    start over only add peaks.
    """

    def __init__(self) -> None:
        # Parallel lists, with one entry per point, the oldest first.
        self.times: list[float] = []
        self.steps: list[int] = []
        self.used: list[int] = []
        self.room: list[int] = []
        self._merge_at = _MERGE_EVERY

    def add(self, at: float, step: int, used: int, room: int) -> None:
        self.times.append(at)
        self.steps.append(step)
        self.used.append(used)
        self.room.append(room)
        if len(self.times) >= self._merge_at:
            self._merge_old_points()

    def trends(self, last: int, parts: int, least: float) -> Iterator[Trend]:
        """Yield the windows that end at point `last` and grow steadily by at least `least`, the longest first.

        Each window is split into `parts` parts, and so needs at least that many points.
        """
        longest_to_try_s = math.inf
        for first in range(last - parts + 1):
            lasted_s = self.times[last] - self.times[first]
            if lasted_s > longest_to_try_s or self.used[last] - self.used[first] < least:
                continue

            # Skip windows of nearly the same length: after one of 110 s, the next has at most 100 s.
            longest_to_try_s = lasted_s / _WINDOW_RATIO
            trend = self._fit(first, last, parts)
            if trend is not None and trend.total_growth >= least:
                yield trend

    def rise(self, began: float, ended: float, parts: int) -> float:
        """Return how much the floor has risen between two times."""
        bounds = self._split(began, ended, parts)
        before = min(self.used[bounds[0] : bounds[1]], default=0)
        after = min(self.used[bounds[-2] : bounds[-1]], default=0)
        # The two floors are only `parts - 1` parts apart, so their difference is scaled to the whole window.
        return (after - before) * parts / (parts - 1)

    def _split(self, began: float, ended: float, parts: int) -> list[int]:
        """Return the indices at which parts of equal duration begin, followed by the first index after `ended`.

        With points at the times 0, 1, ..., 8, two parts from 0 to 8 give [0, 4, 9]: the slices 0:4 and 4:9.
        """
        starts = [bisect_left(self.times, began + (ended - began) * part / parts) for part in range(parts)]
        return [*starts, bisect_left(self.times, math.nextafter(ended, math.inf))]

    def _fit(self, first: int, last: int, parts: int) -> Trend | None:
        """Return None unless the floor rises from each part of the window to the next."""
        began = self.times[first]
        ended = self.times[last]
        bounds = self._split(began, ended, parts)
        if len(set(bounds)) < len(bounds):
            return None  # a part has no sample

        floors = [min(self.used[start:end]) for start, end in pairwise(bounds)]
        rises = [after - before for before, after in pairwise(floors)]
        average = sum(rises) / len(rises)
        if average <= 0 or min(rises) < _LEAST_PACE * average:
            return None  # there is no growth, or it is uneven, as with a single jump

        part_s = (ended - began) / parts
        per_s = average / part_s
        # Compare the most room in the first part with the most room in the last part.
        room_lost = max(self.room[first : bounds[1]]) - max(self.room[bounds[-2] : last + 1])
        room_per_s = room_lost / len(rises) / part_s

        # Adding the growth so far to a point's room gives the room that it would have had at the window's beginning.
        # A peak that leaves 55 GB, after 10 GB of growth, would have left 65 GB. The growth is counted with `per_s`,
        # as in `Trend.total_growth`, because the leak detector compares the two.
        # The last part is left out: a sudden peak there is an event of its own, and no sign of how much room there was.
        initial_headroom = min(
            self.room[point] + per_s * (self.times[point] - began) for point in range(first, bounds[-2])
        )
        return Trend(
            first_point=first,
            last_point=last,
            began_at=began,
            ended_at=ended,
            per_s=per_s,
            remaining_growth=_extrapolate(rises),
            room_per_s=room_per_s,
            initial_headroom=initial_headroom,
        )

    def _merge_old_points(self) -> None:
        """Merge neighbouring points, so that one that is 200 s old stands for at most 10 s of samples."""
        now = self.times[-1]
        merged = Track()
        for at, step, used, room in zip(self.times, self.steps, self.used, self.room, strict=True):
            # Points are merged if they begin within half of the allowed span. The other half is for the samples after
            # `at` that this point may already stand for, from an earlier merge.
            if merged.times and at - merged.times[-1] < (now - at) / _RESOLUTION / 2:
                merged.used[-1] = min(merged.used[-1], used)
                merged.room[-1] = min(merged.room[-1], room)
            else:
                merged.times.append(at)
                merged.steps.append(step)
                merged.used.append(used)
                merged.room.append(room)

        self.times = merged.times
        self.steps = merged.steps
        self.used = merged.used
        self.room = merged.room
        self._merge_at = len(self.times) + _MERGE_EVERY


def _extrapolate(rises: list[int]) -> float:
    """Sum the rises to come as a geometric series, which is how a cache with random hits fills.

    For example, rises of 8, 4, 2 and 1 have the ratio 1/2, and 1/2 + 1/4 + ... = 1 is still to come.
    """
    # Compare the later half of the rises with the earlier half, which is less noisy than comparing neighbours. In the
    # example, that gives (2 + 1) / (8 + 4) = 1/4 over a distance of two rises, and so 1/2 from one rise to the next.
    half = len(rises) // 2
    distance = len(rises) - half
    ratio: float = (sum(rises[-half:]) / sum(rises[:half])) ** (1 / distance)
    return rises[-1] * ratio / (1 - ratio) if ratio < 1 else math.inf
