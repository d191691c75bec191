"""Decides whether a leak can explain a failure, such as an out-of-memory error.

It can if a *trend*, a window of steady growth, has used up a third of the *room* that was left below the limit when it
began. With a limit of 100 GB, a trend that began at 40 GB is blamed from 60 GB on.

The samples are in a Track, with the parallel lists `times`, `used` and `room`, whose indices are *points*.
"""

from bisect import bisect_left
from dataclasses import replace
from typing import Final

from zrun.agent.decisions.growth.history import BLAME_SHARE, NO_GROWTH, NO_ROOM, LimitHistory, spans_steps
from zrun.core.diagnosis.growth import Growth

_BLAME_PARTS: Final = 4
"""A window is split into this many parts. Its growth is steady if the lowest use rises from each part to the next."""
_STEPLESS_S: Final = 5.0
"""For a rank that fails outside a step, growth of this duration is blamed even if it spans no steps."""
_DYING_S: Final = 15.0
"""A failure may be reported this long after the tightest moment: a killed worker is noticed late."""


def growth_to_blame(history: LimitHistory, now: float, *, in_step: bool) -> Growth | None:
    """Return the growth that led to the recent moment with the least room, if it is large enough to blame.

    This needs less evidence than a warning, because the rank's error says what has run out.
    """
    track = history.total_track
    limit = history.latest_reading.limit
    recent_points = range(bisect_left(track.times, now - _DYING_S), len(track.times))
    if not recent_points:
        return None

    # Take the recent point with the least room. A process may swap or retry at its limit for long before it fails, so
    # go back from there to where the growth ended.
    end_point = min(reversed(recent_points), key=track.room.__getitem__)
    least_room = track.room[end_point]
    final_used = track.used[end_point]
    while end_point and history.is_stuck_at_limit(end_point - 1, final_used):
        end_point -= 1

    for trend in track.trends(end_point, _BLAME_PARTS, NO_GROWTH * limit):
        outside_steps = not in_step and trend.lasted_s >= _STEPLESS_S
        is_large_enough = trend.total_growth >= BLAME_SHARE * trend.initial_headroom
        # Use also rises within one step, as in a forward pass. So during training, a leak must span several steps.
        if is_large_enough and (outside_steps or spans_steps(track, trend)):
            # The last of the room may have gone after the last sample. Allow for two sampling intervals of growth.
            unsampled_growth = trend.per_s * (track.times[end_point] - track.times[end_point - 1]) * 2
            growth = history.describe(trend, least_room, _BLAME_PARTS)
            return replace(growth, exhausted=least_room <= max(NO_ROOM * limit, unsampled_growth))
    return None
