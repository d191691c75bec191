"""Finds the point at which a learning rate schedule has a given rate. Pure.

After a change of the global batch, the script builds its schedule for another number of steps. The training should
continue where that schedule has the saved rate. A *point* is a count of the scheduler's steps, and may be fractional.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Final

ROUNDING_STEPS: Final = 2
_RATE_TOLERANCE: Final = 0.05
"""By what share the rate may differ if no point has it exactly, as when a peak falls between two new steps."""


def find_point(rate_at: Callable[[int], float], rate: float, counts: range, target: int) -> float | None:
    """Return how far after `counts.start` the schedule has `rate`, or None. Of several, take the nearest to `target`.

    `counts` are the step counts to search, and `rate_at` is called for them in rising order. If they begin at 100, and
    the rate lies halfway between those of steps 102 and 103, the result is 2.5.
    """
    rates = collect_rates(map(rate_at, counts))
    preferred = target - counts.start
    point = find_rate(rates, rate, preferred)
    if point is None and rates:
        closest = min(rates, key=lambda other: abs(other - rate))
        if math.isclose(closest, rate, rel_tol=_RATE_TOLERANCE):
            return find_rate(rates, closest, preferred)
    return point


def find_rate(rates: Sequence[float], rate: float, preferred: int) -> float | None:
    """Return the point, nearest to `preferred`, at which straight lines between the `rates` reach `rate`."""
    points: list[float] = []
    for index, current in enumerate(rates):
        following = rates[min(index + 1, len(rates) - 1)]
        if math.isclose(current, rate):
            points.append(index)
        elif min(current, following) < rate < max(current, following):
            points.append(index + (rate - current) / (following - current))
    return min(points, key=lambda point: abs(point - preferred), default=None)


def counts_to_search(old_point: float, target: int, end: int | None) -> range:
    """Return the counts at which the new schedule may have the saved rate, with a margin for rounding.

    The rate was saved at `old_point`. The same share of the new schedule, which has `end` steps, is done at `target`.

    Say that a schedule of 1000 steps was saved at step 900, and the batch has doubled, so that `end` is 500. Where the
    saved rate is now depends on how the script defines its schedule. The range covers all three cases:

        by steps since the start, like a fixed warm-up       900, which is `old_point`
        by the share of the training, like a cosine          450, which is `target`
        by steps until the end, like a fixed final decay     400, with 100 steps left as before
    """
    points = [old_point, target]
    if end is not None and 2 * target > end:  # a final decay is looked for only in the schedule's second half
        # In the example, 50 new steps are left, and each is worth 900 / 450 old ones.
        old_steps_left = (end - target) * old_point / target
        points.append(max(end / 2, end - old_steps_left))
    first = math.floor(min(points)) - ROUNDING_STEPS
    last = math.ceil(max(points)) + ROUNDING_STEPS
    return range(max(0, first), last + 1)


def collect_rates(rates: Iterable[float]) -> list[float]:
    """List the rates up to the first error. Beyond its end, a schedule may raise or give a complex number."""
    collected = []
    try:
        for rate in rates:
            collected.append(rate)  # noqa: PERF402 - those before an error count
    except (ValueError, LookupError, ArithmeticError, AssertionError, TypeError):
        pass
    return collected
