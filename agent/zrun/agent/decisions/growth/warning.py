"""Decides whether to warn that a leak will reach its limit before the job ends.

Say that a job begins with 80 GB left of its limit, its *room*, and leaks 10 GB an hour. After 4 h, its samples show a
*trend*, a window of steady growth, whose `total_growth` is 40 GB and whose `initial_headroom` is 80 GB. Half of the
room is gone, which is enough for a warning.

The samples are in a Track, with the parallel lists `times`, `steps`, `used` and `room`, whose indices are *points*.
"""

from typing import Final

from zrun.agent.decisions.growth.history import NO_ROOM, LimitHistory, spans_steps
from zrun.agent.decisions.trend import Track, Trend
from zrun.core.diagnosis.growth import Growth, Role

WARN_SHARE: Final = 1 / 2
"""The share of its room that growth must have taken for a warning. Until then it may be a cache that fills."""
WARN_SHARE_IN_WORKERS: Final = 2 / 3
"""Loader workers get more, because the end of the epoch usually frees what they hold."""
_WARN_PARTS: Final = 6
"""A window is split into this many parts. Its growth is steady if the lowest use rises from each part to the next."""
_WARN_AFTER_S: Final = 8.0
_WARN_POINTS: Final = 18
"""The fewest points in a window for a warning. With fewer, noise alone may rise from each part to the next."""
_OVERSHOOT: Final = 3.0
"""Growth that slows down gets a warning only if it is still expected to take this many times its room."""
_LEAST_ROOM_LOSS: Final = 0.75
"""The room must shrink by this share of the growth. Otherwise the ranks only map pages that exist anyway."""


def growth_to_warn_of(history: LimitHistory, total_steps: int, ends_in_s: float) -> Growth | None:
    """Return the growth to warn of, from the longest window that justifies a warning.

    A leak and a cache look alike until the cache is full, so a warning waits until steady growth has taken half of the
    room that it began with. That leaves about as much time as the growth has lasted.
    """
    track = history.total_track
    last = len(track.times) - 1
    # Skip the windows whose growth is tiny, or too small for a warning even against the least room ever seen.
    least_growth = max(NO_ROOM * history.latest_reading.limit, WARN_SHARE * min(track.room))
    for trend in track.trends(last, _WARN_PARTS, least_growth):
        # Growth that flattens out is probably a cache that fills.
        # The remaining windows are shorter, and could only miss that flattening, so they are not tried.
        if trend.remaining_growth < _OVERSHOOT * track.room[last]:
            return None

        if not _is_convincing(track, trend):
            continue

        # `initial_headroom` excludes what recurring peaks need. If 40 GB are free now, but each evaluation briefly
        # takes 15 GB, the second term gives the 25 GB that are really left for the leak.
        room = min(track.room[last], trend.initial_headroom - trend.total_growth)
        growth = history.describe(trend, room, _WARN_PARTS)
        in_workers = growth.role is Role.LOADER
        # Until it has taken its share of the room, the growth may still be a cache.
        if trend.total_growth < (WARN_SHARE_IN_WORKERS if in_workers else WARN_SHARE) * trend.initial_headroom:
            continue
        if in_workers and _was_as_high_before(track, trend):
            continue
        # A leak is harmless if the job reaches its time limit or its last step before the room is used up.
        if growth.left_s < min(ends_in_s, _training_left_s(track, trend, total_steps)):
            return growth
    return None


def _is_convincing(track: Track, trend: Trend) -> bool:
    """Whether the growth has lasted, has really used up room, and has gone on from step to step."""
    costs_no_room = trend.room_per_s < _LEAST_ROOM_LOSS * trend.per_s
    is_brief = trend.lasted_s < _WARN_AFTER_S or trend.last_point - trend.first_point < _WARN_POINTS
    return not is_brief and not costs_no_room and spans_steps(track, trend)


def _was_as_high_before(track: Track, trend: Trend) -> bool:
    """Whether the use was about as high before this trend, as when loader workers fill up again in each epoch."""
    earlier_peak = max(track.used[: trend.first_point], default=0)
    # "About" means within a fifth of the trend's growth: after a rise from 10 to 60 GB, an earlier 50 GB is enough.
    return earlier_peak >= track.used[trend.last_point] - trend.total_growth / 5


def _training_left_s(track: Track, trend: Trend, total_steps: int) -> float:
    """Return how long the remaining steps take at the window's pace, or infinity if their number is unknown."""
    step = track.steps[trend.last_point]
    if total_steps < step:  # `total_steps` is 0 if the job's length is unknown
        return float("inf")
    return (total_steps - step) * trend.lasted_s / (step - track.steps[trend.first_point])
