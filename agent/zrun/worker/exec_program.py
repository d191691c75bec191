"""`launcher: exec`: replaces the rank with a program. Runs as the rank's script, so reexec.py sees the exec."""

import errno
import os
import shutil
import signal
import sys
from pathlib import Path

from zrun.core import env
from zrun.core.interpreters import training_folders
from zrun.core.ipc.heartbeat import Flag
from zrun.watch.rank.context import current_rank
from zrun.watch.rank.script_kinds import script_kinds_of


def main(command: list[str]) -> None:
    # In a shell script, `python` should be the job's interpreter even if its environment was never activated.
    # A command that the user has typed keeps the programs that it has without zrun.
    command_folder = current_rank().command
    is_typed = command_folder is not None and not command_folder.context().is_job_file
    path = os.get_exec_path()
    if missing := [folder for folder in training_folders() if folder not in path]:
        env.put("PATH", os.pathsep.join([*path, *missing] if is_typed else [*missing, *path]))

    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores these, and a program would inherit that
        signal.signal(number, signal.SIG_DFL)
    current_rank().lower_flag(Flag.DUMP_READY)  # the signal that requests stacks would kill the program

    local = Path(command[0])
    program = str(local.absolute()) if local.is_file() else shutil.which(command[0])
    if program is None:
        sys.exit(f"{command[0]}: command not found")
    if command_folder is None:  # no launch is taken over, so nothing will report a step
        script_kinds_of(current_rank()).warn()

    try:
        os.execv(program, command)  # noqa: S606 - running the user's program is the purpose
    except OSError as error:
        if error.errno not in (errno.ENOEXEC, errno.EACCES):
            raise
    os.execvp("bash", ["bash", program, *command[1:]])  # noqa: S606 - a script without a shebang or execute permission


if __name__ == "__main__":
    main(sys.argv[1:])
