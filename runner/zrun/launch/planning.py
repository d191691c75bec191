"""Gathers the inputs of zrun.plan for `zrun plan` and `zrun launch`: a job's settings and earlier runs.

A *plan* estimates a job's memory and communication before it runs. `Plan` holds the inputs, from the job file's `plan`
block. A ModelContext has the means to learn the model's size: an interpreter to build it in, and the checkpoints and
measurements of earlier runs. `origins` maps each input that the user did not give to a phrase that says its source.
"""

import math
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace
from typing_extensions import TypedDict

from zrun.client.lookup import read_json
from zrun.client.stored import read_verdict
from zrun.core import env
from zrun.core.interpreters import RANK_PATH, default_python
from zrun.core.run_dir import RunFolder
from zrun.core.storage.path import StoragePath as CheckpointPlace
from zrun.core.storage.path import parse_location
from zrun.decisions.views.decoding import decode
from zrun.launch import runs
from zrun.plan.model_size import ModelContext
from zrun.spec.job import JobSpec, Plan

_MAX_RUNS: Final = 20
"""How many of the newest runs are searched for measurements."""


def get_plan_inputs(spec: JobSpec) -> Plan:
    """Return the `plan` block, with the world size derived from the job's nodes and ranks."""
    plan = spec.plan
    # `nproc_per_node` may be a word such as `auto`, which only the node itself can turn into a number.
    ranks_per_node = spec.nproc_per_node if isinstance(spec.nproc_per_node, int) else plan.ranks_per_node
    return replace(
        plan,
        ranks_per_node=plan.ranks_per_node or ranks_per_node,
        world=plan.world or (spec.nodes_max * ranks_per_node if ranks_per_node else None),
    )


class EarlierRun(TypedDict):
    """What the run with the id `run` has measured in its first steps. `dtype` is that of its parameters."""

    run: str
    global_batch: int
    dtype: str
    step_s: float
    strategy: str | None
    shard_group: int | None


def build_context(spec: JobSpec | None, runs_dir: Path | None) -> ModelContext:
    """Return the means to learn the model's size. Without a job, they are the current directory and interpreter."""
    variables, _ = env.without_launcher_variables(env.snapshot())
    if spec is None or runs_dir is None:
        return ModelContext(str(Path.cwd()), default_python(), variables)
    folders = runs.find_runs(runs_dir, spec.name)
    return ModelContext(
        spec.workdir,
        spec.python or default_python(),
        {**variables, **spec.env},
        _checkpoints(spec, folders),
        _newest_measurements(folders),
    )


def _checkpoints(spec: JobSpec, folders: list[RunFolder]) -> Iterator[CheckpointPlace]:
    """Yield the checkpoint directories of earlier runs, newest first."""
    for folder in folders:
        yield parse_location(spec.checkpoint.dir, folder.root)


def _newest_measurements(folders: list[RunFolder]) -> list[dict[str, Any]]:
    """Return the first-step measurements of the newest run that has them, as a list of at most one."""
    for folder in folders[:_MAX_RUNS]:
        if (measured := read_verdict(folder)["measured"]) is not None:
            return [
                {**measured, "run": folder.job, "global_batch": read_json(folder.data_order_file).get("global_batch")}
            ]
    return []


def earlier_run(context: ModelContext) -> EarlierRun:
    """Return what the job's newest measured run tells. All values are blank if there is none."""
    return decode(EarlierRun, next(iter(context.first_step_measurements), {}))


def with_earlier_run(inputs: Plan, context: ModelContext, origins: dict[str, str]) -> Plan:
    """Fill in the micro-batch and the *recipe* (the training's precision) from the newest run, if they are not given.

    For each that is not given, this adds to `origins` where the value comes from, or that a default is assumed.
    """
    earlier = earlier_run(context)
    if inputs.micro_batch is None:
        samples = earlier["global_batch"]
        micro_batches_per_step = (inputs.world or 1) * (inputs.accumulate or 1)
        origins["micro_batch"] = "assumed to be 1; give --micro-batch"
        if samples > 0:
            inputs = replace(inputs, micro_batch=math.ceil(samples / micro_batches_per_step))
            origins["micro_batch"] = f"from the global batch of {samples:,} samples in run {earlier['run']}"

    if inputs.recipe is None:
        origins["recipe"] = "assumed; give --recipe"
        if earlier["dtype"] == "float32":
            inputs = replace(inputs, recipe="fp32")
            origins["recipe"] = f"run {earlier['run']} had float32 parameters; give --recipe if it computes in bf16"
    return inputs


def every_s(spec: JobSpec, context: ModelContext) -> float | None:
    """Return checkpoint.every in seconds. Converting from steps needs the step time of an earlier run."""
    checkpoint = spec.checkpoint
    step_s = earlier_run(context)["step_s"]
    if checkpoint.every_s is None and checkpoint.every_steps and step_s:
        return checkpoint.every_steps * float(step_s)
    return checkpoint.every_s


def rank_env(variables: Mapping[str, str]) -> dict[str, str]:
    """Add only the rank-side packages to PYTHONPATH, for an interpreter without zrun installed."""
    return {
        **variables,
        "PYTHONPATH": ":".join(path for path in (variables.get("PYTHONPATH", ""), str(RANK_PATH)) if path),
    }
