"""Decides whether a job's use of memory, files or /dev/shm is growing towards a limit.

A leak ends a job hours after it began, with an error that does not point to it. monitor/growth.py therefore passes
samples to a GrowthDetector, which warns in advance and names suspects after a failure. A resource's *room* is what is
left of its limit.

For example, a job has 80 GB of room at its first step, and leaks 10 GB an hour:

    after   taken              what happens
    2.7 h   1/3 of the room    from now on, an out-of-memory error is blamed on the leak (BLAME_SHARE)
    4 h     1/2 of the room    a warning that 4 h are left, unless the job will end sooner (WARN_SHARE)
"""

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from zrun.agent.decisions.trend import Track, Trend
from zrun.core.diagnosis.growth import Growth, Resource, Role

WARN_SHARE: Final = 1 / 2
"""The share of its room that growth must have taken for a warning. Until then it may be a cache that fills."""
WARN_SHARE_IN_WORKERS: Final = 2 / 3
"""Loader workers get more, because the end of the epoch usually frees what they hold."""
BLAME_SHARE: Final = 1 / 3
"""The share that makes it the likely cause once the resource has run out."""
_NO_ROOM: Final = 0.03
"""With at most this share of its limit left, a resource counts as used up."""
_NO_GROWTH: Final = 0.01
"""A change by less than this share of the limit is no growth."""
_LEAST_STEPS: Final = 2
"""Each half of a window must have this many steps. Growth within one step or evaluation usually ends with it."""


class Holder(NamedTuple):
    """Who uses a resource: a rank's own process, its loader workers, or its other children."""

    rank: int
    role: Role = Role.RANK


class Reading(NamedTuple):
    """The use of one resource, and its limit.

    A limit per process, such as that on open files, has the `holder` to which it applies. A limit of the node, such as
    its memory, has `shares` instead, which say how much each holder uses.
    """

    resource: Resource
    used: int
    room: int
    limit: int
    limit_name: str
    holder: Holder | None = None
    shares: Mapping[Holder, int] = {}


class Sample(NamedTuple):
    """All readings of one moment. `step` is the last completed one, and `pids` has each holder's largest process."""

    at: float
    step: int
    readings: Sequence[Reading]
    pids: Mapping[Holder, int] = {}


@dataclass(slots=True)
class _LimitHistory:
    """The history of one limit: the total that counts against it, and each holder's share of that.

    A Track has the parallel lists `times`, `steps`, `used` and `room`, whose indices are called *points*. It finds
    Trends, which are windows of steady growth from a point `first` to a point `last`. After the 4 h of the module's
    example, the trend has a `first_room` of 80 GB, and has `taken` 40 GB.
    """

    latest: Reading
    node: str
    pids: Mapping[Holder, int]
    """Each holder's largest process. The detector keeps this up to date."""
    track: Track = field(default_factory=Track)
    shares: dict[Holder, Track] = field(default_factory=dict)

    def add(self, sample: Sample, reading: Reading) -> None:
        self.latest = reading
        track = self.track
        # A track merges its points as they age, which would blur the growth that has led to the limit. So while the use
        # stays at the limit, no point is added, and only the time of the last one advances.
        is_stuck = len(track.times) > 2 and all(self.is_stuck_at_limit(point, reading.used) for point in (-2, -1))
        if is_stuck and reading.room <= _NO_ROOM * reading.limit:
            track.times[-1] = sample.at
            return
        track.add(sample.at, sample.step, reading.used, reading.room)
        for holder in {*self.shares, *reading.shares}:
            # A holder's share has no limit of its own, so its room is given as 0.
            self.shares.setdefault(holder, Track()).add(sample.at, sample.step, reading.shares.get(holder, 0), 0)

    def is_stuck_at_limit(self, point: int, final_used: int) -> bool:
        """Whether the room was used up at `point`, and the use had already reached about `final_used`.

        A process may swap, retry or hang in that state for a long time before it fails.
        """
        limit = self.latest.limit
        return self.track.room[point] <= _NO_ROOM * limit and self.track.used[point] >= final_used - _NO_GROWTH * limit

    def describe(self, trend: Trend, room: float, parts: int) -> Growth:
        """Return the report of a trend. `parts` is the number of parts into which its window was split."""
        reading = self.latest
        holders = [reading.holder] if reading.holder is not None else _find_growers(self.shares, trend, parts)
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
            across_steps=_spans_steps(self.track, trend),
        )


