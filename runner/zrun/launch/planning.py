"""Gathers the inputs of zrun.plan for `zrun plan` and `zrun launch`: settings, past runs, links and memory."""

import math
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace
from typing_extensions import TypedDict

from zrun.agent.host import gpus
from zrun.client import registry
from zrun.client.lookup import read_json
from zrun.client.stored import read_verdict
from zrun.core import env
from zrun.core.host.memory import free_memory
from zrun.core.interpreters import RANK_PATH, default_python
from zrun.core.run_dir import RunFolder
from zrun.core.storage.path import StoragePath as CheckpointPlace
from zrun.core.storage.path import parse_location
from zrun.decisions.views.decoding import decode
from zrun.launch import runs
from zrun.plan import benchmarks, table
from zrun.plan.inputs import resolve_inputs
from zrun.plan.model_size import ModelContext, ModelSize
from zrun.plan.past_runs import read_run_history
from zrun.plan.result import build_plan
from zrun.spec.job import JobSpec, Plan

_MAX_RUNS: Final = 20


def links_file() -> Path:
    return registry.state_folder() / "links.json"


def get_plan_inputs(spec: JobSpec) -> Plan:
    """Return the `plan` block, with the world size derived from the job's nodes and ranks."""
    block = spec.plan
    each = spec.nproc_per_node if isinstance(spec.nproc_per_node, int) else block.ranks_per_node
    return replace(
        block,
        ranks_per_node=block.ranks_per_node or each,
        world=block.world or (spec.nodes_max * each if each else None),
    )


class EarlierRun(TypedDict):
    run: str
    global_batch: int
    dtype: str
    step_s: float
    strategy: str | None
    shard_group: int | None


def build_context(spec: JobSpec | None, runs_dir: Path | None) -> ModelContext:
    """Return the context in which the model's callable is imported, without launcher variables."""
    mine, _ = env.without_launchers(env.snapshot())
    if spec is None or runs_dir is None:
        return ModelContext(str(Path.cwd()), default_python(), mine)
    folders = runs.find_runs(runs_dir, spec.name)
    return ModelContext(
        spec.workdir,
        spec.python or default_python(),
        {**mine, **spec.env},
        _checkpoints(spec, folders),
        _first_steps(folders),
    )


def _checkpoints(spec: JobSpec, folders: list[RunFolder]) -> Iterator[CheckpointPlace]:
    """Yield the checkpoint directories of earlier runs, newest first."""
    for folder in folders:
        yield parse_location(spec.checkpoint.dir, folder.root)


def _first_steps(folders: list[RunFolder]) -> list[dict[str, Any]]:
    """Return the first-step measurements of the newest run that has them."""
    for folder in folders[:_MAX_RUNS]:
        if (found := read_verdict(folder)["measured"]) is not None:
            return [{**found, "run": folder.job, "global_batch": read_json(folder.data).get("global_batch")}]
    return []


def earlier_run(place: ModelContext) -> EarlierRun:
    """Return what the job's newest measured run tells. All values are blank if there is none."""
    return decode(EarlierRun, next(iter(place.measured), {}))


def with_earlier_run(inputs: Plan, place: ModelContext, origins: dict[str, str]) -> Plan:
    """Take an unspecified micro-batch and recipe from the job's newest run, or else say that they are assumed."""
    earlier = earlier_run(place)
    if inputs.micro_batch is None:
        samples = earlier["global_batch"]
        parts = (inputs.world or 1) * (inputs.accumulate or 1)
        origins["micro_batch"] = "assumed to be 1; give --micro-batch"
        if samples > 0:
            inputs = replace(inputs, micro_batch=math.ceil(samples / parts))
            origins["micro_batch"] = f"from the global batch of {samples:,} samples in run {earlier['run']}"
    if inputs.recipe is None:
        origins["recipe"] = "assumed; give --recipe"
        if earlier["dtype"] == "float32":
            inputs = replace(inputs, recipe="fp32")
            origins["recipe"] = f"run {earlier['run']} had float32 parameters; give --recipe if it computes in bf16"
    return inputs


def every_s(spec: JobSpec, place: ModelContext) -> float | None:
    """Return checkpoint.every in seconds. Converting from steps needs the step time of an earlier run."""
    checkpoint = spec.checkpoint
    step_s = earlier_run(place)["step_s"]
    if checkpoint.every_s is None and checkpoint.every_steps and step_s:
        return checkpoint.every_steps * float(step_s)
    return checkpoint.every_s


def rank_env(given: Mapping[str, str]) -> dict[str, str]:
    """Add only the rank-side packages to PYTHONPATH, for an interpreter without zrun installed."""
    return {**given, "PYTHONPATH": ":".join(one for one in (given.get("PYTHONPATH", ""), str(RANK_PATH)) if one)}


def with_saved_links(inputs: Plan, origins: dict[str, str], cluster: str = "") -> Plan:
    """Fill in unspecified link speeds from saved measurements. `cluster` is a coordinator's address."""
    for one in (
        benchmarks.load_measurement(links_file(), cluster) if cluster else None,
        benchmarks.load_measurement(links_file()),
    ):
        if one is not None:
            return with_links(inputs, one, origins)
    return inputs


def with_links(inputs: Plan, one: benchmarks.Measurement, origins: dict[str, str]) -> Plan:
    if inputs.intra is None and one.intra:
        origins["intra"] = f"{table.format_gb(one.intra)} GB/s, {one.origin}"
        inputs = replace(inputs, intra=one.intra, latency_intra_s=inputs.latency_intra_s or one.latency_intra_s)
        origins["latency_intra"] = f"{(inputs.latency_intra_s or 0) * 1e6:.0f} us per hop"
    if inputs.inter is None and one.inter:
        origins["inter"] = f"{table.format_gb(one.inter)} GB/s per node, {one.origin}"
        inputs = replace(inputs, inter=one.inter, latency_inter_s=inputs.latency_inter_s or one.latency_inter_s)
        origins["latency_inter"] = f"{(inputs.latency_inter_s or 0) * 1e6:.0f} us per hop"
    return inputs


def compute_plan(inputs: Plan, size: ModelSize, every_s: float | None, origins: dict[str, str]) -> dict[str, Any]:
    """Compute the plan as JSON, using statistics from this user's past runs."""
    verdicts = (RunFolder(entry.folder).verdict for entry in registry.known())
    found = build_plan(
        resolve_inputs(inputs, size.model, size.wraps, size.counted, read_run_history(verdicts), every_s)
    )
    found["origins"] |= origins
    return found


def get_local_memory(ranks: int) -> tuple[int, str]:
    """Return (bytes per rank, description): the smallest GPU's memory, or a share of the free host memory."""
    lines = gpus.query("--query-gpu=memory.total", "--format=csv,noheader,nounits")
    if sizes := [int(line) << 20 for line in lines if line.strip().isdecimal()]:
        return min(sizes), "of this machine's GPUs"
    return free_memory() // ranks, "free on this machine, per rank"
