"""Builds the result of `zrun plan --json`: memory, communication and step time per strategy, and expected ETTR.

The formulas are in the neighbouring modules. The result uses these terms:

    choice   a sharding strategy with its group size; each gets one row
    recipe   the dtypes of parameters, gradients and optimizer state
    wrap     a way to divide the model into the *units* that FSDP gathers as a whole
    wire     communication, within a node (`intra`) or between nodes (`inter`)
    stall    the time for which a checkpoint pauses the training
    ETTR     the effective training time ratio: the share of the time that goes into steps which are kept
"""

import math
from dataclasses import replace
from typing import Any

from zrun.plan import communication, compute, ettr, memory
from zrun.plan.checkpoint import load_s
from zrun.plan.inputs import PlanInputs
from zrun.plan.model import Model
from zrun.plan.strategies import STRATEGIES, Choice, list_choices
from zrun.spec.plan import PUBLISHED


def build_plan(inputs: PlanInputs) -> dict[str, Any]:
    """Return the complete plan. Unknown values are None, and `notes` names the options that would supply them."""
    rows = [_row(choice, inputs) for choice in list_choices(inputs.rank_layout)]
    return {
        "params": inputs.model.params,
        "world": inputs.rank_layout.world_size,
        "nodes": inputs.rank_layout.nodes,
        "ranks_per_node": inputs.rank_layout.per_node,
        "memory_bytes": inputs.device_memory_bytes,
        "headroom": inputs.options.headroom,
        "model": inputs.model.to_json(),
        "recipe": inputs.recipe.to_json(),
        "batch": global_batch(
            inputs.rank_layout.world_size, inputs.micro_batch, inputs.options.accumulation_steps, inputs.sequence
        ),
        "choices": rows,
        "best": _best(rows),
        "wraps": _wraps(inputs),
        "checkpoint": _checkpoint(inputs),
        "ettr": _ettr(inputs),
        "origins": inputs.assumption_origins,
        "notes": _notes(inputs),
    }


def _row(choice: Choice, inputs: PlanInputs) -> dict[str, Any]:
    model = inputs.model
    recipe = inputs.recipe
    options = inputs.options
    peak = memory.estimate_peak(choice, model, recipe, options, inputs.activations, inputs.micro_batch)

    fits: str | None = None
    left_bytes: int | None = None
    largest_micro_batch: int | None = None
    if inputs.device_memory_bytes is not None:
        fits = memory.check_fit(peak.total, inputs.device_memory_bytes, options.headroom)
        left_bytes = round(inputs.device_memory_bytes * (1 - options.headroom) - peak.total)
        if inputs.activations:
            largest_micro_batch = memory.largest_micro_batch(
                choice, model, recipe, options, inputs.activations, inputs.device_memory_bytes
            )

    row: dict[str, Any] = {
        "strategy": choice.strategy.name,
        "shard_group": choice.shard_group,
        "secondary_group": choice.secondary_copy_ranks or None,
        "label": choice.label,
        "persistent_bytes": memory.estimate_persistent(choice, model, recipe).to_json(),
        "peak_bytes": round(peak.total),
        "peak": peak.to_json(),
        "fits": fits,
        "largest_micro_batch": largest_micro_batch,
        "left_bytes": left_bytes,
    }
    return row | _times(choice, inputs)


