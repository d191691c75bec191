"""Downsamples values for charts, keeping the extremes and counting the values that are not finite."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

MAX_POINTS: Final = 720
MAX_CHARTS: Final = 32
"""The number of metrics that get a chart, besides a loss that is first reported later."""


@dataclass(frozen=True, slots=True)
class Summary:
    """Several values of one metric. `count` is the number of finite ones, which the other fields describe."""

    count: int = 0
    mean: float = 0.0
    low: float = math.inf
    high: float = -math.inf
    non_finite: int = 0

    @classmethod
    def of(cls, value: float) -> "Summary":
        return cls(1, value, value, value) if math.isfinite(value) else cls(non_finite=1)

    @classmethod
    def of_all(cls, values: Sequence[float]) -> "Summary":
        finite = list(filter(math.isfinite, values))
        if not finite:
            return cls(non_finite=len(values))
        return cls(len(finite), sum(finite) / len(finite), min(finite), max(finite), len(values) - len(finite))

    def __add__(self, other: "Summary") -> "Summary":
        count = self.count + other.count
        mean = self.mean * (self.count / count) + other.mean * (other.count / count) if count else 0.0
        low = min(self.low, other.low)
        high = max(self.high, other.high)
        return Summary(count, mean, low, high, self.non_finite + other.non_finite)


@dataclass(slots=True)
class Point:
    """The values of one attempt in one interval of a chart's horizontal axis, such as steps 8 to 11.

    `x` is the latest value's position on that axis, and `at` is its time.
    """

    attempt: int
    x: float
    at: float
    values: dict[str, Summary] = field(default_factory=dict)


class Points:
    """At most MAX_POINTS points. Each covers an interval of `width`, which doubles whenever there would be more."""

    def __init__(self, width: float = 1.0) -> None:
        self.width = width
        self._points: dict[tuple[int, int], Point] = {}
        """By attempt and number of the interval. With a width of 4, step 9 is in interval 2."""

    def add(self, attempt: int, x: float, at: float, values: Mapping[str, Summary]) -> None:
        self._merge(attempt, x, at, values)
        while len(self._points) > MAX_POINTS:
            points = self.ordered()
            if len({point.attempt for point in points}) > MAX_POINTS // 2:
                # Each attempt needs a point however wide the intervals are, so drop the oldest attempt instead.
                points = [point for point in points if point.attempt != points[0].attempt]
            else:
                self.width *= 2
            self._points = {}
            for point in points:
                self._merge(point.attempt, point.x, point.at, point.values)

    def ordered(self) -> list[Point]:
        """By attempt, then by position."""
        return [self._points[key] for key in sorted(self._points)]

    def newest(self) -> Point | None:
        return self._points[max(self._points)] if self._points else None

    def _merge(self, attempt: int, x: float, at: float, values: Mapping[str, Summary]) -> None:
        point = self._points.setdefault((attempt, int(x // self.width)), Point(attempt, x, at))
        if x > point.x:
            point.x = x
            point.at = at
        for name, summary in values.items():
            point.values[name] = point.values[name] + summary if name in point.values else summary
