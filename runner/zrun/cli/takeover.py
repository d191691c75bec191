"""The takeover process: runs one launch of a user's command as a job.

When a command below zrun calls a launcher such as torchrun, a stand-in (worker/command/stand_in.py) writes the launch
to a file, REQUEST. It then runs `python -m zrun.cli.takeover REQUEST` in the launcher's directory and environment.

This process turns the launch into a job, with the settings of the whole command. It removes REQUEST once it has
accepted the launch. Otherwise the launcher starts the ranks itself. The exit code is that of the job.

There are four kinds of Launch:

    ordinary      `words` is a torchrun command line
    `is_single`   the launcher would have started one plain Python process, and `words` are its arguments
    `is_stage`    a single process without any launcher: a Lightning script that the command runs directly
    `is_task`     the launcher is srun, and this node is one of its tasks

The CommandContext describes the whole command. Its `job` is the id of the *host*, the job that runs the command, and is
empty if the command runs as a plain child. The command's processes share their state in the CommandFolder.
"""

import json
import shlex
import signal
import socket
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from zrun.cli.commands.running import in_front, torchrun_form
from zrun.cli.commands.running.torchrun_form import Request
from zrun.cli.launcher import descriptors
from zrun.cli.main import report_errors
from zrun.cli.output import console
from zrun.cli.output.verdict import own_status
from zrun.client.lookup import Target
from zrun.client.stored import read_verdict
from zrun.core import env
from zrun.core.errors import Exit, SpecError, UsageError, ZrunError
from zrun.core.host.trust import read_own
from zrun.core.interpreters import is_installed_apart
from zrun.core.ipc.command_folder import NOTIFYING_JOB, CommandContext, CommandFolder, Launch
from zrun.core.resume_advice import TYPED
from zrun.core.run_dir import RunFolder
from zrun.core.strings.redact import Redactor
from zrun.core.strings.secret_references import reference_to, reveal_words
from zrun.launch import rendezvous
from zrun.launch.command_part import CommandPart
from zrun.launch.launch_record import FIRST_NODE
from zrun.spec.job import JobSpec, spec_from_dict, spec_to_dict
from zrun.spec.launchers import torchrun
from zrun.spec.launchers.translation import RANK_ARGUMENTS, Translation
from zrun.spec.syntax.problem import Wrong

_STOPS: Final = (Exit.STOPPED, Exit.TIMED_OUT, Exit.INTERRUPTED)
_UNCAUGHT_ERROR: Final = 1
"""Python's exit status after an exception."""
_RANK_PATH: Final = "/rank-path"
"""The end of the PYTHONPATH entry that zrun itself adds, so that a rank can import zrun."""


def main(request_file: Path) -> int:
    folder = CommandFolder(request_file.parent)
    context = folder.context()
    launch = Launch(**json.loads(read_own(request_file)))
    secrets = _take_secrets(launch, context)
    # The request file holds references in place of the secrets' values.
    launch = replace(launch, words=reveal_words(launch.words, secrets))
    context = replace(context, fields=context.fields | {"secrets": list(secrets)})
    _forget_host(context)

    if launch.is_stage:
        # The script would have inherited this process's open files, so announce them to the job's processes.
        descriptors.offer(launch.words)
    if launch.is_single or not launch.handles_signals:
        # A process inherits ignored signals, such as SIGHUP under nohup, unless its launcher has installed handlers.
        # Without zrun, this script would inherit ours, so it must do so in the job too.
        in_front.pass_on_ignored_signals()

    try:
        request = _read_launch(launch, context)
    except (Wrong, SpecError, UsageError) as error:
        why = "; ".join(problem.partition("\n")[0] for problem in getattr(error, "problems", ())) or str(error)
        # If a hook inside the launcher will offer this launch once more, it is too early to warn.
        if not launch.is_offered_again:
            redactor = Redactor(secrets.values())
            line = shlex.join(map(redactor.text, launch.words))
            console.say(f"zrun: warning: this launch is not watched ({redactor.shortened(why)}): {line}", "yellow")
        return Exit.WRONG_USE

    request_file.unlink()  # tells the stand-in that the launch is accepted
    code = report_errors(lambda: _run(request, folder, context))
    if code in (*_STOPS, Exit.PREEMPTED):
        _end_command(folder, context, code)
    # The command takes a stage for an ordinary Python process, and expects Python's status from a failed one.
    return _UNCAUGHT_ERROR if launch.is_stage and code == Exit.FAILED else code


def _take_secrets(launch: Launch, context: CommandContext) -> dict[str, str]:
    """Return the secrets that the command's job declares or the launch's words refer to, and export them."""
    secrets = {
        name: value
        for name, value in context.secret_values(env.snapshot()).items()
        if name in context.fields["secrets"] or any(reference_to(name) in word for word in launch.words)
    }
    env.change(secrets)
    return secrets


def _forget_host(context: CommandContext) -> None:
    """Drop the variables that would send this launch's flight recorder dumps to the host's run directory."""
    for name in env.FLIGHT_DUMP_FILES:
        if context.job and context.job in env.get(name):
            env.drop(name)


def _end_command(folder: CommandFolder, context: CommandContext, code: int) -> None:
    """End the whole command, because this launch was stopped or preempted."""
    if context.job and code in _STOPS:
        host = Target(context.job, context.name, RunFolder(Path(context.runs, context.job)))
        with suppress(ZrunError), host.client() as client:  # otherwise it ends as preempted
            client.send_command(context.job, "stop", {})
    folder.end(code)
    # Pass SIGTERM on to the launches that run beside this one, without being ended by it ourselves.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    folder.relay(signal.SIGTERM)


