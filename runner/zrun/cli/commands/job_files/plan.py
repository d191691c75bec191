"""`zrun plan`: estimates memory use, communication and the cost of failures before a job runs.

The options mirror the job file's `plan` block (spec/plan.py). This module gathers the inputs for zrun.plan: the job
file, the model, past incidents and link measurements. With a coordinator, `--measure` submits the collective benchmark
as a short job.
"""

import os
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import click
from msgspec.structs import replace

from zrun.cli.options import FILE, json_option
from zrun.cli.output import console
from zrun.client.http import Client
from zrun.client.lookup import token_from_env
from zrun.client.runs_folder import default_runs_folder
from zrun.core import env
from zrun.core.errors import SpecError, UsageError, ZrunError
from zrun.core.states import FINAL, JobState
from zrun.decisions.views.decoding import decode_status
from zrun.launch import local_plan, planning, runs
from zrun.migrations.job_yaml import read_job_text
from zrun.plan import benchmarks, table
from zrun.plan.benchmarks import BENCHMARK_ARGS, Measurement, parse_measurement
from zrun.plan.model_size import ModelContext, resolve_model_size
from zrun.spec.job import JobSpec, Plan, Restart, Standby, spec_to_dict
from zrun.spec.load import load_job
from zrun.spec.plan import PLAN, option, read_options
from zrun.spec.syntax.problem import Problems

_POLL_S: Final = 0.3
_MAX_DURATION_S: Final = 900.0


def measure_nodes(spec: JobSpec, runs_dir: Path, address: str) -> Measurement:
    """Benchmark collectives on the job's nodes, waiting until they are free.

    Raises ZrunError on failure. The benchmark job is always stopped.
    """
    benchmark = build_benchmark_job(spec)
    with Client(address, token_from_env(), timeout_s=30.0) as client:
        folder = runs.make_folder(runs_dir, benchmark.name)
        variables, _ = env.without_launcher_variables(env.snapshot())
        body = {
            "spec": spec_to_dict(benchmark),
            "run_dir": str(folder.root),
            "env": variables,
            "secrets": {},
            "fresh": True,
        }
        job = str(client.submit(body)["job"])
        console.say(f"zrun: {job}: timing collectives across {spec.nodes_max} node(s), about half a minute")

        try:
            links = _wait_for_measurements(client, job)
        finally:
            if client.status(job)["state"] not in FINAL:
                client.send_command(job, "stop", {"now": True})
    return parse_measurement(links, address)


def build_benchmark_job(spec: JobSpec) -> JobSpec:
    """Build the benchmark job for the nodes of `spec`, without secrets or notifications."""
    return replace(
        spec,
        name=f"{spec.name[:56].rstrip('-')}-links",  # a job's name has at most 63 characters
        run=list(BENCHMARK_ARGS),
        setup=None,
        secrets=[],
        notify=[],
        launcher="torchrun",
        restart=Restart(policy="never"),
        standby=Standby(enabled=False),
        plan=Plan(),
        max_duration_s=_MAX_DURATION_S,
    )


def _wait_for_measurements(client: Client, job: str) -> Mapping[str, Any]:
    shown_reason = ""
    while True:
        status = decode_status(client.status(job))
        state = status["state"]
        if state == JobState.PENDING and status["reason"] != shown_reason:
            shown_reason = status["reason"]
            console.say(f"zrun: {job} is pending: {shown_reason}")
        if state in FINAL:
            break
        time.sleep(_POLL_S)

    # The benchmark reports its results as a metric of its job.
    links = status["metrics"].get("links")
    if state != JobState.SUCCEEDED:
        raise ZrunError(f"{job} is {state}: {status['reason']}", f"see `zrun logs {job}`")
    if not isinstance(links, dict):
        raise UsageError(f"{job} reported no measurements", "install this version of zrun on its nodes")
    return links


_MAX_LOCAL_RANKS: Final = 8


