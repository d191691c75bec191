"""Formats a plan, which is the JSON object of result.py, as text. Sizes are in GB of 10^9 bytes.

`zrun plan` prints a heading, a table and a footer. The table has a row for each *choice*, which is a sharding strategy
with its group size. The footer compares *wraps*, the ways to divide the model into FSDP's units. It also gives the best
checkpoint interval by the formulas of Daly and Young, and the *ETTR*, the share of the time that is productive.
"""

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


def format_rows(plan: dict[str, Any]) -> list[list[str]]:
    """Return one table row per choice."""
    return [
        [
            row["label"],
            *(format_gb(row["persistent_bytes"][key]) for key in ("parameters", "gradients", "optimizer", "total")),
            format_gb(row["peak_bytes"]),
            row["fits"] or "-",
            "-" if row["largest_micro_batch"] is None else str(row["largest_micro_batch"]),
            format_gb(row["wire_bytes"]["intra"]),
            format_gb(row["wire_bytes"]["inter"]),
            str(row["collective_calls"]),
            format_short_duration(row["step_floor_s"]),
            row["bound"] or "-",
        ]
        for row in plan["choices"]
    ]


def format_gb(count: float) -> str:
    """Format bytes as GB with two decimals, or with three significant digits below 1 GB."""
    value = count / 1e9
    return f"{value:.2f}" if value >= 1 or value == 0 else f"{value:.3g}"


def format_short_duration(seconds: float | None) -> str:
    """Format a duration, in milliseconds if it is below one second."""
    return f"{seconds * 1000:.3g}ms" if seconds is not None and seconds < 1 else format_duration(seconds)


def format_heading(plan: dict[str, Any]) -> list[str]:
    recipe = plan["recipe"]
    model = plan["model"]
    item_bytes = recipe["bytes_per_parameter"]
    trainable = "" if model["trainable"] == model["params"] else f", {model['trainable']:,} trainable"
    # Only trainable parameters have gradients and optimizer state.
    training_bytes = model["trainable"] * (item_bytes["total"] - item_bytes["parameters"])
    total_bytes = plan["params"] * item_bytes["parameters"] + training_bytes
    dtypes = [f"{name} {recipe[name]}" for name in ("parameters", "gradients", "master")]
    dtypes.append(f"moments {'+'.join(recipe['moments']) or 'none'}")
    ranks = f"{plan['world']} ranks on {plan['nodes']} node(s)"

    lines = [
        f"{plan['params']:,} parameters{trainable} ({model['source']}); {ranks}",
        (
            f"recipe {recipe['name']}: {', '.join(dtypes)}; {item_bytes['total']:g} bytes per parameter, "
            f"{format_gb(total_bytes)} GB in total"
        ),
    ]
    if plan["memory_bytes"] is not None:
        lines.append(f"memory {format_gb(plan['memory_bytes'])} GB per rank, {plan['headroom']:.0%} headroom")
    return lines


def format_footer(plan: dict[str, Any]) -> list[str]:
    """Return the lines that follow the table."""
    lines = ["sizes are in GB (10^9 bytes) per rank; intra-node and inter-node are what one rank sends per step"]
    if plan["best"]:
        lines.append(f"best choice that fits: {plan['best']['label']}")
    lines += _wraps(plan) + _measured(plan.get("measured_wraps")) + _batch(plan["batch"])
    lines += _checkpoint(plan["checkpoint"])
    if plan["ettr"]:
        lines += _ettr(plan["ettr"])
    lines += [f"{name}: {text}" for name, text in plan["origins"].items()]
    return lines + [f"note: {text}" for text in plan["notes"]]


def _wraps(plan: dict[str, Any]) -> list[str]:
    lines = []
    for wrap in plan["wraps"]:
        line = (
            f"wrapped as {wrap['wrap']} (zero3): largest {wrap['largest_unit']:,} parameters, transient "
            f"{format_gb(wrap['transient_bytes'])} GB, peak {format_gb(wrap['peak_bytes'])} GB, "
            f"{wrap['collectives']} collectives per step"
        )
        if wrap["wire_s"] is not None:
            line += f", {format_short_duration(wrap['wire_s'])} of communication"
        lines.append(line)
    return lines


