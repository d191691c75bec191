"""Runs the user's command in a rank, its *host*, while it is unknown whether the command will train or call a launcher.

zrun starts both of these commands as a job of one rank:

    zrun python train.py    never calls a launcher, and stays an ordinary rank
    zrun python sweep.py    calls torchrun; zrun takes over each such *launch*, and runs it as a separate job

From the first launch on, the host's job looks for no hangs and restarts nothing. It passes signals on, outlives the
launches' jobs, and shares its coordinator and agent with them (core/ipc/guests.py).

zrun cannot wait to see which case it has: a process cannot become a rank halfway, and starting the command a second
time would repeat its side effects.
"""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from zrun.core import env
from zrun.core.command import injection, processes
from zrun.core.guard import Guard
from zrun.core.hooks import patches
from zrun.core.ipc.command_folder import OUTCOME_FILE, CommandContext, CommandFolder
from zrun.core.ipc.heartbeat import Flag
from zrun.watch.errors.report import exit_code_of, is_own_exit
from zrun.watch.rank.context import RankContext
from zrun.worker import reexec
from zrun.worker.command import launchers, stand_in
from zrun.worker.command.child_program import ChildProgram
from zrun.worker.command.description import CommandDescription, read_description
from zrun.worker.command.hidden_variables import find_nodes, hide_rank_variables
from zrun.worker.command.launch_watch import CommandFailedError, LaunchWatch
from zrun.worker.command.launcher_hooks import lightning, torchrun
from zrun.worker.command.new_processes import NewProcesses


