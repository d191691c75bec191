"""Computes a plan with what this machine knows: its links, its memory and its user's past runs.

A launch imports this only if the model's size is known.

A *plan* estimates a job's memory and communication for each parallelism strategy. `Plan` holds its inputs, where
`intra` and `inter` are the link speeds within and between nodes. `origins` tells the user where each input came from.
"""

from pathlib import Path
from typing import Any

from msgspec.structs import replace

from zrun.agent.host import gpus
from zrun.client import registry
from zrun.core.host.memory import free_memory
from zrun.core.run_dir import RunFolder
from zrun.plan import benchmarks, table
from zrun.plan.inputs import resolve_inputs
from zrun.plan.model_size import ModelSize
from zrun.plan.past_runs import read_run_history
from zrun.plan.result import build_plan
from zrun.spec.job import Plan


def links_file() -> Path:
    return registry.state_folder() / "links.json"


def with_saved_links(inputs: Plan, origins: dict[str, str], cluster: str = "") -> Plan:
    """Fill in unspecified link speeds from saved measurements. `cluster` is a coordinator's address."""
    # Prefer the cluster's measurement to this machine's.
    for measurement in (
        benchmarks.load_measurement(links_file(), cluster) if cluster else None,
        benchmarks.load_measurement(links_file()),
    ):
        if measurement is not None:
            return with_links(inputs, measurement, origins)
    return inputs


def with_links(inputs: Plan, measurement: benchmarks.Measurement, origins: dict[str, str]) -> Plan:
    """Fill in the link speeds that the user has not given, and say in `origins` where they come from."""
    if inputs.intra is None and measurement.intra:
        origins["intra"] = f"{table.format_gb(measurement.intra)} GB/s, {measurement.origin}"
        inputs = replace(
            inputs, intra=measurement.intra, latency_intra_s=inputs.latency_intra_s or measurement.latency_intra_s
        )
        origins["latency_intra"] = f"{(inputs.latency_intra_s or 0) * 1e6:.0f} us per hop"
    if inputs.inter is None and measurement.inter:
        origins["inter"] = f"{table.format_gb(measurement.inter)} GB/s per node, {measurement.origin}"
        inputs = replace(
            inputs, inter=measurement.inter, latency_inter_s=inputs.latency_inter_s or measurement.latency_inter_s
        )
        origins["latency_inter"] = f"{(inputs.latency_inter_s or 0) * 1e6:.0f} us per hop"
    return inputs


def compute_plan(inputs: Plan, size: ModelSize, every_s: float | None, origins: dict[str, str]) -> dict[str, Any]:
    """Compute the plan as JSON, using statistics from this user's past runs. `every_s` is the checkpoint interval."""
    verdicts = (RunFolder(entry.folder).verdict_file for entry in registry.list_runs())
    plan = build_plan(
        resolve_inputs(
            inputs, size.model, size.models_by_wrap, size.traced_activations, read_run_history(verdicts), every_s
        )
    )
    plan["origins"] |= origins
    return plan


def get_local_memory(ranks: int) -> tuple[int, str]:
    """Return (bytes per rank, description): the smallest GPU's memory, or a share of the free host memory."""
    lines = gpus.run_nvidia_smi("--query-gpu=memory.total", "--format=csv,noheader,nounits")
    if sizes := [int(line) << 20 for line in lines if line.strip().isdecimal()]:
        return min(sizes), "of this machine's GPUs"
    return free_memory() // ranks, "free on this machine, per rank"
