"""Converts a chart's points to the columns that are stored and served, and back.

    {"step": [1, 2], "attempt": [1, 1], "at_s": [4.0, 4.5], "loss": [2.3, 2.1], "loss:max": [2.4, 2.2], ...}

A point sums up several values of each metric. The metric's own column holds their mean, and the columns with a suffix
hold their extremes and the count of non-finite values.
"""

import math
from collections.abc import Iterator
from typing import Final

from zrun.formats.metrics.points import Point, Summary

AXES: Final = ("at_s", "attempt", "step")
_MIN: Final = ":min"
_MAX: Final = ":max"
_NON_FINITE: Final = ":non_finite"
SUFFIXES: Final = (_MIN, _MAX, _NON_FINITE)

Columns = dict[str, list[float | None]]


def to_columns(points: list[Point]) -> Columns:
    """Turn points into columns of equal length, with None where a point lacks a value.

    Points arrive from several nodes with different delays, so their times are made to increase.
    """
    columns: Columns = {"at_s": [], "attempt": [point.attempt for point in points]}
    at = -math.inf

    def put(name: str, index: int, value: float) -> None:
        if name not in columns:
            columns[name] = [None] * len(points)
        columns[name][index] = value

    for index, point in enumerate(points):
        at = max(round(point.at, 3), round(at + 0.001, 3))  # at least 1 ms after the previous point
        columns["at_s"].append(at)
        for name, summary in point.values.items():
            if summary.count:  # of the finite values
                put(name, index, round_for_chart(summary.mean))
            if summary.low < summary.high:  # otherwise the extremes would only repeat the mean
                put(name + _MIN, index, round_for_chart(summary.low))
                put(name + _MAX, index, round_for_chart(summary.high))
            if summary.non_finite:
                put(name + _NON_FINITE, index, summary.non_finite)
                # A loss that is always NaN has no mean, but readers find a metric by its own column.
                columns.setdefault(name, [None] * len(points))
    return columns


def from_columns(columns: Columns, axis: str) -> Iterator[Point]:
    """Turn stored columns back into points. Raises ValueError and the like if the columns are damaged.

    `axis` names the column of the points' positions, such as "step". The number of values behind a mean is not stored,
    so it counts as one.
    """
    names = [name for name in columns if name not in AXES and not name.endswith(SUFFIXES)]
    for cells in zip(*columns.values(), strict=True):
        row = {name: float(cell) for name, cell in zip(columns, cells, strict=True) if cell is not None}
        point = Point(int(row["attempt"]), row[axis], row["at_s"])
        for name in names:
            mean = row.get(name)
            non_finite = int(row.get(name + _NON_FINITE, 0))
            if mean is not None:
                point.values[name] = Summary(
                    1, mean, row.get(name + _MIN, mean), row.get(name + _MAX, mean), non_finite
                )
            elif non_finite:
                point.values[name] = Summary(non_finite=non_finite)
        yield point


def round_for_chart(value: float) -> float:
    """Round to six digits, enough for a chart. A large value, such as step 1234567, keeps all its whole digits."""
    return float(f"{value:.6g}") if abs(value) < 1e5 else round(value, 2)
