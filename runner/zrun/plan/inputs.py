"""Resolves the `plan` block and options into complete planner inputs, recording where assumed values come from."""

from dataclasses import dataclass, field

from zrun.core.errors import UsageError
from zrun.plan.activations import Activations, Shape, estimate_activations
from zrun.plan.checkpoint import CheckpointCost, Storage, estimate_checkpoint
from zrun.plan.communication import Links
from zrun.plan.compute import Speed
from zrun.plan.ettr import FailureModel
from zrun.plan.memory import TrainingOptions
from zrun.plan.model import Model
from zrun.plan.past_runs import RunHistory
from zrun.plan.recipe import Recipe, parse_recipe
from zrun.plan.strategies import Layout, build_layout
from zrun.spec.job import Plan
from zrun.spec.plan import PUBLISHED

ASSUMED_DETECTION_S = 60.0
ASSUMED_RESTART_S = 300.0


@dataclass(frozen=True, slots=True)
class PlanInputs:
    """The planner's inputs, with all defaults filled in."""

    model: Model
    models_by_wrap: dict[str, Model]
    """The same model under alternative wrap policies of FSDP."""
    recipe: Recipe
    """The dtype of each kind of training state."""
    rank_layout: Layout
    """The number of ranks, in all and per node."""
    device_memory_bytes: int | None
    """Per rank."""
    options: TrainingOptions
    activations: Activations | None
    shape: Shape | None
    """The transformer's dimensions, such as its layers and heads."""
    micro_batch: int
    sequence: int | None
    """The sequence length in tokens."""
    activation_checkpointing: str
    """`none` or `full`."""
    routing: str
    """How a collective crosses nodes: in one `flat` ring, or `hierarchical`, between nodes and then within each."""
    links: Links
    speed: Speed
    storage: Storage
    checkpoint_cost: CheckpointCost
    failure_model: FailureModel | None
    """None if the cost of a checkpoint is unknown."""
    assumption_origins: dict[str, str] = field(default_factory=dict)
    """For example `{"detection_s": "assumed"}`."""
    configured_interval_s: float | None = None
    """The job file's `checkpoint.every`, if it is a duration."""


def resolve_inputs(
    plan: Plan,
    model: Model,
    wraps: dict[str, Model],
    counted: Activations | None,
    measured: RunHistory,
    configured_s: float | None = None,
) -> PlanInputs:
    """Fill in all defaults. Raises UsageError if a required value is missing or values conflict.

    A value comes from `plan` if the user has given it, otherwise from what was `measured` in earlier runs, and
    otherwise from a default. `counted` are the activations of a traced forward pass, which replace the estimate.
    """
    if plan.world is None:
        raise UsageError("the number of ranks is unknown", "give --world, or nodes and nproc_per_node in the job file")

    recipe = parse_recipe(plan.recipe or "mixed")
    shape = _shape(plan, recipe)
    checkpointing = plan.checkpointing or "none"
    layout = build_layout(plan.world, plan.ranks_per_node or 8)

    # The checkpoint is estimated twice. Its size needs no bandwidths, and decides whether earlier saves are comparable.
    storage, storage_origins = _storage(plan, measured, estimate_checkpoint(model, recipe, plan.world, Storage()).bytes)
    # Its times then follow from the bandwidths.
    checkpoint_cost = estimate_checkpoint(model, recipe, plan.world, storage)
    failure_model, origins = _failure_model(plan, layout, checkpoint_cost, measured)
    origins |= storage_origins

    return PlanInputs(
        model=model,
        models_by_wrap=wraps,
        recipe=recipe,
        rank_layout=layout,
        device_memory_bytes=plan.memory_bytes,
        options=_training_options(plan),
        activations=counted or (estimate_activations(shape, checkpointing) if shape else None),
        shape=shape,
        micro_batch=plan.micro_batch or 1,
        sequence=plan.sequence,
        activation_checkpointing=checkpointing,
        routing=plan.routing or "flat",
        links=Links(plan.intra, plan.inter, plan.latency_intra_s or 0.0, plan.latency_inter_s or 0.0),
        speed=Speed(plan.flops, plan.mfu or 0.4),  # MFU is the share of the peak FLOP/s that the training reaches
        storage=storage,
        checkpoint_cost=checkpoint_cost,
        failure_model=failure_model,
        assumption_origins=origins,
        configured_interval_s=configured_s,
    )


