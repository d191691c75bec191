"""The format of the time and memory measurements from an attempt's first steps, and how they are merged.

zrun.watch.steps.first_steps takes the measurements.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final

STEPS: Final = 20
"""The number of steps measured. The first is excluded from the timing."""

FIELDS: Final = (
    "steps",
    "step_s",
    "peak_bytes",
    "memory",
    "rank",
    "params",
    "trainable",
    "strategy",
    "shard_group",
    "world",
    "dtype",
)
"""The keys of a measurement.

`step_s` is the median step time. `peak_bytes` is the highest peak of any rank, and `memory` its source: "cuda" (torch's
allocator) or "process" (resident memory above the baseline of Python and torch). `params` and `trainable` cover the
whole model and are None if unknown. `strategy` and `shard_group` are as in `zrun plan`. `dtype` is that of
all optimized parameters, such as "float32", or None if they differ.
"""


def merge_measurements(measurements: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the measurement with the highest peak, combined with the slowest step time, or {} if there are none."""
    known = [measurement for measurement in measurements if measurement]
    if not known:
        return {}
    highest = max(known, key=lambda measurement: _number(measurement.get("peak_bytes")))
    slowest = max(_number(measurement.get("step_s")) for measurement in known)
    return {name: highest.get(name) for name in FIELDS} | {"step_s": slowest}


def _number(value: object) -> float:
    return float(value) if isinstance(value, int | float) else 0.0
