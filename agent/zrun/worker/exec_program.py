"""Replaces the rank's Python process with another program, such as a shell script, for `launcher: exec`.

This module runs as the rank's script. So zrun's hook on `os.execv` (reexec.py) is in place, and turns hang detection
off for a program that it cannot monitor.
"""

import errno
import os
import shutil
import signal
import sys
from pathlib import Path

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.hooks.patches import is_on
from zrun.core.interpreters import training_folders
from zrun.core.ipc.heartbeat import Flag
from zrun.watch.rank.context import current_rank
from zrun.watch.rank.script_kinds import script_kinds_of
from zrun.worker import reexec
from zrun.worker.command.description import read_description


def main(command: list[str]) -> None:
    # The rank has this folder if zrun takes over the launchers, such as torchrun, that the program starts.
    command_folder = current_rank().command

    # Add the folder of the job's Python to PATH, in case its environment was never activated. For a job file it goes
    # first, so that `python` in a shell script is the job's. For a command typed as `zrun bash train.sh` it goes last,
    # so that the command finds the same programs as without zrun.
    is_typed = command_folder is not None and not command_folder.context().is_job_file
    path = os.get_exec_path()
    if missing := [folder for folder in training_folders() if folder not in path]:
        env.put("PATH", os.pathsep.join([*path, *missing] if is_typed else [*missing, *path]))

    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores these, and a program would inherit that
        signal.signal(number, signal.SIG_DFL)
    # Tell the agent not to request stacks any more. It does so with a signal, which would kill the program.
    current_rank().lower_flag(Flag.DUMP_READY)

    # Unlike in a shell, `train.sh` in the working directory is found without a leading `./`.
    local = Path(command[0])
    program = str(local.absolute()) if local.is_file() else shutil.which(command[0])
    if program is None:
        sys.exit(f"{command[0]}: command not found")
    if command_folder is None:
        # Without a takeover, zrun will see no step. Warn of the job's fields that therefore have no effect.
        script_kinds_of(current_rank()).warn()
    with Guard("the search for edited files", current_rank().warn):
        _record_inputs(program, command)

    try:
        os.execv(program, command)  # noqa: S606 - running the user's program is the purpose
    except OSError as error:
        if error.errno not in (errno.ENOEXEC, errno.EACCES):
            raise
    os.execvp("bash", ["bash", program, *command[1:]])  # noqa: S606 - a script without a shebang or execute permission


def _record_inputs(program: str, command: list[str]) -> None:
    """Let an automatic restart know the files of a program that runs once per rank."""
    description = read_description()
    # A command that runs once per node leaves the training to its launches, which have records of their own.
    if not is_on("edited-files") or (description is not None and description.runs_once_per_node):
        return
    from zrun.restart.inputs import wrappers  # under --observe, its layer must not be loaded

    wrappers.record_scripts([program, *command[1:]])
    if reexec.wrap_command(program, command, sys.executable) is None:  # otherwise that Python becomes the rank
        wrappers.pass_on(current_rank(), takes_over_launches=description is not None and description.is_program)


if __name__ == "__main__":
    main(sys.argv[1:])
