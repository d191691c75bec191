"""Estimates the compute time of a step and combines it with the communication time.

See docs/reference/plan.md for the method and its sources.
"""

from dataclasses import dataclass

from zrun.plan.activations import Shape


@dataclass(frozen=True, slots=True)
class Speed:
    """A rank's peak FLOP/s (None if unknown) and the fraction of it that is achieved (model FLOPs utilization)."""

    peak_flops: float | None = None
    mfu: float = 0.4


def step_flops(params: int, tokens: int, shape: Shape | None, checkpointing: str) -> float:
    """Return the FLOPs of one step on one rank.

    With N parameters and sequences of T tokens, each token costs 6 N, plus 12 x layers x heads x width x T for
    attention (PaLM, appendix B). Activation checkpointing repeats the forward pass, which adds a third.
    """
    per_token = 6.0 * params
    if shape is not None:
        attention_layers = shape.layers - shape.deltanet_layers
        per_token += 12.0 * attention_layers * shape.heads * shape.width_per_head * shape.sequence
        # A DeltaNet layer has linear attention: each head reads a state of width x width instead of T keys.
        per_token += 12.0 * shape.deltanet_layers * shape.heads * shape.width_per_head * shape.width_per_head
    return per_token * tokens * (4 / 3 if checkpointing == "full" else 1.0)


def compute_s(flops: float, speed: Speed) -> float | None:
    return None if speed.peak_flops is None else flops / (speed.peak_flops * speed.mfu)


def overlapped_step_s(compute: float | None, communication_s: float | None) -> float | None:
    """Return the step time with perfect overlap: the longer of the times that are known and nonzero."""
    return max((seconds for seconds in (compute, communication_s) if seconds), default=None)


def find_bottleneck(compute: float | None, communication_s: float | None, inter_s: float) -> str | None:
    """Return the step's bottleneck ("compute", "intra" within nodes or "inter" between them), or None if unknown.

    `inter_s` is the part of `communication_s` that is bound by the links between nodes.
    """
    if communication_s is None:
        return None
    if not communication_s and compute is None:  # as for a single rank of unknown speed
        return None
    if compute is not None and compute >= communication_s:
        return "compute"
    return "inter" if inter_s * 2 >= communication_s else "intra"
