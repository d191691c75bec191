"""Plans a job at launch when its model is known, saves the plan and prints its warnings.

The plan is advisory: failing to compute it never prevents a launch.

A *plan* estimates the memory and communication of each parallelism strategy, with one row for each. It is computed from
`inputs`, such as the model's size and the number of ranks. Their class is named `Plan`, after the job file's `plan`
block in which the user gives them.
"""

from dataclasses import replace
from typing import Final

import msgspec

from zrun.client.lookup import read_json
from zrun.core.errors import ZrunError
from zrun.core.host import atomic_files
from zrun.core.release import stamp
from zrun.core.run_dir import RunFolder
from zrun.core.stdio import say
from zrun.launch import planning
from zrun.plan.model_size import resolve_model_size
from zrun.spec.job import JobSpec, Plan

_MODEL_WITHIN_S: Final = 120.0
"""Timeout for building the model, since a module that trains on import would never finish."""


def check_plan(spec: JobSpec, folder: RunFolder, *, here: bool) -> None:
    """Plan the job and print warnings. With `here`, ranks run locally and memory defaults to this machine's."""
    inputs = planning.get_plan_inputs(spec)
    try:
        messages = _compute_warnings(spec, inputs, folder, here=here)
    except ZrunError as error:
        if not (inputs.params or inputs.model):
            return  # the model is unknown, and no plan was requested
        messages = [f"could not plan the job: {error}" + (f" ({error.hint})" if error.hint else "")]
    except Exception as error:  # the job can run without a plan
        messages = [f"could not plan the job: {type(error).__name__}: {error}"]

    for text in messages:
        say(f"zrun: warning: {text}")
    if messages:
        say("  run `zrun plan FILE` to compare strategies")


def _compute_warnings(spec: JobSpec, inputs: Plan, folder: RunFolder, *, here: bool) -> list[str]:
    """Save the plan and return its warnings. Raises ZrunError if the model's size cannot be determined."""
    inputs_json = msgspec.to_builtins(inputs)
    if read_json(folder.plan).get("asked") == inputs_json:
        return []  # a resumed run, whose warnings were already shown
    context = replace(planning.build_context(spec, folder.root.parent), timeout_s=_MODEL_WITHIN_S)
    size = resolve_model_size(inputs, context)

    from zrun.launch import local_plan  # only now, because most launches do not know their model
    from zrun.plan.launch_check import check_launch, find_row

    # For each input that zrun fills in itself, the calls below note here where its value came from.
    origins: dict[str, str] = {}
    if here:
        inputs = _with_local_defaults(spec, inputs, origins)
    if inputs.world is None:
        return []  # the number of ranks is not known before the job has its nodes

    checkpoint_interval_s = planning.every_s(spec, context)
    plan = local_plan.compute_plan(local_plan.with_saved_links(inputs, origins), size, checkpoint_interval_s, origins)
    atomic_files.write_json(folder.plan, stamp({**plan, "asked": inputs_json}))

    # Find the row of the strategy that the job uses: the one in its file, or else that of an earlier run.
    earlier = planning.earlier_run(context)
    used_row = find_row(plan, inputs.strategy or earlier["strategy"], earlier["shard_group"])
    return check_launch(plan, used_row)


def _with_local_defaults(spec: JobSpec, inputs: Plan, origins: dict[str, str]) -> Plan:
    """Fill in the rank count as the agent will determine it, and the memory per rank."""
    from zrun.agent.host import vitals
    from zrun.launch import local_plan

    gpus = vitals.gpu_count()
    ranks = inputs.ranks_per_node or (vitals.cores() if spec.nproc_per_node == "cpu" else gpus or 1)
    inputs = msgspec.structs.replace(
        inputs,
        ranks_per_node=ranks,
        world=inputs.world or ranks * spec.nodes_max,
        optimizer=inputs.optimizer or (None if gpus else "loop"),  # torch defaults to foreach only on GPUs
    )
    if inputs.memory_bytes is None:
        memory, origins["memory"] = local_plan.get_local_memory(ranks)
        inputs = msgspec.structs.replace(inputs, memory_bytes=memory)
    return inputs
