"""Prepares a job whose command may itself start a launcher, such as a shell script that calls torchrun.

The command runs as a rank, and each launch that it makes becomes a job of its own (worker/command/host.py). Those jobs
need this one's settings, which the rank gets as JSON in the variable ZRUN_COMMAND.
"""

import hashlib
import json
import sys
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.ipc.command_folder import NOTIFYING_JOB, CommandContext
from zrun.core.run_dir import RunFolder
from zrun.spec.job import JobSpec, spec_to_dict
from zrun.wire.order import LaunchPlan

INHERITED_FIELDS: Final = (
    "seed",
    "seed_explicit",
    "rng",
    "rng_explicit",
    "standby",
    "watchdog",
    "restart",
    "data",
    "checkpoint",
    "preempt",
    "logs",
    "stop_grace_s",
    "allow_changed",
    "numa_binding",
    "observe",
    "disable_hooks",
    "max_duration_s",
    "secrets",
    "labels",
    "notify",
    "copy_code",
    "code_copy",
)
"""The fields of a command's job that also apply to each of its launches."""
_ZRUNS_VARIABLES: Final = ("PYTHONPATH", "PYTHONHOME", "XDG_STATE_HOME", env.DRILL)
"""A script may change these for the ranks, but zrun's own processes need them as they were."""


def command_context(spec: JobSpec, runs: Path, typed_env: Mapping[str, str]) -> CommandContext:
    """Return what the launches of a command need to know. `typed_env` is the environment in which it was typed."""
    fields = spec_to_dict(spec)
    # `launcher: torchrun` means that ranks never start from standbys, so pass it on in that form. Inheriting the field
    # itself would overwrite the `launcher: exec` that a launch may need.
    if spec.launcher == "torchrun":
        fields["standby"]["enabled"] = False

    # The variables for the zrun processes that the launches start. None stands for an unset one.
    own_variables = {name: env.snapshot().get(name) for name in _ZRUNS_VARIABLES}
    # They get the user's token only if the command was typed after `zrun`. For a job file, `spec.torchrun` is None.
    for name in (env.TOKEN, env.TOKEN_FILE):
        own_variables[name] = typed_env.get(name) if spec.torchrun else None

    return CommandContext(
        words=spec.run,
        name=spec.name,
        workdir=spec.workdir,
        runs=str(runs),
        python=sys.executable,
        own_variables=own_variables,
        typed_variables=env.fingerprints(typed_env),
        fields={name: fields[name] for name in INHERITED_FIELDS},
        options=dict(spec.torchrun.options) if spec.torchrun else {},
        is_stage=spec.is_stage,
    )


def describe_command(spec: JobSpec, plan: LaunchPlan, folder: RunFolder, job: str, typed_env: Mapping[str, str]) -> str:
    """Return the value of ZRUN_COMMAND.

    It is a JSON object with these keys:

        context      the CommandContext for the command's launches
        is_program   the command runs once per node, or is a job file's `run` that is no Python script or module
        is_typed     the user has typed the command after `zrun`, or it is a script that such a command runs
        variables    the user's own values of RANK and the like, if the command runs once per node
        seeding      PYTHONHASHSEED, if the command runs once per node and it is zrun that sets this variable
    """
    context = replace(command_context(spec, folder.root.parent, typed_env), job=job, is_job_file=spec.torchrun is None)
    if context.is_job_file and plan.attempt > 1:
        # After a restart of the whole command, its launches run as with a bare `--resume`.
        context.options["resume"] = ""

    # Notification URLs are secrets that the command does not get, so this job sends its launches' notifications.
    notify_rules = context.fields.pop("notify")
    if notify_rules:
        context.options[NOTIFYING_JOB] = job

    if plan.nnodes > 1:
        # The nodes of a launch need one token, but may share no file system. So each derives it from the secret key
        # that the coordinator has sent to them all.
        context.own_variables[env.TOKEN] = hashlib.sha256(f"launches {plan.key}".encode()).hexdigest()
    if not spec.once_per_node and (spec.placement.spares or spec.nodes_min < spec.nodes_max):
        warning = "placement.spares and a range of nodes do not apply to this launch, which keeps its nodes"
        context = replace(context, launch_warning=warning)

    is_script = spec.run[0] == "-m" or spec.run[0].endswith(".py")
    user_variables = {name: typed_env[name] for name in env.FROM_LAUNCHER if name in typed_env}
    description = {
        "context": context.to_json(),
        "is_program": spec.once_per_node or (context.is_job_file and not is_script),
        "is_typed": spec.is_typed_command,
        "variables": user_variables if spec.once_per_node else None,
        "seeding": ["PYTHONHASHSEED"] if spec.once_per_node and "PYTHONHASHSEED" not in typed_env else [],
    }
    return json.dumps(description)


def as_the_command_sees(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of a rank that runs once per node, with the user's values in place of the launcher's."""
    user_variables: dict[str, str] = json.loads(variables[env.COMMAND])["variables"]
    return {name: value for name, value in variables.items() if name not in env.FROM_LAUNCHER} | user_variables