class Host:
    """Sets the command up in its rank. Call `prepare` before the script, and run the script inside `running`."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._description = read_description()
        """The agent's description of the command. None if the job cannot host a launcher, because of its size."""
        self._rank_variables = env.select(env.FROM_LAUNCHER)
        """RANK, WORLD_SIZE and the like as zrun has set them, before they are hidden from the script."""
        self._launches: LaunchWatch | None = None
        """Follows the jobs of the command's launches."""
        self._new_processes: NewProcesses | None = None
        """Examines each process that the script starts, to notice a launcher."""
        self._has_child_program = False
        """Whether the script has called exec, and `_execute` runs that program as a child."""

    def prepare(self, arguments: list[str]) -> None:
        """Give the script the environment that it should see, and begin to watch for launchers."""
        command = self._description
        with Guard("the take-over of launches", self._rank.warn):
            folder = None if command is None else self._set_up(command)
            self._new_processes = NewProcesses(self._rank, command, folder)
            torchrun.before_launch.append(self._new_processes.require_room_for_launcher)
            launchers.watch(str(Path.cwd()), arguments)
            launchers.resume_tasks(str(Path.cwd()))
            if patches.is_on("commands") and (hooks := patches.acquire("commands")):
                hooks.on_audit_events(self._new_processes.examine, optional=False)
                # `is_program` means a command that runs once per node, or one that is no Python script. It may
                # replace this process through exec. execv is routed to execve, so that one hook handles both.
                if command is not None and command.is_program:
                    hooks.around("execve", self._execute)
                    hooks.around("execv", lambda _, path, argv: os.execve(path, argv, env.snapshot()))  # noqa: S606

    def _set_up(self, command: CommandDescription) -> CommandFolder:
        """Create the folder through which the command's processes report their launches, and begin to follow those."""
        rank = self._rank
        nodes = find_nodes(command)
        context = replace(
            CommandContext.from_json(command.context),
            is_spare_copy=env.get("LOCAL_RANK", "0") != "0",  # only a node's first rank may launch
            nodes=nodes,
            host_pid=os.getpid(),
            slurm_step=env.get("SLURM_STEP_ID"),
        )

        folder = CommandFolder(Path(env.get(env.SPOOL_DIR) or env.get(env.ATTEMPT_DIR), f"command-{rank.rank}"))
        folder.create(context)
        with suppress(OSError):  # only an earlier attempt can have left the file
            Path(env.get(env.RUN_DIR), OUTCOME_FILE).unlink()
        rank.command = folder
        self._launches = LaunchWatch(rank, folder)
        # If the user has typed the command after `zrun`, an exit status that it chooses is passed on, and is no fault.
        rank.passes_status = command.is_typed
        env.put(env.COMMAND_DIR, str(folder.path))

        # A command that runs once per node must see the user's own values of RANK and the like, not zrun's.
        if command.user_variables is not None:
            hide_rank_variables(rank, self._rank_variables, command.user_variables, nodes)
        if command.is_program:
            # These variables make each Python process below the command load zrun's hooks.
            env.set_or_unset(injection.variables(folder, env.snapshot()))
            # Warn of processes below the command that seem to train without those hooks.
            self._launches.unwatched_training_check = processes.Escapes(rank.warn, context.fields["secrets"])
        rank.pollers.append(self._poll_launches)
        rank.join_listeners.append(self._stop_hosting)
        return folder

    def _poll_launches(self, at_boundary: bool) -> None:
        if (launches := self._launches) is not None:
            launches.poll(at_boundary)

    def _stop_hosting(self) -> None:
        """Become an ordinary rank, whose children do not load zrun's hooks."""
        self._launches = None
        variables = env.snapshot()
        original = injection.without_injected_paths(variables)
        env.set_or_unset({name: original.get(name) for name in variables if original.get(name) != variables[name]})

    @contextmanager
    def running(self) -> Iterator[None]:
        """Surround the script. If it has launched, wait for those jobs, and record how the command has ended."""
        try:
            yield
        except BaseException as error:
            # If the script exits on purpose with a nonzero status, the ranks that Lightning has added get time to end.
            for lightning_ranks in lightning.own_ranks:
                lightning_ranks.exits_with_status = bool(exit_code_of(error)) and is_own_exit(error)
            if self._launches is not None:
                self._launches.finish(error)
            raise
        if self._launches is not None:
            self._launches.finish(None)

    def failure(self) -> CommandFailedError | None:
        """Return the error to report for a command that has failed after a launch. It is never started again."""
        return None if self._launches is None else self._launches.failure()

    def unless_launching(self, poll: Callable[[bool], None]) -> Callable[[bool], None]:
        """Wrap a periodic check, so that it is skipped once the script starts a launcher or execs another program."""

        def poll_unless_launching(at_boundary: bool) -> None:
            expects_launch = self._new_processes is not None and self._new_processes.expects_launch
            has_launched = self._launches is not None and self._launches.is_suspended
            if not (expects_launch or has_launched or self._has_child_program):
                poll(at_boundary)

        return poll_unless_launching

    def _execute(self, original: Callable[..., Any], /, path: Any, argv: Any, env: Any) -> Any:
        """Stand in for `os.execve`, and run the program as a child: this process must outlive the launches below it.

        The parameter `env` has that name because the script may pass it as a keyword.
        """
        rank = self._rank
        command = self._description
        if rank.is_forked_child:  # a fork is not the host, so it may exec as usual
            return original(path, argv, env)
        if rank.command is None or command is None:  # `_set_up` has not succeeded, so no launch can be followed
            return original(path, argv, env)
        # The new program is a script for this same Python, which can go on as this rank.
        if reexec.wrap_command(path, argv, sys.executable) is not None:
            return original(path, argv, {**env, **self._rank_variables})  # the next bootstrap hides them again

        stand_in.flush_streams()
        # The program does not inherit the variables with which zrun has seeded this rank.
        child_variables = {name: value for name, value in env.items() if name not in command.seed_variables}
        with suppress(OSError):
            rank.command.note("child-program")  # tells stages.py that the command is no Python script
        process = subprocess.Popen(argv, executable=path, env=child_variables, close_fds=False)
        rank.raise_flag(Flag.REPLACED)  # the agent expects no progress from now on
        self._has_child_program = True
        return ChildProgram(rank, rank.command, process).wait_and_exit(should_launch=command.runs_once_per_node)
