"""Formats a plan as text. Sizes are in GB of 10^9 bytes."""

from typing import Any

from zrun.core.strings.formatting import format_duration

COLUMNS = [
    "choice",
    "params",
    "grads",
    "optim",
    "state",
    "peak",
    "fits",
    "max micro-batch",
    "intra-node",
    "inter-node",
    "calls",
    "step >=",
    "bound",
]


def format_rows(found: dict[str, Any]) -> list[list[str]]:
    """Return one table row per choice."""
    return [
        [
            one["label"],
            *(format_gb(one["persistent_bytes"][key]) for key in ("parameters", "gradients", "optimizer", "total")),
            format_gb(one["peak_bytes"]),
            one["fits"] or "-",
            "-" if one["largest_micro_batch"] is None else str(one["largest_micro_batch"]),
            format_gb(one["wire_bytes"]["intra"]),
            format_gb(one["wire_bytes"]["inter"]),
            str(one["collective_calls"]),
            format_short_duration(one["step_floor_s"]),
            one["bound"] or "-",
        ]
        for one in found["choices"]
    ]


def format_gb(count: float) -> str:
    """Format bytes as GB with two decimals, or with three significant digits below 1 GB."""
    value = count / 1e9
    return f"{value:.2f}" if value >= 1 or value == 0 else f"{value:.3g}"


def format_short_duration(seconds: float | None) -> str:
    """Format a duration, in milliseconds if it is below one second."""
    return f"{seconds * 1000:.3g}ms" if seconds is not None and seconds < 1 else format_duration(seconds)


def format_heading(found: dict[str, Any]) -> list[str]:
    made = found["recipe"]
    model = found["model"]
    per = made["bytes_per_parameter"]
    learn = "" if model["trainable"] == model["params"] else f", {model['trainable']:,} trainable"
    whole = found["params"] * per["parameters"] + model["trainable"] * (per["total"] - per["parameters"])
    parts = [f"{name} {made[name]}" for name in ("parameters", "gradients", "master")]
    parts.append(f"moments {'+'.join(made['moments']) or 'none'}")
    ranks = f"{found['world']} ranks on {found['nodes']} node(s)"
    lines = [
        f"{found['params']:,} parameters{learn} ({model['source']}); {ranks}",
        (
            f"recipe {made['name']}: {', '.join(parts)}; {per['total']:g} bytes per parameter, "
            f"{format_gb(whole)} GB in total"
        ),
    ]
    if found["memory_bytes"] is not None:
        lines.append(f"memory {format_gb(found['memory_bytes'])} GB per rank, {found['headroom']:.0%} headroom")
    return lines


def format_footer(found: dict[str, Any]) -> list[str]:
    """Return the lines that follow the table."""
    lines = ["sizes are in GB (10^9 bytes) per rank; intra-node and inter-node are what one rank sends per step"]
    if found["best"]:
        lines.append(f"best choice that fits: {found['best']['label']}")
    lines += _wraps(found) + _measured(found.get("measured_wraps")) + _batch(found["batch"])
    lines += _checkpoint(found["checkpoint"])
    if found["ettr"]:
        lines += _ettr(found["ettr"])
    lines += [f"{name}: {text}" for name, text in found["origins"].items()]
    return lines + [f"note: {text}" for text in found["notes"]]


def _wraps(found: dict[str, Any]) -> list[str]:
    return [
        f"wrapped as {one['wrap']} (zero3): largest {one['largest_unit']:,} parameters, transient "
        f"{format_gb(one['transient_bytes'])} GB, peak {format_gb(one['peak_bytes'])} GB, "
        f"{one['collectives']} collectives per step"
        + (f", {format_short_duration(one['wire_s'])} of communication" if one["wire_s"] is not None else "")
        for one in found["wraps"]
    ]


def _measured(trial: dict[str, Any] | None) -> list[str]:
    if trial is None:
        return []
    where = f"{trial['ranks']} {trial['backend']} ranks of this machine, micro-batch {trial['micro_batch']}"
    return [f"wraps measured on {where}:"] + [
        f"  {one['wrap']}: {one['units']} units, {format_short_duration(one['step_s'])} per "
        f"step, peak {format_gb(one['peak_bytes'])} "
        "GB, " + ", ".join(f"{count} {op}" for op, count in one["collectives"].items())
        for one in trial["rows"]
    ]


def _batch(one: dict[str, Any]) -> list[str]:
    tokens = f" = {one['tokens']:,} tokens" if one["tokens"] else ""
    times = f" x {one['sequence']} tokens" if one["sequence"] else ""
    factors = f"{one['ranks']} ranks x {one['micro_batch']} x {one['accumulate']} accumulation steps{times}"
    lines = [f"global batch: {factors} = {one['samples']:,} samples{tokens}"]
    for other in one["other_worlds"]:
        same = other["same_batch_accumulate"]
        keep = (
            f"stays the same with {same} accumulation step(s)"
            if same
            else "needs another micro-batch size to stay the same"
        )
        lines.append(f"  with {other['ranks']} ranks it becomes {other['grows_to_samples']:,} samples, or {keep}")
    return lines


def _checkpoint(one: dict[str, Any]) -> list[str]:
    weight = f"{format_gb(one['bytes'])} GB in total, {format_gb(one['bytes_per_rank'])} GB per rank"
    alone = f"weights alone {format_gb(one['weights_bytes'])} GB; a full gather needs as much host memory on one rank"
    lines = [f"checkpoint: {weight}; {alone}"]
    if one["save_s"] is not None:
        lines.append(
            f"  saved in {format_short_duration(one['save_s'])}, loaded in {format_short_duration(one['load_s'])}"
        )
    if one["stall_s"] is not None:
        lines.append(
            f"  best interval {format_duration(one['interval_s'])} (Daly; Young {format_duration(one['young_s'])}) "
            f"at a stall of {format_short_duration(one['stall_s'])}"
        )
    return lines


def _ettr(one: dict[str, Any]) -> list[str]:
    failure = "no failures" if one["mttf_s"] is None else f"a failure every {format_duration(one['mttf_s'])}"
    detection = format_duration(one["detection_s"])
    restart = format_duration(one["restart_s"])
    costs = f"detected after {detection}, restarted after {restart}"
    lines = [f"expected ETTR {one['expected']:.2%} on {one['nodes']} node(s): {failure}, {costs}"]
    if one["configured"]:
        own = one["configured"]
        lines.append(f"  {own['expected']:.2%} with checkpoint.every {format_duration(own['interval_s'])}")
    for row in one["published"]:
        rate = f"{row['rate']} ({row['failures_per_1000_node_days']:g} per 1000 node-days)"
        lines.append(f"  {row['expected']:.2%} at the rate of {rate}")
    if one["sensitivity"]:
        seen = sorted({row["detection_s"] for row in one["sensitivity"]})
        back = sorted({row["restart_s"] for row in one["sensitivity"]})
        value = {(row["detection_s"], row["restart_s"]): row["ettr"] for row in one["sensitivity"]}
        columns = "  ".join(f"{format_duration(b):>8}" for b in back)
        lines.append(f"  ETTR by detection (down) and restart (across): {columns}")
        lines += [f"  {format_duration(d):>44}: " + "  ".join(f"{value[d, b]:>8.2%}" for b in back) for d in seen]
    return lines
