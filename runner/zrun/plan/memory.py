"""Estimates the persistent and peak memory of one rank, and whether it fits on the device.

The persistent part is the rank's share of the parameters, gradients and optimizer state. A step adds activations,
communication buffers and, under FSDP, the gathered *units*, which are the modules that it wraps. A strategy's flags
`shards_parameters`, `shards_gradients` and `shards_optimizer` say which state it shards.

See docs/reference/plan.md for the method and its sources.
"""

from bisect import bisect_left
from dataclasses import asdict, dataclass
from typing import Any, Final

from zrun.plan.activations import Activations
from zrun.plan.model import Model, Unit
from zrun.plan.recipe import Recipe
from zrun.plan.strategies import Choice

BUCKET_ELEMENTS: Final = 500_000_000
"""DeepSpeed's default reduce_bucket_size. Two buckets exist, because one fills while the other is sent."""


@dataclass(frozen=True, slots=True)
class PersistentMemory:
    """The bytes that one rank holds between steps."""

    parameters: float
    gradients: float
    optimizer: float

    @property
    def total(self) -> float:
        return self.parameters + self.gradients + self.optimizer

    def to_json(self) -> dict[str, int]:
        return {name: round(size) for name, size in {**asdict(self), "total": self.total}.items()}


@dataclass(frozen=True, slots=True)
class TrainingOptions:
    """The training options that affect memory."""

    accumulation_steps: int = 1
    gradient_sync: str = "every"
    """Which backward passes of a step reduce the gradients: `every` or `last`."""
    optimizer: str = "foreach"
    ddp_buckets: str = "copy"
    """Whether DDP's buckets are a `copy` of the gradients, or the gradients are a `view` of the buckets."""
    headroom: float = 0.1
    """The share of device memory to leave free."""


@dataclass(frozen=True, slots=True)
class PeakMemory:
    """The components of a step's peak memory. Unknown `activations` are None and are left out of `total`."""

    parameters: float
    gradients: float
    optimizer: float
    gathered_parameters: float
    """Gathered parameters: the current unit, the prefetched unit and the root, or else the whole model."""
    unit_gradients: float
    """The gradients of the current unit and the root, before they are sharded."""
    reduction_buffers: float
    """The buffers in which gradients are reduced."""
    activations: float | None
    activation_gradients: float
    """The activation gradients of the current layer."""
    optimizer_step: float
    """The optimizer step's temporary memory. Activations have been freed by then."""
    has_accumulated_gradients: bool
    """Gradients from an earlier backward pass coexist with the activations."""

    @property
    def total(self) -> float:
        """The peak in bytes. Without accumulation, gradients replace activations, so only the larger counts."""
        activations = self.activations or 0.0
        if self.has_accumulated_gradients:
            gradients_and_activations = self.gradients + activations
        else:
            gradients_and_activations = max(self.gradients, activations)

        during_backward = (
            gradients_and_activations
            + self.gathered_parameters
            + self.unit_gradients
            + self.reduction_buffers
            + self.activation_gradients
        )
        during_update = self.gradients + self.optimizer_step
        return self.parameters + self.optimizer + max(during_backward, during_update)

    def to_json(self) -> dict[str, Any]:
        return {
            "gathered": round(self.gathered_parameters),
            "unit_gradients": round(self.unit_gradients),
            "temporaries": round(self.reduction_buffers),
            "optimizer_step": round(self.optimizer_step),
            "activations": None if self.activations is None else round(self.activations),
            "working": round(self.activation_gradients),
            "gradients_meet_activations": self.has_accumulated_gradients,
        }


def estimate_persistent(choice: Choice, model: Model, recipe: Recipe) -> PersistentMemory:
    """Divide sharded state by the group size (ZeRO, Rajbhandari et al. 2020, section 5).

    `choice` is a sharding strategy with its group size, and `recipe` gives the bytes per parameter of each state.
    """
    group_size = choice.shard_group
    strategy = choice.strategy
    parameters = model.params * recipe.parameter_bytes / (group_size if strategy.shards_parameters else 1)
    # The strategy hpZ keeps a second copy of the parameters, which is sharded over only `secondary_copy_ranks` ranks.
    if choice.secondary_copy_ranks:
        parameters += model.params * recipe.gather_bytes / choice.secondary_copy_ranks
    return PersistentMemory(
        parameters=parameters,
        gradients=model.trainable_params * recipe.gradient_bytes / (group_size if strategy.shards_gradients else 1),
        optimizer=model.trainable_params * recipe.optimizer_bytes / (group_size if strategy.shards_optimizer else 1),
    )