def _read_launch(launch: Launch, context: CommandContext) -> Request:
    """Return the job that does what the launcher would have done. Raises Wrong, SpecError or UsageError."""
    variables = {name: value for name, value in env.snapshot().items() if name != "PYTHON_EXEC"}
    translation = _begin_translation(launch, variables)

    if launch.is_single:
        options = {}
        program = ["python", *launch.words]
    else:
        pairs, program = torchrun.PARSER.parse(launch.words)
        options = _launchers_options(_options_from_variables(launch, variables) | dict(pairs), context)
    if "no-python" in options and program[:1] == [launch.python]:
        program[0] = "python"

    # With this option, the user sees the ranks' logs in place of their raw streams. Only the logs hide secrets.
    if "rank-prefix" in context.options or context.fields["secrets"]:
        options["rank-prefix"] = "1"
    # These two hold the command as the user typed it, and the job that sends this launch's notifications.
    options |= {name: context.options[name] for name in (TYPED, NOTIFYING_JOB) if name in context.options}
    secrets_override = f"secrets={json.dumps(context.fields['secrets'])}"
    request = torchrun_form.read_command(options, [secrets_override], program, translation)
    return replace(request, spec=_inherit(request.spec, context.fields, launch))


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

    If the host has several nodes, its rendezvous replaces the one in the options.
    """
    options = {name: value for name, value in options.items() if name not in ("monitor-interval", "start-method")}
    if options.get("max-restarts") == "0":  # torchrun's default, which would turn off zrun's restarts
        del options["max-restarts"]
    if (nodes := context.nodes) is None:
        return options
    kept = {name: value for name, value in options.items() if name not in (*torchrun.RENDEZVOUS, "standalone")}
    place = {"nnodes": nodes.count, "node-rank": nodes.rank, "master-addr": nodes.address, "master-port": nodes.port}
    return kept | {name: str(value) for name, value in place.items()}


def _inherit(spec: JobSpec, fields: dict[str, Any], launch: Launch) -> JobSpec:
    """Apply the settings in which the command's job differs from the defaults."""
    defaults = spec_to_dict(JobSpec(spec.name, spec.run))
    merged = spec_to_dict(spec)
    for name, value in fields.items():
        if isinstance(value, dict):
            merged[name] |= {key: inner for key, inner in value.items() if inner != defaults[name].get(key)}
        elif value != defaults[name]:
            merged[name] = value

    # The spec's `torchrun` section records how the job was launched.
    merged["torchrun"] |= {"taken_over": True, "no_defaults": launch.no_defaults, "is_stage": launch.is_stage}
    merged["torchrun"]["is_task"] = launch.is_task
    return spec_from_dict(merged)


def _run(request: Request, folder: CommandFolder, context: CommandContext) -> int:
    """Run the launch as a job, and return the exit code.

    A CommandPart ties the launch to the run that it had when the same command last ran. Suppose that a shell script
    launches two trainings, is preempted in the second, and is run again. The first launch is then skipped, and the
    second resumes its run.
    """
    # `node` is None in a job with a single node.
    with torchrun_form.claim_node(request) as node:
        part = CommandPart(request.spec, folder, context, _node_id(request, node), console.say)
        part.activity = _describe(request.spec)
        if not (part.is_first or request.spec.joins_tasks):  # the first node says so as it starts the job
            console.say(f"zrun: {part.activity}")
        if part.is_first and context.launch_warning:
            console.say(f"zrun: warning: {context.launch_warning}", "yellow")
        # Skip a launch that has already succeeded. The first node decides that, and the others learn it in `start`.
        if part.is_first and part.pass_over():
            return Exit.DONE
        # `start` chooses a new or an earlier run, and leaves its directory in `part.folder`.
        code = torchrun_form.start(replace(request, spec=part.spec), part.command(), node, part)

    part.finish(code)  # records a success, so that the launch can be skipped next time
    # `own_status` is not 0 if the program itself has exited with a status of its choice.
    has_program_chosen_code = part.folder is not None and own_status(read_verdict(part.folder))
    # If the program has only started further launches, those are the real runs, and `finish_host` removes this one.
    code = in_front.finish_host(part.folder, code) if node is None else code
    if has_program_chosen_code:
        # The status may happen to equal one of _STOPS, for which `main` would end the whole command.
        raise SystemExit(code)
    return code


def _describe(spec: JobSpec) -> str:
    typed = [word for word in spec.run if word not in RANK_ARGUMENTS]
    shown = console.one_line(shlex.join(typed), 100)
    if spec.torchrun is not None and spec.torchrun.is_stage:
        return f"running {shown} as a job, because it imports Lightning"
    if spec.joins_tasks:
        return f"running {shown} as one job of {spec.nodes_max} tasks"
    ranks = "1 rank" if spec.nproc_per_node == 1 else f"{spec.nproc_per_node} ranks"
    return f"taking over the launch of {shown}, with {ranks} here"


def _node_id(request: Request, node: rendezvous.Node | None) -> str:
    """Return this node's name among those of the launch. `request.meeting` is their rendezvous, or None on one node."""
    if request.meeting is None or node is None or node.first:
        return FIRST_NODE
    return str(request.meeting.node_rank or env.get("SLURM_PROCID") or socket.gethostname())


if __name__ == "__main__":
    console.prepare_streams()
    sys.exit(report_errors(lambda: main(Path(sys.argv[1]))))
