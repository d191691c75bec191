"""Decides whether a leak can explain a failure, such as an out-of-memory error.

It can if a *trend*, a window of steady growth, has `total_growth` a third of the *room* that was left of the limit when it
began. The samples are in a Track, with the parallel lists `times`, `used` and `room`, whose indices are *points*.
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
    recent = range(bisect_left(track.times, now - _DYING_S), len(track.times))
    if not recent:
        return None

    # Take the recent point with the least room, and then go back to where the growth first reached the limit.
    last = min(reversed(recent), key=track.room.__getitem__)
    room = track.room[last]
    final_used = track.used[last]
    while last and history.is_stuck_at_limit(last - 1, final_used):
        last -= 1

    for trend in track.trends(last, _BLAME_PARTS, NO_GROWTH * limit):
        outside_steps = not in_step and trend.lasted_s >= _STEPLESS_S
        if trend.total_growth >= BLAME_SHARE * trend.initial_headroom and (outside_steps or spans_steps(track, trend)):
            # The last of the room may have gone after the last sample. Allow for two sampling intervals of growth.
            unsampled_growth = trend.per_s * (track.times[last] - track.times[last - 1]) * 2
            growth = history.describe(trend, room, _BLAME_PARTS)
            return replace(growth, exhausted=room <= max(NO_ROOM * limit, unsampled_growth))
    return None