def _measured(trial: dict[str, Any] | None) -> list[str]:
    """Return the lines for the timings of `--measure-wrap`, if that benchmark was run."""
    if trial is None:
        return []

    where = f"{trial['ranks']} {trial['backend']} ranks of this machine, micro-batch {trial['micro_batch']}"
    lines = [f"wraps measured on {where}:"]
    for row in trial["rows"]:
        calls = ", ".join(f"{count} {op}" for op, count in row["collectives"].items())
        lines.append(
            f"  {row['wrap']}: {row['units']} units, {format_short_duration(row['step_s'])} per step, "
            f"peak {format_gb(row['peak_bytes'])} GB, {calls}"
        )
    return lines


def _batch(batch: dict[str, Any]) -> list[str]:
    tokens = f" = {batch['tokens']:,} tokens" if batch["tokens"] else ""
    sequence_factor = f" x {batch['sequence']} tokens" if batch["sequence"] else ""
    factors = (
        f"{batch['ranks']} ranks x {batch['micro_batch']} x {batch['accumulate']} accumulation steps{sequence_factor}"
    )
    lines = [f"global batch: {factors} = {batch['samples']:,} samples{tokens}"]

    for other in batch["other_worlds"]:
        if accumulate := other["same_batch_accumulate"]:
            alternative = f"stays the same with {accumulate} accumulation step(s)"
        else:
            alternative = "needs another micro-batch size to stay the same"
        lines.append(
            f"  with {other['ranks']} ranks it becomes {other['grows_to_samples']:,} samples, or {alternative}"
        )
    return lines


def _checkpoint(checkpoint: dict[str, Any]) -> list[str]:
    size = f"{format_gb(checkpoint['bytes'])} GB in total, {format_gb(checkpoint['bytes_per_rank'])} GB per rank"
    weights = f"weights alone {format_gb(checkpoint['weights_bytes'])} GB"
    lines = [f"checkpoint: {size}; {weights}; a full gather needs as much host memory on one rank"]

    if checkpoint["save_s"] is not None:
        save = format_short_duration(checkpoint["save_s"])
        load = format_short_duration(checkpoint["load_s"])
        lines.append(f"  saved in {save}, loaded in {load}")
    if checkpoint["stall_s"] is not None:
        daly = format_duration(checkpoint["interval_s"])
        young = format_duration(checkpoint["young_s"])
        stall = format_short_duration(checkpoint["stall_s"])
        lines.append(f"  best interval {daly} (Daly; Young {young}) at a stall of {stall}")
    return lines


def _ettr(ettr: dict[str, Any]) -> list[str]:
    failure = "no failures" if ettr["mttf_s"] is None else f"a failure every {format_duration(ettr['mttf_s'])}"
    detection = format_duration(ettr["detection_s"])
    restart = format_duration(ettr["restart_s"])
    costs = f"detected after {detection}, restarted after {restart}"
    lines = [f"expected ETTR {ettr['expected']:.2%} on {ettr['nodes']} node(s): {failure}, {costs}"]

    if ettr["configured"]:
        configured = ettr["configured"]
        lines.append(
            f"  {configured['expected']:.2%} with checkpoint.every {format_duration(configured['interval_s'])}"
        )
    for row in ettr["published"]:
        rate = f"{row['rate']} ({row['failures_per_1000_node_days']:g} per 1000 node-days)"
        lines.append(f"  {row['expected']:.2%} at the rate of {rate}")
    if ettr["sensitivity"]:
        lines += _sensitivity_grid(ettr["sensitivity"])
    return lines


def _sensitivity_grid(points: list[dict[str, float]]) -> list[str]:
    detections_s = sorted({point["detection_s"] for point in points})
    restarts_s = sorted({point["restart_s"] for point in points})
    ratios = {(point["detection_s"], point["restart_s"]): point["ettr"] for point in points}

    columns = "  ".join(f"{format_duration(restart_s):>8}" for restart_s in restarts_s)
    lines = [f"  ETTR by detection (down) and restart (across): {columns}"]
    for detection_s in detections_s:
        cells = "  ".join(f"{ratios[detection_s, restart_s]:>8.2%}" for restart_s in restarts_s)
        lines.append(f"  {format_duration(detection_s):>44}: {cells}")
    return lines
