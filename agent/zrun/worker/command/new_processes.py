"""Examines each process that a rank's script starts, and has it load zrun's hooks if it may launch or become a rank.

Say that the script calls `subprocess.run(["torchrun", ...])`. zrun adds environment variables with which torchrun runs
zrun's `sitecustomize`, so that zrun can take that launch over. But if the script is an ordinary rank among several,
each rank would start a whole training, so the call raises instead.
"""

import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

from zrun.core import env
from zrun.core.command import injection
from zrun.core.command.launcher_words import starts_launcher
from zrun.core.guard import Guard
from zrun.core.ipc.command_folder import CommandFolder
from zrun.watch.rank.context import RankContext
from zrun.worker.command.description import CommandDescription, trains_itself
from zrun.worker.startup import own_group


class NewProcesses:
    """Listens to Python's audit events for new processes.

    `command` describes the user's command whose launches zrun takes over, and `folder` is where that command's
    processes exchange files. Both are None in an ordinary rank, which must not start a launcher.
    """

    def __init__(self, rank: RankContext, command: CommandDescription | None, folder: CommandFolder | None) -> None:
        self._rank = rank
        self._command = command
        self._folder = folder
        self.expects_launch = False
        """The script has started a process that is expected to launch."""

    def examine(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Handle the audit event of a new process. That of Popen has the arguments (executable, args, cwd, env)."""
        is_popen = event == "subprocess.Popen"
        command_line = arguments[1] if is_popen else arguments[0]
        variables: Any = arguments[3] if is_popen else None
        if isinstance(command_line, str | bytes):
            command_line = [command_line]
        try:
            words = [os.fsdecode(word) for word in command_line]
        except TypeError:
            return  # the call raises its own error
        # Once the script has a process group, a Session or a completed step, its children are taken for mere helpers.
        if trains_itself(self._rank):
            return

        if self._duplicates_training(variables):
            self.require_room_for_launcher()
        if starts_launcher(words):
            self.require_room_for_launcher()
            self.expects_launch = self._folder is not None
            self._add_hook_variables(variables)
            return
        if self._command is None or self._folder is None:
            return  # an ordinary rank takes nothing over, so its other children need no hooks

        if self._command.runs_once_per_node and _is_dispatch(words):
            # The child will train without a launcher. Leave a note by which it knows to run as a job all the same.
            self.expects_launch = True
            with suppress(OSError):
                self._folder.expect_dispatch(words[1:])
            return

        children_load_hooks_already = self._command.is_program
        if not children_load_hooks_already and _may_become_rank(words):
            self._add_hook_variables(variables)

    def require_room_for_launcher(self) -> None:
        """Raise LauncherPerRankError if each rank of this node is about to start a whole training."""
        if self._command is None and not trains_itself(self._rank):
            raise own_group.LauncherPerRankError

    def _duplicates_training(self, variables: Any) -> bool:
        """Whether this rank is not its node's first, yet starts a process that is rank 0 of a group.

        For example, local rank 1 starts a child with RANK=0 and WORLD_SIZE=8. The script then is a launcher itself,
        and runs once per rank by mistake.
        """
        if not variables or self._rank.settings.observe:
            return False
        return own_group.is_further_rank() and own_group.leads_group(variables.get("RANK"), variables.get("WORLD_SIZE"))

    def _add_hook_variables(self, variables: Any) -> None:
        """Have a new process run zrun's `sitecustomize`. `variables` is its environment, or None for the script's."""
        if self._folder is None:
            return
        with Guard("the take-over of this launch", self._rank.warn):
            if variables is None:
                env.set_or_unset(injection.variables(self._folder, env.snapshot()))
            else:
                variables.update(injection.variables(self._folder, variables))


def _is_dispatch(words: list[str]) -> bool:
    """Whether a tool starts one of its own files in place of itself, as some do for one GPU instead of a launcher.

    For example, `tool train config.yaml` may start `python .../site-packages/tool/train.py config.yaml`.
    The file must be in the package of the tool's entry point, and be named like the subcommand or get its arguments.
    """
    # An installed tool's entry script does `from tool.cli import main`. So the functions in `__main__` lead to the
    # tool's package, and `roots` has its folders.
    main_globals = vars(sys.modules["__main__"]).values()
    packages = {str(getattr(value, "__module__", "")).partition(".")[0] for value in main_globals if callable(value)}
    roots = [root for name in packages for root in getattr(sys.modules.get(name), "__path__", ())]
    is_tool = not sys.argv[0].endswith(".py")
    if not is_tool or len(words) <= 2:
        return False

    interpreter, file, *arguments = words
    is_own_file = interpreter == sys.executable and any(file.startswith(f"{root}/") for root in roots)
    return is_own_file and (arguments == sys.argv[2:] or [Path(file).stem] == sys.argv[1:2])


def _may_become_rank(words: list[str]) -> bool:
    """Whether the command starts Python, in a job that takes in the processes that join a process group."""
    # This variable is set only in such a job. It names the file with which a process registers as a rank.
    if not env.get(env.INVITATION) or not words:
        return False
    program = words[0]  # it may also be a line for the shell
    return program == sys.executable or Path(program.partition(" ")[0]).name.startswith("python")
