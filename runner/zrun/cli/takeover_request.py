"""Turns a launch that zrun has taken over into a request for a job. cli/takeover.py then runs that job.

Say that `zrun bash all.sh` reaches the line `torchrun --nproc-per-node 8 train.py`. The Launch has the words after
`torchrun`, which are read as if the user had typed them after `zrun`. The job also inherits the options and fields of
the whole command, which are in the CommandContext.
"""

import json
import sys
from dataclasses import replace
from pathlib import Path
from typing import Final

from zrun.cli.commands.running import torchrun_form
from zrun.cli.commands.running.torchrun_form import Request
from zrun.core import env
from zrun.core.command.launcher_words import mentions_launcher
from zrun.core.interpreters import is_installed_apart
from zrun.core.ipc.command_folder import NOTIFYING_JOB, CommandContext, Launch
from zrun.core.resume_advice import TYPED
from zrun.spec.job import JobSpec, spec_from_dict, spec_to_dict
from zrun.spec.launchers import torchrun
from zrun.spec.launchers.translation import Translation
from zrun.spec.syntax.problem import Wrong

_RANK_PATH: Final = "/rank-path"
"""The end of the PYTHONPATH entry that zrun itself adds, so that a rank can import zrun."""


def read_launch(launch: Launch, context: CommandContext) -> Request:
    """Return the job that does what the launcher would have done. Raises Wrong, SpecError or UsageError."""
    # `launch.python` names the interpreter already, and `_begin_translation` sets this variable again if needed.
    variables = {name: value for name, value in env.snapshot().items() if name != "PYTHON_EXEC"}
    translation = _begin_translation(launch, variables)

    if launch.is_single:  # the launcher would have started one plain Python process, with these arguments
        options = {}
        program = ["python", *launch.words]
    else:
        pairs, program = torchrun.PARSER.parse(launch.words)
        options = _launchers_options(_options_from_variables(launch, variables) | dict(pairs), context)
    # In `torchrun --no-python /env/bin/python train.py`, the program is the launch's own interpreter, which the
    # translation has already. A plain "python" stands for that one.
    if "no-python" in options and program[:1] == [launch.python]:
        program[0] = "python"

    # With this option, the user sees the ranks' logs in place of their raw streams. Only the logs hide secrets.
    if "rank-prefix" in context.options or context.fields["secrets"]:
        options["rank-prefix"] = "1"
    # These two hold the command as the user typed it, and the job that sends this launch's notifications.
    options |= {name: context.options[name] for name in (TYPED, NOTIFYING_JOB) if name in context.options}
    secrets_override = f"secrets={json.dumps(context.fields['secrets'])}"
    request = torchrun_form.read_command(options, [secrets_override], program, translation)
    return replace(request, spec=_inherit(request.spec, context, launch))


def _begin_translation(launch: Launch, variables: dict[str, str]) -> Translation:
    """Return the Translation that collects the job's fields, with the ranks' interpreter and PYTHONPATH filled in."""
    translation = Translation([], Path.cwd(), variables, once_per_node=launch.is_single)
    # As for torchrun, PYTHON_EXEC names the ranks' interpreter. It is left out if that is zrun's own, unless pipx or
    # `uv tool` has installed zrun in an environment apart from the user's.
    if launch.python != sys.executable or is_installed_apart():
        translation.environment = variables | {"PYTHON_EXEC": launch.python}

    python_path = ":".join(entry for entry in launch.python_path.split(":") if not entry.endswith(_RANK_PATH))
    if python_path != env.get("PYTHONPATH"):
        translation.set("env.PYTHONPATH", python_path)
    return translation


def _options_from_variables(launch: Launch, variables: dict[str, str]) -> dict[str, str]:
    """Return the options that `PET_*` variables set. Raises Wrong for a variable that zrun does not know.

    Only torchrun reads these variables, so they count only if the words are its own command line (`is_typed`).
    """
    if not launch.is_typed:
        return {}
    if unknown := [name for name in variables if name.startswith("PET_") and name not in torchrun.VARIABLES]:
        raise Wrong(f"{unknown[0]} is not known")
    return torchrun.options_from_environment(variables)


def _launchers_options(options: dict[str, str], context: CommandContext) -> dict[str, str]:
    """Return the launcher's options without those that tools pass by default.

    If the command's job has several nodes, its rendezvous replaces the one in the options.
    """
    # These two only tune how torchrun starts and watches its ranks, which is now zrun's task.
    options = {name: value for name, value in options.items() if name not in ("monitor-interval", "start-method")}
    if options.get("max-restarts") == "0":  # torchrun's default, which would turn off zrun's restarts
        del options["max-restarts"]
    if (nodes := context.nodes) is None:
        return options
    kept = {name: value for name, value in options.items() if name not in (*torchrun.RENDEZVOUS, "standalone")}
    place = {"nnodes": nodes.count, "node-rank": nodes.rank, "master-addr": nodes.address, "master-port": nodes.port}
    return kept | {name: str(value) for name, value in place.items()}


def _inherit(spec: JobSpec, context: CommandContext, launch: Launch) -> JobSpec:
    """Apply the settings in which the command's job differs from the defaults."""
    defaults = spec_to_dict(JobSpec(spec.name, spec.run))
    merged = spec_to_dict(spec)
    for name, value in context.fields.items():
        if isinstance(defaults[name], dict):  # a section, such as `checkpoint`, is merged field by field
            merged[name] |= {key: inner for key, inner in value.items() if inner != defaults[name][key]}
        elif value != defaults[name]:
            merged[name] = value

    # The spec's `torchrun` section records how the job was launched.
    merged["torchrun"] |= {"taken_over": True, "no_defaults": launch.no_defaults, "is_stage": launch.is_stage}
    merged["torchrun"]["is_task"] = launch.is_task
    merged["torchrun"]["is_shell_line"] = _is_shell_line(launch, context)
    return spec_from_dict(merged)


def _is_shell_line(launch: Launch, context: CommandContext) -> bool:
    """Whether a shell script or a similar program makes this launch, or the one that this launch continues."""
    if launch.is_stage or context.is_stage:
        return True
    if launch.is_task:
        return False  # srun's tasks keep the seeding of the command with which they began
    words = context.words
    is_python = words[0] == "-m" or words[0].endswith(".py")
    # A word with a space may be a shell's own command line, as in `bash -c`.
    is_launcher = mentions_launcher([word for word in words if " " not in word])
    return not (is_python or is_launcher)