def _find_growers(shares: Mapping[Holder, Track], trend: Trend, parts: int) -> list[Holder]:
    """Return the holder that has grown the most, and those of its role that have grown at least half as much.

    Return an empty list if all holders together explain too little of the trend.
    """
    rises = {holder: track.rise(trend.began, trend.ended, parts) for holder, track in shares.items()}
    if sum(rises.values()) < BLAME_SHARE * trend.taken:
        return []
    largest = max(rises, key=rises.__getitem__)
    alike = [holder for holder, rise in rises.items() if holder.role is largest.role and rise >= rises[largest] / 2]
    return sorted(alike, key=rises.__getitem__, reverse=True)


def _spans_steps(track: Track, trend: Trend) -> bool:
    """Whether training made steps in both halves of the trend's window."""
    middle = track.steps[bisect_left(track.times, trend.began + trend.lasted_s / 2)]
    return track.steps[trend.first] + _LEAST_STEPS <= middle <= track.steps[trend.last] - _LEAST_STEPS


class GrowthDetector:
    """Watches one attempt on one node.

    The histories start over at the first step, so that loading the model and the data is no part of a trend.
    """

    def __init__(self, node: str) -> None:
        self._node = node
        self._histories: dict[tuple[Resource, Holder | None], _LimitHistory] = {}
        """The history of each limit. The holder in the key is None for a limit of the whole node."""
        self._pids: dict[Holder, int] = {}
        self._training = False
        self._warned: set[Resource] = set()

    def add(self, sample: Sample) -> None:
        if sample.step and not self._training:
            self._training = True
            self._histories.clear()
        self._pids.update(sample.pids)
        for reading in sample.readings:
            key = (reading.resource, reading.holder)
            history = self._histories.setdefault(key, _LimitHistory(reading, self._node, self._pids))
            history.add(sample, reading)

    def take_warnings(self, total_steps: int, ends_in_s: float) -> list[Growth]:
        """Return the growth that will reach its limit before the job ends, once for each resource.

        `total_steps` is 0 if the job's length is unknown, which counts as endless. `ends_in_s` is the time limit.
        """
        warnings = []
        for (resource, _), history in self._histories.items():
            if resource not in self._warned and (growth := _growth_to_warn_of(history, total_steps, ends_in_s)):
                self._warned.add(resource)
                warnings.append(growth)
        return warnings

    def suspects(self, rank: int, now: float, *, in_step: bool) -> list[Growth]:
        """Return the growth that can have made this rank fail just now, the nearest to its limit first."""
        relevant = [
            history for (_, holder), history in self._histories.items() if holder is None or holder.rank == rank
        ]
        suspects = [growth for history in relevant if (growth := _growth_to_blame(history, now, in_step=in_step))]
        return sorted(suspects, key=lambda growth: growth.room / growth.limit)


# Warning in advance

_WARN_PARTS: Final = 6
"""A window is split into this many parts. Its growth is steady if the lowest use rises from each part to the next."""
_WARN_AFTER_S: Final = 8.0
_WARN_POINTS: Final = 18
"""The fewest points in a window for a warning. With fewer, noise alone may rise from each part to the next."""
_OVERSHOOT: Final = 3.0
"""Growth that slows down gets a warning only if it is still expected to take this many times its room."""
_LEAST_COST: Final = 0.75
"""The room must shrink by this share of the growth. Otherwise the ranks only map pages that exist anyway."""