def _field_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add an option for each field of the `plan` block."""
    for field in reversed(PLAN.fields):
        function = click.option(option(field.name), field.name, metavar="VALUE", help=field.doc)(function)
    return function


@click.command()
@click.argument("file", required=False, type=FILE)
@_field_options
@click.option("--measure", is_flag=True, help="Benchmark collectives first, and save the result for later plans.")
@click.option("--measure-wrap", is_flag=True, help="Benchmark a few training steps with each wrapping policy.")
@click.option("--coordinator", metavar="URL", help="With --measure: benchmark across this coordinator's nodes.")
@click.option("--set", "overrides", multiple=True, metavar="a.b=c", help="Override a job file field.")
@json_option
def plan(
    file: Path | None,
    measure: bool,
    measure_wrap: bool,
    coordinator: str | None,
    overrides: tuple[str, ...],
    as_json: bool,
    **options: str | None,
) -> int:
    """Estimate the memory, communication and failure costs of each parallelism strategy.

    Describe the model and cluster in the `plan` block of FILE, with options, or both.

    \b
    Examples:
      zrun plan --params 27B --world 64 --memory 80GB
      zrun plan job.yaml --measure
    """  # noqa: D301 - click needs a real backspace character
    if coordinator and measure and file is None:
        raise UsageError(
            "--measure --coordinator requires a job file to select the nodes",
            "run `zrun plan job.yaml --measure --coordinator URL`, or omit --coordinator to measure this machine",
        )

    inputs, spec = _load_inputs({name: text for name, text in options.items() if text is not None}, file, overrides)
    runs_dir = default_runs_folder(file.parent) if file else None
    context = planning.build_context(spec, runs_dir)
    address = coordinator or env.get(env.COORDINATOR)

    # The calls below fill in missing inputs, and note in `origins` where each value has come from.
    origins: dict[str, str] = {}
    if spec is not None:
        inputs = planning.with_earlier_run(inputs, context, origins)
    if measure:
        inputs = local_plan.with_links(inputs, _measure_links(inputs, spec, runs_dir, context, address), origins)
    else:
        inputs = local_plan.with_saved_links(inputs, origins, address)

    save_interval_s = planning.every_s(spec, context) if spec else None
    estimate = local_plan.compute_plan(inputs, resolve_model_size(inputs, context), save_interval_s, origins)
    estimate["measured_wraps"] = _measure_wraps(inputs, context) if measure_wrap else None
    if as_json:
        console.put_json(estimate)
    else:
        _show(estimate)
    return 0


def _load_inputs(options: dict[str, str], file: Path | None, overrides: tuple[str, ...]) -> tuple[Plan, JobSpec | None]:
    """Apply the options to the file's `plan` block. Raises SpecError listing the errors in either."""
    if file is None and overrides:
        raise UsageError("--set requires a job file", "zrun plan job.yaml --set a.b=c")
    problems = Problems()
    values = read_options(options, problems)
    if problems.count:
        raise SpecError("zrun plan: invalid options", "see `zrun plan --help`", problems.rendered())

    if file is None:
        if not {"params", "model"} & set(values):
            raise UsageError(
                "no model or job file given", "zrun plan --params 27B --world 64 --memory 80GB, or zrun plan job.yaml"
            )
        return Plan(**values), None

    spec = load_job(file, text=read_job_text(file), overrides=overrides)
    block = planning.get_plan_inputs(spec)
    # `params` and `model` are two ways to give the model's size, so --params drops the file's `model`, and vice versa.
    for name, alternative in (("params", "model"), ("model", "params")):
        if name in values and alternative not in values:
            block = replace(block, **{alternative: None})
    return replace(block, **values), spec


def _measure_links(
    inputs: Plan, spec: JobSpec | None, runs_dir: Path | None, context: ModelContext, address: str
) -> Measurement:
    """Measure links across the coordinator's nodes, or between local ranks, and save the result."""
    if address and spec is not None and runs_dir is not None:
        measurement = measure_nodes(spec, runs_dir, address)
    else:
        ranks = _local_ranks(inputs)
        console.say(f"zrun: timing collectives between {ranks} local ranks, about half a minute")
        measurement = benchmarks.measure_local_links(
            ranks, context.python, context.workdir, planning.rank_env(context.env)
        )
        # The planned job spans several nodes, but local ranks have measured only the links within one.
        if inputs.world and inputs.ranks_per_node and inputs.world > inputs.ranks_per_node:
            console.say("zrun: to measure links between nodes, run `zrun plan FILE --measure --coordinator URL`")

    benchmarks.save_measurement(local_plan.links_file(), measurement)
    console.say(f"zrun: measurements saved to {local_plan.links_file()}")
    return measurement


def _local_ranks(inputs: Plan) -> int:
    """Return how many ranks a local benchmark uses. A collective needs at least two."""
    return max(2, min(inputs.ranks_per_node or 2, inputs.world or 2, os.cpu_count() or 2, _MAX_LOCAL_RANKS))


def _measure_wraps(inputs: Plan, context: ModelContext) -> dict[str, Any]:
    if inputs.model is None or inputs.loss is None:
        raise UsageError(
            "--measure-wrap requires a model and a loss function",
            "give --model MODULE:CALLABLE and --loss MODULE:CALLABLE, which takes the model and a micro-batch size",
        )
    ranks = _local_ranks(inputs)
    console.say(f"zrun: timing each wrapping policy for {inputs.model} on {ranks} local ranks")
    return benchmarks.measure_wraps(
        inputs.model,
        inputs.loss,
        micro_batch=inputs.micro_batch or 1,
        ranks=ranks,
        python=context.python,
        workdir=context.workdir,
        env=context.env,
    )


def _show(estimate: dict[str, Any]) -> None:
    rows = console.table(table.COLUMNS, table.format_rows(estimate))
    console.put("\n".join([*table.format_heading(estimate), "", rows, ""]))
    for line in table.format_footer(estimate):
        console.put(console.escape_control_characters(line))
