"""Determines a model's size from explicit counts, a MODULE:CALLABLE, safetensors files or an earlier attempt.

`zrun plan` also needs the model's *units*, the modules that FSDP gathers as a whole. A *wrap* is one way to divide the
model into units. One wrap is chosen for the plan, and the others are shown for comparison.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from zrun.core.errors import UsageError
from zrun.core.storage.path import StoragePath as CheckpointPlace
from zrun.plan import model_files, subprocesses
from zrun.plan.activations import Activations
from zrun.plan.model import Model, Unit, build_model, even_units, parse_wrap
from zrun.spec.job import Plan


@dataclass(frozen=True, slots=True)
class ModelSize:
    """A model's size, its alternative wrap policies and, if a loss was given, its traced activations."""

    model: Model
    models_by_wrap: dict[str, Model] = field(default_factory=dict)
    traced_activations: Activations | None = None


@dataclass(frozen=True, slots=True)
class ModelContext:
    """Where to look for a model's size and how to run the job's code.

    The directories in `checkpoints` and the `first_step_measurements` come from earlier attempts, newest first. A
    measurement has the keys of core/ipc/first_steps.py, plus `run`.
    """

    workdir: str
    python: str
    env: Mapping[str, str]
    checkpoints: Iterable[CheckpointPlace] = ()
    first_step_measurements: Iterable[Mapping[str, Any]] = ()
    timeout_s: float = subprocesses.TIMEOUT_S


def resolve_model_size(plan: Plan, context: ModelContext) -> ModelSize:
    """Return the model's size from the first available source. Raises UsageError if none is usable."""
    if plan.model is not None and plan.params is not None:
        raise UsageError("params and model both specify the model size", "give one of the two")
    if plan.loss is not None and not _is_callable(plan.model):
        raise UsageError("--loss needs a model to run", "give --model MODULE:CALLABLE too")

    if _is_callable(plan.model):
        return _from_probe(plan, context)
    if plan.model is not None:
        stored_model = model_files.from_path(Path(context.workdir, plan.model))
        return _from_counts(plan, stored_model.params, stored_model.unit_sizes, stored_model.source)
    if plan.params is not None:
        return _from_counts(plan, plan.params, (), "params")

    for directory in context.checkpoints:
        if earlier := model_files.from_latest_checkpoint(directory):
            return _from_counts(plan, earlier.params, earlier.unit_sizes, earlier.source)
    for measurement in context.first_step_measurements:
        if isinstance(params := measurement.get("params"), int):
            # The user's `frozen` takes precedence over the count of trainable parameters that the run has recorded.
            frozen = plan.frozen
            if frozen is None and isinstance(trainable := measurement.get("trainable"), int):
                frozen = params - trainable
            return _from_counts(replace(plan, frozen=frozen), params, (), f"recorded by run {measurement.get('run')}")

    raise UsageError(
        "the model's size is not known",
        "give --params 27B, --model MODULE:CALLABLE, --model PATH of safetensors, or a plan block in the job file; a "
        "job that has made twenty steps or committed a checkpoint needs none of them",
    )


def _is_callable(model: str | None) -> bool:
    """Whether `--model` names a function, such as `models:build`, rather than a path."""
    return model is not None and ":" in model and "/" not in model and not model.endswith((".safetensors", ".json"))


def _from_counts(plan: Plan, params: int, units: tuple[int, ...], source: str) -> ModelSize:
    """Divide the parameters into units: those of `--wrap`, or else `units`, or else one for each layer."""
    frozen = plan.frozen or 0
    if plan.wrap is not None:
        if plan.wrap in {"layer", "superblock"}:
            raise UsageError(
                f"--wrap {plan.wrap} needs --model MODULE:CALLABLE", "or write the sizes: 64x400M, or 16x(3x420M,430M)"
            )
        wrap = parse_wrap(plan.wrap)
        model = build_model(params, frozen, wrap.units, source)
        # The *groups* merge each parenthesized list of units, as in `16x(3x420M,430M)`. They give a second wrap.
        if wrap.groups == wrap.units:
            return ModelSize(model, {f"{len(wrap.units)} units": model})
        groups = build_model(params, frozen, wrap.groups, source)
        return ModelSize(model, {f"{len(wrap.units)} units": model, f"{len(wrap.groups)} groups": groups})

    if not units and plan.layers is not None:
        # The embedding is in no layer. It is assumed to be at most half of the model.
        embedding_params = min(params // 2, (plan.vocabulary or 0) * (plan.hidden or 0))
        units = tuple(even_units(params, plan.layers, outside=embedding_params))
    model = build_model(params, frozen, units, source)
    return ModelSize(model, {f"{len(units)} units": model} if units else {})


def _from_probe(plan: Plan, context: ModelContext) -> ModelSize:
    """Have model_probe.py build the model in the job's interpreter, and choose among the wraps that it finds.

    The probe answers with these keys:

        whole         [parameters, trainable parameters] of the model
        wraps         such a pair for each unit, under `layer` (innermost ModuleLists) and `superblock` (outermost)
        activations   bytes `per_sample` and `fixed`, if a loss was given
    """
    probe = subprocesses.run(
        [context.python, str(subprocesses.HERE / "model_probe.py"), str(plan.model), plan.loss or ""],
        context.workdir,
        context.env,
        f"building {plan.model} on the meta device",
        f"it is imported in {context.workdir} with {context.python} and called without arguments; it must return a "
        "torch.nn.Module"
        + ("; --loss is called with the model and a number of samples, and returns the loss" if plan.loss else ""),
        context.timeout_s,
    )

    wraps = {name: _model(probe["whole"], units, str(plan.model)) for name, units in probe["wraps"].items()}
    counted = probe.get("activations")
    activations = None
    if counted:
        layers = max((len(model.wrap_units) for model in wraps.values()), default=1)
        # The second value is the working memory of one layer's backward pass, taken as an average layer's activations.
        activations = Activations(counted["per_sample"], counted["per_sample"] / layers, counted["fixed"], "counted")

    if plan.wrap is not None and plan.wrap not in wraps:
        raise UsageError(
            f"--wrap {plan.wrap}: {plan.model} has {', '.join(wraps) or 'no list of layers (torch.nn.ModuleList)'}",
            "leave --wrap out, or give --params and the sizes",
        )
    unwrapped = _model(probe["whole"], [], str(plan.model))
    chosen = wraps.get(plan.wrap or "layer") or next(iter(wraps.values()), unwrapped)
    return ModelSize(chosen, wraps, activations)


def _model(whole: list[int], units: list[list[int]], source: str) -> Model:
    params, trainable = whole
    return Model(params, trainable, tuple(Unit(*counts) for counts in units), source)