def estimate_peak(
    choice: Choice,
    model: Model,
    recipe: Recipe,
    options: TrainingOptions,
    activations: Activations | None,
    micro_batch: int,
) -> PeakMemory:
    """Estimate the peak, which occurs in the largest unit's backward pass or in the optimizer step."""
    strategy = choice.strategy
    gathered, unit_gradients, buffers = _transients(choice, model, recipe, options)
    defers_reduction = options.gradient_sync == "last" and options.accumulation_steps > 1
    # Under `no_sync`, sharded gradients are not reduced until the last backward pass, so each rank holds them in full.
    if strategy.shards_optimizer and strategy.shards_gradients and defers_reduction:
        buffers += model.trainable_params * recipe.reduce_bytes

    # A foreach optimizer updates all its parameters at once, with a temporary value for each.
    updated_params = model.trainable_params / (choice.shard_group if strategy.shards_optimizer else 1)
    optimizer_step = updated_params * recipe.widest_moment_bytes if options.optimizer == "foreach" else 0.0
    if not strategy.shards_gradients:
        optimizer_step += buffers  # DDP's buckets stay allocated during the optimizer step

    persistent = estimate_persistent(choice, model, recipe)
    return PeakMemory(
        parameters=persistent.parameters,
        gradients=persistent.gradients,
        optimizer=persistent.optimizer,
        gathered_parameters=gathered,
        unit_gradients=unit_gradients,
        reduction_buffers=buffers,
        activations=activations.bytes(micro_batch) if activations else None,
        activation_gradients=activations.working_per_sample * micro_batch if activations else 0.0,
        optimizer_step=optimizer_step,
        has_accumulated_gradients=options.accumulation_steps > 1,
    )


def _transients(choice: Choice, model: Model, recipe: Recipe, options: TrainingOptions) -> tuple[float, float, float]:
    """Return the bytes of (gathered parameters, unsharded unit gradients, gradient communication buffers).

    A unit's backward pass needs its parameters, its gradients and the prefetched previous unit. The root, with the
    embedding and the head, stays gathered from the forward pass on. If the units are unknown, only the terms that do
    not depend on them are counted.
    """
    strategy = choice.strategy
    if not strategy.shards_gradients:  # DDP and ZeRO-1
        buckets = model.trainable_params * recipe.gradient_bytes if options.ddp_buckets == "copy" else 0.0
        return 0.0, 0.0, buckets
    if not strategy.shards_parameters:  # ZeRO-2
        buckets = 2.0 * min(BUCKET_ELEMENTS, model.trainable_params) * recipe.reduce_bytes
        return 0.0, 0.0, buckets

    root = model.root_unit if model.wrap_units else Unit(0, 0)
    gathered, gradients = _largest_unit_backward(model, recipe)
    gradients += root.trainable_params * recipe.gather_bytes
    if strategy.gathers_by_unit:
        gathered += root.params * recipe.gather_bytes
    else:
        gathered = model.params * recipe.gather_bytes

    reduce_buffer = max(unit.trainable_params for unit in (*model.wrap_units, root)) * recipe.reduce_bytes
    return gathered, gradients, reduce_buffer


def _largest_unit_backward(model: Model, recipe: Recipe) -> tuple[float, float]:
    """Return the bytes of gathered parameters and of gradients for the unit whose backward pass needs the most."""
    sizes = []
    prefetched_params = 0
    for unit in model.wrap_units:
        gathered = (unit.params + prefetched_params) * recipe.gather_bytes
        gradients = unit.trainable_params * recipe.gather_bytes
        sizes.append((gathered, gradients))
        prefetched_params = unit.params  # backward runs in reverse, so the next unit prefetches this one
    return max(sizes, key=sum, default=(0.0, 0.0))


def check_fit(peak_bytes: float, memory: int, headroom: float) -> str:
    """Return `yes` if the peak fits with headroom, `barely` if it fits only without, and otherwise `no`."""
    if peak_bytes <= memory * (1 - headroom):
        return "yes"
    return "barely" if peak_bytes <= memory else "no"


def largest_micro_batch(
    choice: Choice, model: Model, recipe: Recipe, options: TrainingOptions, activations: Activations, memory: int
) -> int:
    """Return the largest micro-batch that fits with headroom, or 0 if none does."""

    def is_too_large(micro_batch: int) -> bool:
        peak = estimate_peak(choice, model, recipe, options, activations, micro_batch)
        return check_fit(peak.total, memory, options.headroom) != "yes"

    bound = 1
    while not is_too_large(bound) and bound < 1 << 62:  # limited in case the model saves no activations
        bound *= 2
    # The range starts at 1, so the index of the first size that is too large is the last size that fits.
    return bisect_left(range(1, bound), True, key=is_too_large)