def _times(choice: Choice, inputs: PlanInputs) -> dict[str, Any]:
    """Return a row's traffic and times. The step's *floor* assumes that communication and computation overlap."""
    collectives = communication.list_collectives(
        choice,
        inputs.model,
        inputs.recipe,
        inputs.rank_layout,
        inputs.options.accumulation_steps,
        inputs.options.gradient_sync,
    )
    cost = communication.total_cost(collectives, inputs.links, inputs.routing)
    # For comparison, the routing that was not chosen: one flat ring, or separate rings between and within nodes.
    other_routing_cost = communication.total_cost(
        collectives, inputs.links, "hierarchical" if inputs.routing == "flat" else "flat"
    )

    tokens = inputs.micro_batch * inputs.options.accumulation_steps * (inputs.sequence or 0)
    flops = compute.step_flops(inputs.model.params, tokens, inputs.shape, inputs.activation_checkpointing)
    compute_s = compute.compute_s(flops, inputs.speed) if tokens else None
    sequential_s = compute_s + cost.seconds if compute_s is not None and cost.seconds is not None else None

    return {
        "wire_bytes": {"intra": round(cost.intra_node_bytes), "inter": round(cost.inter_node_bytes)},
        "wire_bytes_other_routing": {
            "intra": round(other_routing_cost.intra_node_bytes),
            "inter": round(other_routing_cost.inter_node_bytes),
            "seconds": other_routing_cost.seconds,
        },
        "collectives": [communication.to_json(collective, inputs.links, inputs.routing) for collective in collectives],
        "collective_calls": sum(collective.calls for collective in collectives),
        "wire_s": cost.seconds,
        "compute_s": compute_s,
        "step_floor_s": compute.overlapped_step_s(compute_s, cost.seconds),
        "step_without_overlap_s": sequential_s,
        "bound": compute.find_bottleneck(compute_s, cost.seconds, cost.inter_s),
        "load_s": load_s(choice, inputs.model, inputs.recipe, inputs.rank_layout.world_size, inputs.storage),
    }


def _best(rows: list[dict[str, Any]]) -> dict[str, Any] | None:
    """Choose among the rows that fit with headroom, by step time, then inter-node bytes, then total bytes."""
    fitting = [row for row in rows if row["fits"] == "yes"]
    if not fitting:
        return None

    def cost(row: dict[str, Any]) -> tuple[float, int, int]:
        wire_bytes = row["wire_bytes"]
        return row["step_floor_s"] or 0.0, wire_bytes["inter"], wire_bytes["inter"] + wire_bytes["intra"]

    best_row = min(fitting, key=cost)
    return {key: best_row[key] for key in ("strategy", "shard_group", "secondary_group", "label")}


def _wraps(inputs: PlanInputs) -> list[dict[str, Any]]:
    """Compare the wrap policies under ZeRO-3 across all ranks."""
    choice = Choice(STRATEGIES["zero3"], inputs.rank_layout.world_size)
    return [_wrap(name, model, choice, inputs) for name, model in inputs.models_by_wrap.items()]


def _wrap(name: str, model: Model, choice: Choice, inputs: PlanInputs) -> dict[str, Any]:
    peak = memory.estimate_peak(choice, model, inputs.recipe, inputs.options, inputs.activations, inputs.micro_batch)
    collectives = communication.list_collectives(
        choice,
        model,
        inputs.recipe,
        inputs.rank_layout,
        inputs.options.accumulation_steps,
        inputs.options.gradient_sync,
    )
    return {
        "wrap": name,
        "units": len(model.wrap_units),
        "largest_unit": max(unit.params for unit in model.wrap_units),
        "transient_bytes": round(peak.gathered_parameters + peak.unit_gradients + peak.reduction_buffers),
        "peak_bytes": round(peak.total),
        "peak": peak.to_json(),
        "collectives": sum(collective.calls for collective in collectives),
        "wire_s": communication.total_cost(collectives, inputs.links, inputs.routing).seconds,
    }


def _checkpoint(inputs: PlanInputs) -> dict[str, Any]:
    """Return a checkpoint's cost, with the best interval by Daly's formula and by the simpler one of Young."""
    checkpoint = inputs.checkpoint_cost.to_json() | {"stall_s": None, "interval_s": None, "young_s": None}
    if inputs.failure_model is not None:
        checkpoint |= {
            "stall_s": inputs.failure_model.stall_s,
            "interval_s": _finite(
                ettr.best_interval_s(inputs.failure_model, at_least_s=inputs.checkpoint_cost.save_s or 0.0)
            ),
            "young_s": _finite(ettr.young_s(inputs.failure_model.stall_s, inputs.failure_model.mttf_s)),
        }
    return checkpoint