def _growth_to_warn_of(history: _LimitHistory, total_steps: int, ends_in_s: float) -> Growth | None:
    """Return the growth to warn of, from the longest window that justifies a warning.

    A leak and a cache look alike until the cache is full, so a warning waits until steady growth has taken half of the
    room that it began with. That leaves about as much time as the growth has lasted.
    """
    track = history.track
    last = len(track.times) - 1
    # Skip the windows whose growth is tiny, or too small for a warning even against the least room ever seen.
    least_growth = max(_NO_ROOM * history.latest.limit, WARN_SHARE * min(track.room))
    for trend in track.trends(last, _WARN_PARTS, least_growth):
        # `to_come` is the growth that is still expected. If it flattens out, this is probably a cache that fills.
        # The remaining windows are shorter, and could only miss that flattening, so they are not tried.
        if trend.to_come < _OVERSHOOT * track.room[last]:
            return None

        if not _is_convincing(track, trend):
            continue

        # `first_room` excludes what recurring peaks need. If 40 GB are free now, but each evaluation briefly takes
        # 15 GB, the second term gives the 25 GB that are really left for the leak.
        room = min(track.room[last], trend.first_room - trend.taken)
        growth = history.describe(trend, room, _WARN_PARTS)
        in_workers = growth.role is Role.LOADER
        # Until it has taken its share of the room, the growth may still be a cache.
        if trend.taken < (WARN_SHARE_IN_WORKERS if in_workers else WARN_SHARE) * trend.first_room:
            continue
        if in_workers and _was_as_high_before(track, trend):
            continue
        if growth.left_s < min(ends_in_s, _training_left_s(track, trend, total_steps)):
            return growth
    return None


def _is_convincing(track: Track, trend: Trend) -> bool:
    """Whether the growth has lasted, has really used up room, and has gone on from step to step."""
    costs_no_room = trend.room_per_s < _LEAST_COST * trend.per_s
    is_brief = trend.lasted_s < _WARN_AFTER_S or trend.last - trend.first < _WARN_POINTS
    return not is_brief and not costs_no_room and _spans_steps(track, trend)


def _was_as_high_before(track: Track, trend: Trend) -> bool:
    """Whether the use was about as high before this trend, as when loader workers fill up again in each epoch."""
    earlier_peak = max(track.used[: trend.first], default=0)
    # "About" means within a fifth of the trend's growth: after a rise from 10 to 60 GB, an earlier 50 GB is enough.
    return earlier_peak >= track.used[trend.last] - trend.taken / 5


def _training_left_s(track: Track, trend: Trend, total_steps: int) -> float:
    """Return how long the remaining steps take at the window's pace, or infinity if their number is unknown."""
    step = track.steps[trend.last]
    if total_steps < step:
        return float("inf")
    return (total_steps - step) * trend.lasted_s / (step - track.steps[trend.first])


# Blaming a failure on growth

_BLAME_PARTS: Final = 4
"""Like _WARN_PARTS."""
_STEPLESS_S: Final = 5.0
"""For a rank that fails outside a step, growth of this duration is blamed even if it spans no steps."""
_DYING_S: Final = 15.0
"""A failure may be reported this long after the tightest moment: a killed worker is noticed late."""


def _growth_to_blame(history: _LimitHistory, now: float, *, in_step: bool) -> Growth | None:
    """Return the growth that led to the recent moment with the least room, if it is large enough to blame.

    This needs less evidence than a warning, because the rank's error says what has run out.
    """
    track = history.track
    limit = history.latest.limit
    recent = range(bisect_left(track.times, now - _DYING_S), len(track.times))
    if not recent:
        return None

    # Take the recent point with the least room, and then go back to where the growth first reached the limit.
    last = min(reversed(recent), key=track.room.__getitem__)
    room = track.room[last]
    final_used = track.used[last]
    while last and history.is_stuck_at_limit(last - 1, final_used):
        last -= 1

    for trend in track.trends(last, _BLAME_PARTS, _NO_GROWTH * limit):
        outside_steps = not in_step and trend.lasted_s >= _STEPLESS_S
        if trend.taken >= BLAME_SHARE * trend.first_room and (outside_steps or _spans_steps(track, trend)):
            # The last of the room may have gone after the last sample. Allow for two sampling intervals of growth.
            unsampled_growth = trend.per_s * (track.times[last] - track.times[last - 1]) * 2
            growth = history.describe(trend, room, _BLAME_PARTS)
            return replace(growth, exhausted=room <= max(_NO_ROOM * limit, unsampled_growth))
    return None
