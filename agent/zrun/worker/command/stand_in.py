"""Stands in for a launcher: has zrun run the launch as a job, and waits for that as the launcher would have.

Take `zrun bash train.sh`, whose script calls torchrun. That torchrun process becomes the stand-in, and bash is its
*caller*. The stand-in's child, the *takeover process*, runs the job with the launcher's streams, directory and
limits. All processes below the command share a CommandFolder, whose files list the running launches.
"""

import json
import os
import shlex
import subprocess
import sys
import time
import uuid
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final, NoReturn

from zrun.core import env
from zrun.core.command import injection, processes
from zrun.core.host.warning_signals import WARNINGS
from zrun.core.interpreters import RANK_PATH, own_command
from zrun.core.ipc.command_folder import CommandContext, CommandFolder, Launch
from zrun.core.strings.credentials import mask_words
from zrun.core.strings.redact import Redactor
from zrun.core.strings.secret_references import hide_words
from zrun.worker.command.caller_exit import exit_after_caller
from zrun.worker.command.signal_handlers import RELAYED, handling_signals

_POLL_S: Final = 0.02
_LAUNCHER_FAILED: Final = 1
"""torchrun's exit status after any failure of a rank."""
_SCRIPT: Final = RANK_PATH / "zrun_stand_in.py"


def take_over(launch: Launch, variables: Mapping[str, str] | None = None) -> int | None:
    """Run the launch as a job with these variables, by default this process's, and return the launcher's exit status.

    Returns None if the launcher has to start the ranks itself. Does not return if the job is stopped or preempted.
    """
    folder = CommandFolder.from_env()
    if folder is None:
        return None
    context = folder.context()
    # The command has run this launcher through srun, whose other tasks cannot see the CommandFolder.
    if env.get("SLURM_STEP_ID") != context.slurm_step:
        _decline(launch, "it is a task of another srun; put zrun after srun")
        return None
    # If the command itself runs in several ranks of this node, only the first copy launches. The others end with 0.
    if context.is_spare_copy:
        folder.request_exit(0)
    # The whole command must end, as after a preemption, so no further launch may begin.
    if folder.requested_exit_status() is not None:
        exit_after_caller(folder)

    # The launch gets the launcher's environment, without the entries that have loaded zrun's hooks into it.
    launch_env = injection.without_injected_paths(env.snapshot() if variables is None else variables)
    request_file = _write_request(folder, context, launch, launch_env)
    takeover_env = takeover_environment(context, launch_env)
    flush_streams()
    try:
        command = [*own_command("zrun.cli.takeover", context.python), str(request_file)]
        # The child gets its own session, because callers kill their launcher soon after a signal, while the job is
        # saving. A *stage*, a program that is taken over without any launcher, keeps the descriptors from its caller.
        process = subprocess.Popen(command, env=takeover_env, start_new_session=True, close_fds=not launch.is_stage)
    except OSError as error:
        _decline(launch, f"{context.python} cannot be started: {error.strerror}")
        return None

    folder.register_takeover(process.pid)
    # A task of srun also passes on the signals with which Slurm warns of its time limit.
    relayed = {*RELAYED, *WARNINGS} if launch.is_task else RELAYED
    with handling_signals(lambda number: folder.relay_signal(number, process.pid), relayed):
        status = process.wait()
        # A signal has killed the takeover process, which ends the whole command.
        if status < 0:
            folder.request_exit(processes.status_after(-status))
        if folder.requested_exit_status() is not None:
            exit_after_caller(folder)

    if request_file.exists():  # the takeover process removes it once it has accepted the launch
        return None
    # A stage has no launcher, so its caller expects the program's own exit status.
    return _LAUNCHER_FAILED if status and not launch.is_stage else status


def _write_request(
    folder: CommandFolder, context: CommandContext, launch: Launch, launch_env: Mapping[str, str]
) -> Path:
    """Describe the launch in a file for the takeover process."""
    request_file = folder.path / f"launch-{uuid.uuid4().hex}.json"
    words_without_secrets = hide_words(launch.words, context.secret_values(launch_env))
    request = replace(launch, words=words_without_secrets, python_path=launch_env.get("PYTHONPATH", ""))
    request_file.write_text(json.dumps(asdict(request)))
    return request_file


def takeover_environment(context: CommandContext, launch_env: Mapping[str, str]) -> dict[str, str]:
    """Return the launch's variables, with PYTHONPATH and the like as zrun had them before the command changed them."""
    merged_env = env.without_zrun_variables(launch_env) | context.own_variables
    # In `own_variables`, None stands for a variable that was not set.
    takeover_env = {name: value for name, value in merged_env.items() if value is not None}
    # If a script is started again as a job, INHERITED has the variables that it had set, which its ranks need.
    return takeover_env | env.select((env.INHERITED,))


def _decline(launch: Launch, why: str) -> None:
    """Warn that the launch runs without zrun, unless a later hook gets another chance to take it over."""
    if not launch.is_offered_again:
        report_escape(why, launch.words)


def command_for(launch: Launch, otherwise: list[str]) -> list[str]:
    """Return a command that stands in for the launcher. It executes `otherwise` if zrun declines the launch."""
    return [sys.executable, str(_SCRIPT), json.dumps(asdict(launch)), *otherwise]


def main(launch: str, otherwise: list[str]) -> NoReturn:
    """Carry out the command that `command_for` has built. `launch` is the Launch as JSON."""
    status = take_over(Launch(**json.loads(launch)))
    if status is None:
        env.drop(env.COMMAND_DIR)  # or the program would try again
        env.drop(env.COMMAND)
        env.drop(env.INHERITED)
        os.execvp(otherwise[0], otherwise)  # noqa: S606 - what the launcher would have run
    sys.exit(status)


def await_stop(number: int) -> None:
    """For a launcher that has got this signal: pass it and later ones to the command's jobs, until they have ended."""
    folder = CommandFolder.from_env()
    if folder is None:
        return
    with handling_signals(folder.relay_signal):
        folder.relay_signal(number)
        while folder.running_takeovers():
            time.sleep(_POLL_S)


def report_escape(why: str, words: list[str]) -> None:
    """Warn that a launch runs without zrun, and show its command line without secrets."""
    folder = CommandFolder.from_env()
    redactor = Redactor(folder.context().secret_values(env.snapshot()).values() if folder else ())
    line = shlex.join(mask_words(map(redactor.text, words)))
    print(f"zrun: warning: this launch is not watched, because {why}: {line}", file=sys.stderr, flush=True)


def flush_streams() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(AttributeError, OSError, ValueError):  # closed or replaced
            stream.flush()