def _storage(plan: Plan, measured: RunHistory, state_bytes: float) -> tuple[Storage, dict[str, str]]:
    """Return the configured bandwidths, falling back to those measured in earlier saves."""
    rates = measured.estimate_save_rates(state_bytes)
    if rates is None:
        return Storage(plan.storage, plan.staging), {}

    origins = {}
    if plan.storage is None:
        origins["storage"] = f"{rates.storage / 1e9:.3g} GB/s, median of {rates.description} by this installation"
    if plan.staging is None and rates.host_copy_rate is not None:
        origins["staging"] = (
            f"{rates.host_copy_rate / 1e9:.3g} GB/s per rank, from how long the same saves blocked training"
        )
    return Storage(plan.storage or rates.storage, plan.staging or rates.host_copy_rate), origins


def _training_options(plan: Plan) -> TrainingOptions:
    return TrainingOptions(
        plan.accumulate or 1,
        plan.sync or "every",
        plan.optimizer or "foreach",
        plan.ddp_buckets or "copy",
        0.1 if plan.headroom is None else plan.headroom,
    )


def _shape(plan: Plan, recipe: Recipe) -> Shape | None:
    """Return the model's dimensions, or None if any is missing, in which case activations are not estimated."""
    if plan.layers is None or plan.hidden is None or plan.heads is None or plan.sequence is None:
        return None
    if (plan.deltanet_layers or 0) > plan.layers:
        raise UsageError(
            f"{plan.deltanet_layers} Gated DeltaNet layers exceed the total of {plan.layers}",
            "--layers counts both attention and Gated DeltaNet layers",
        )
    if plan.head_width is None and plan.hidden % plan.heads:
        raise UsageError(f"hidden {plan.hidden} does not divide into {plan.heads} heads", "give --head-width")

    return Shape(
        layers=plan.layers,
        hidden=plan.hidden,
        heads=plan.heads,
        sequence=plan.sequence,
        item_bytes=recipe.gather_bytes,
        deltanet_layers=plan.deltanet_layers or 0,
        kv_heads=plan.kv_heads or 0,
        head_width=plan.head_width or 0,
        given_mlp_width=plan.inner or 0,
        gated=(plan.mlp or "gated") == "gated",
        dropout=bool(plan.dropout),
        vocabulary=plan.vocabulary or 0,
        flash=(plan.attention or "flash") == "flash",
    )


def _failure_model(
    plan: Plan, layout: Layout, checkpoint_cost: CheckpointCost, measured: RunHistory
) -> tuple[FailureModel | None, dict[str, str]]:
    """Return the failure model, and the origin of each of its values that the user has not given."""
    measured_origin = f"median of {measured.incident_count} incidents of this installation"
    origins: dict[str, str] = {}

    detection = plan.detection_s
    if detection is None:
        detection = ASSUMED_DETECTION_S if measured.detection_s is None else measured.detection_s
        origins["detection_s"] = "assumed" if measured.detection_s is None else measured_origin

    restart = plan.restart_s
    if restart is None:
        # The measured restarts loaded other checkpoints, so add the load time of this one.
        restart = (
            ASSUMED_RESTART_S if measured.restart_s is None else measured.restart_s + (checkpoint_cost.load_s or 0.0)
        )
        load = ", plus the time to load this checkpoint" if checkpoint_cost.load_s else ""
        origins["restart_s"] = "assumed" if measured.restart_s is None else measured_origin + load

    failures = plan.failures
    if failures is None:
        failures = PUBLISHED["rsc-1"]  # per 1000 node-days, on a research cluster of Meta
        origins["failures"] = "published for RSC-1"

    stall = plan.stall_s
    if stall is None:
        stall, origins["stall_s"] = _stall(checkpoint_cost)
    if stall is None:
        return None, origins
    # Training pauses only for the stall. The checkpoint is usable once the rest of the save has ended too.
    lag = max(0.0, (checkpoint_cost.save_s or 0.0) - stall)
    return FailureModel(layout.nodes, failures, detection, restart, stall, lag), origins


def _stall(checkpoint_cost: CheckpointCost) -> tuple[float | None, str]:
    """Return for how long a checkpoint pauses the training, and how that was derived."""
    if checkpoint_cost.staging_s is not None:
        return checkpoint_cost.staging_s, "copy to host memory at the staging rate; the rest is in the background"
    if checkpoint_cost.save_s is not None:
        return checkpoint_cost.save_s, "the whole save, because no staging rate is given"
    return None, "not known: give --storage, --staging or --stall"