def _ettr(inputs: PlanInputs) -> dict[str, Any] | None:
    failure_model = inputs.failure_model
    if failure_model is None:
        return None

    # A save must end before the next one begins.
    shortest_interval_s = inputs.checkpoint_cost.save_s or 0.0
    interval = ettr.best_interval_s(failure_model, at_least_s=shortest_interval_s)
    configured = None
    if inputs.configured_interval_s is not None:
        configured = {
            "interval_s": inputs.configured_interval_s,
            "expected": ettr.ettr(inputs.configured_interval_s, failure_model),
        }

    # For comparison, the same job at the failure rates that were published for other clusters.
    published = []
    for name, rate in PUBLISHED.items():
        published_failure_model = replace(failure_model, failure_rate=rate)
        best_s = ettr.best_interval_s(published_failure_model, at_least_s=shortest_interval_s)
        expected = ettr.ettr(best_s, published_failure_model)
        published.append(
            {"rate": name, "failures_per_1000_node_days": rate, "interval_s": best_s, "expected": expected}
        )

    return {
        "nodes": failure_model.nodes,
        "failures_per_1000_node_days": failure_model.failure_rate,
        "mttf_s": _finite(failure_model.mttf_s),
        "detection_s": failure_model.detection_s,
        "restart_s": failure_model.restart_s,
        "stall_s": failure_model.stall_s,
        "background_save_s": failure_model.lag_s,
        "interval_s": _finite(interval),
        "expected": ettr.ettr(interval, failure_model),
        "closed_form": ettr.approximate_ettr(interval, failure_model),
        "configured": configured,
        "published": published,
        "sensitivity": ettr.sensitivity(interval, failure_model) if math.isfinite(interval) else [],
    }


def _finite(value: float) -> float | None:
    """Replace infinity, which JSON cannot hold, with None."""
    return value if math.isfinite(value) else None


def _notes(inputs: PlanInputs) -> list[str]:
    """List what was not estimated and which options would enable it."""
    notes = []
    if not inputs.model.wrap_units:
        notes.append("wrap units are unknown, so peak memory excludes gathered units: give --wrap or --layers")
    if inputs.activations is None:
        notes.append(
            "activations are not counted: give --layers, --hidden, --heads and --sequence (and --vocabulary), or --loss"
        )
    elif inputs.shape is not None and not inputs.shape.vocabulary and inputs.activations.source == "estimated":
        notes.append("logits are not counted: give --vocabulary")
    if inputs.device_memory_bytes is None:
        notes.append("cannot check whether the model fits: give --memory")

    links = inputs.links
    if links.intra_node_bandwidth is None or (inputs.rank_layout.nodes > 1 and links.inter_node_bandwidth is None):
        notes.append("communication time is not estimated: give --intra and --inter, or run with --measure")
    if inputs.speed.peak_flops is None or inputs.sequence is None:
        notes.append("compute time is not estimated: give --flops and --sequence")
    if inputs.failure_model is None:
        notes.append(
            "checkpoint interval and effective training time ratio (ETTR) are not estimated: give --storage, "
            "--staging or --stall"
        )
    return notes


def global_batch(world: int, micro_batch: int, accumulate: int, sequence: int | None) -> dict[str, Any]:
    """Return the samples and tokens per optimizer step, for this world size and for others."""
    samples = world * micro_batch * accumulate
    return {
        "ranks": world,
        "micro_batch": micro_batch,
        "accumulate": accumulate,
        "sequence": sequence,
        "samples": samples,
        "tokens": samples * sequence if sequence else None,
        "other_worlds": [
            _at_world_size(other, micro_batch, accumulate, sequence, samples)
            for other in sorted({max(1, world // 2), world * 2, world * 4} - {world})
        ],
    }


def _at_world_size(world: int, micro_batch: int, accumulate: int, sequence: int | None, samples: int) -> dict[str, Any]:
    """Return the batch at another world size, and the accumulation that would preserve it (None if impossible)."""
    same_batch_accumulate, remainder = divmod(samples, world * micro_batch)
    new_samples = world * micro_batch * accumulate
    return {
        "ranks": world,
        "grows_to_samples": new_samples,
        "grows_to_tokens": new_samples * sequence if sequence else None,
        "same_batch_accumulate": same_batch_accumulate if not remainder and same_batch_accumulate else None,
    }
