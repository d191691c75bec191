"""Checks a job against its plan: warnings before launch, and a comparison with the first measured steps.

The inputs are the JSON of `zrun plan` and of a rank's first steps (core/ipc/first_steps.py).

The plan's `choices` have one *row* for each sharding strategy and group size. A row's `fits` is `yes`, `barely` (only
without headroom) or `no`. The plan's `ettr` has the `expected` share of productive time (ETTR) at the best checkpoint
interval, `interval_s`, and under `configured` the same two values for the job's own interval.
"""

from collections.abc import Mapping
from typing import Any, Final

from zrun.core.strings.formatting import format_duration
from zrun.plan.table import format_gb, format_short_duration

_MAX_COMPARABLE_RATIO: Final = 20
"""Measured memory beyond this multiple of the plan is mostly process overhead, so the two are not compared."""
_MIN_ETTR_GAIN: Final = 0.01
"""The minimum ETTR gain for which another checkpoint interval is suggested."""


def find_row(plan: Mapping[str, Any], strategy: str | None, shard_group: int | None = None) -> dict[str, Any] | None:
    """Return the strategy's row for `shard_group`, or else its row with the lowest peak memory."""
    rows: list[dict[str, Any]] = [row for row in plan["choices"] if row["strategy"] == strategy]
    rows_of_group = [row for row in rows if row["shard_group"] == shard_group]
    return min(rows_of_group or rows, key=lambda row: int(row["peak_bytes"]), default=None)


def check_launch(plan: Mapping[str, Any], used: dict[str, Any] | None) -> list[str]:
    """Return the launch warnings. `used` is the row of the job's strategy, or None if that is unknown."""
    return [*_check_memory(plan, used), *_check_interval(plan)]


def _check_memory(plan: Mapping[str, Any], used: dict[str, Any] | None) -> list[str]:
    if plan["memory_bytes"] is None:  # the size of the device's memory is unknown
        return []

    capacity = f"{format_gb(plan['memory_bytes'])} GB per rank"
    best_label = (plan["best"] or {}).get("label")
    advice = f"; {best_label} would fit" if best_label else "; no other strategy fits either"
    if used is not None:
        need = f"{used['label']} needs {format_gb(used['peak_bytes'])} GB of {capacity}"
        if used["fits"] == "no":
            return [f"it will run out of memory: {need}{advice}"]
        if used["fits"] == "barely":
            return [f"memory will be tight: {need}, which leaves too little for fragmentation"]
        return []

    # The job's strategy is unknown, so warn only if nothing fits, or if plain DDP does not.
    smallest = min(plan["choices"], key=lambda row: int(row["peak_bytes"]))
    if smallest["fits"] == "no":
        need = f"{smallest['label']}, the smallest, needs {format_gb(smallest['peak_bytes'])} GB"
        return [f"no strategy fits this model into {capacity}: {need}"]

    ddp = find_row(plan, "ddp")
    if ddp is not None and ddp["fits"] == "no" and any(row["fits"] == "yes" for row in plan["choices"]):
        need = f"ddp needs {format_gb(ddp['peak_bytes'])} GB of {capacity}"
        return [f"this model fits only if it is sharded: {need}{advice}"]
    return []


def _check_interval(plan: Mapping[str, Any]) -> list[str]:
    ettr = plan["ettr"]
    checkpoint_cost = plan["checkpoint"]
    if not ettr or not ettr["configured"]:  # the plan has no estimate for the job's own interval
        return []

    every_s = ettr["configured"]["interval_s"]
    configured_ettr = ettr["configured"]["expected"]
    every = f"every {format_duration(every_s)}"
    if checkpoint_cost["save_s"] and checkpoint_cost["save_s"] > every_s:
        return [f"a checkpoint takes {format_duration(checkpoint_cost['save_s'])} to write, but is due {every}"]
    if ettr["interval_s"] and ettr["expected"] - configured_ettr > _MIN_ETTR_GAIN:
        better = f"every {format_duration(ettr['interval_s'])} it would be {ettr['expected']:.1%}"
        return [f"with a checkpoint {every}, {configured_ettr:.1%} of the time is expected to be productive; {better}"]
    return []


def compare_with_plan(plan: Mapping[str, Any] | None, measured: Mapping[str, Any]) -> dict[str, Any]:
    """Compare planned and measured peak bytes per rank and step time. Planned values are None without a plan."""
    row = find_row(plan, measured.get("strategy"), measured.get("shard_group")) if plan else None
    remarks = []
    # Without a GPU, the rank has measured its whole process instead of the device's allocator.
    if measured.get("memory") == "process":
        remarks.append("measured: process memory above the Python and torch baseline, including libraries loaded later")
    if row is None:
        remarks.append("no plan to compare with" if not plan else "the plan has no row for this job's strategy")
    elif row["peak"]["activations"] is None:
        remarks.append("the plan does not count activations")

    return {
        "attempt": measured.get("attempt"),
        "steps": measured["steps"],
        "rank": measured.get("rank"),
        "choice": row["label"] if row else measured.get("strategy"),
        "peak_bytes": {"planned": row["peak_bytes"] if row else None, "measured": measured["peak_bytes"]},
        "step_s": {"planned_floor": row["step_floor_s"] if row else None, "measured": measured["step_s"]},
        "remarks": remarks,
    }


def format_comparison(comparison: Mapping[str, Any]) -> list[str]:
    """Format the comparison for `zrun describe`."""
    peak = comparison["peak_bytes"]
    step = comparison["step_s"]

    planned_peak = ""
    if peak["planned"] is not None and peak["measured"] <= _MAX_COMPARABLE_RATIO * peak["planned"]:
        planned_peak = f", planned {format_gb(peak['planned'])} GB{_format_deviation(peak)}"
    planned_step = ""
    if step["planned_floor"] is not None:
        planned_step = f", planned at least {format_short_duration(step['planned_floor'])}"

    return [
        f"strategy {comparison['choice'] or 'unknown'}, attempt {comparison['attempt']}",
        f"peak memory of a rank: {format_gb(peak['measured'])} GB (rank {comparison['rank']}){planned_peak}",
        f"step: {format_short_duration(step['measured'])}{planned_step}",
        *comparison["remarks"],
    ]


def _format_deviation(peak: Mapping[str, Any]) -> str:
    if not peak["planned"] or not peak["measured"]:
        return ""
    deviation = peak["measured"] / peak["planned"] - 1
    return f" ({abs(deviation):.0%} {'more' if deviation > 0 else 'less'})"
