"""Reads one metric's value at each of a range of steps, for a chart whose own points are averages."""

from collections import defaultdict
from typing import Final

from zrun.core.errors import UsageError
from zrun.core.run_dir import RunFolder
from zrun.formats.metrics.points import Point, Summary
from zrun.formats.metrics.records import list_files, read_records, to_number

MAX_STEPS: Final = 5000
# A coordinator does this beside its jobs, so the work for one request is limited to a few seconds.
MAX_SCAN_BYTES: Final = 128 << 20
MAX_RECORDS: Final = 200_000
_HINT: Final = "`zrun metrics` exports all values"


def read_step_values(folder: RunFolder, name: str, steps: range) -> list[Point]:
    """Return a point per attempt and step, in that order, with all ranks' values. Raises OSError and UsageError."""
    if not 0 < len(steps) <= MAX_STEPS:
        raise UsageError(f"the range must have 1 to {MAX_STEPS} steps", _HINT)
    files = list_files(folder)
    if sum(path.stat().st_size for path in files) > MAX_SCAN_BYTES:
        raise UsageError("the run has too many metrics to search for single values", _HINT)

    values: dict[tuple[int, int], list[float]] = defaultdict(list)
    for count, record in enumerate(read_records(files, steps), 1):
        if count > MAX_RECORDS:
            raise UsageError("these steps have too many reports", "choose fewer steps")
        if (number := to_number(record.values.get(name))) is not None:
            values[record.attempt, record.step].append(number)
    return [
        Point(attempt, step, 0.0, {name: Summary.of_all(numbers)})
        for (attempt, step), numbers in sorted(values.items())
    ]
