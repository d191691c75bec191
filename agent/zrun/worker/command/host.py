"""Makes a rank the host of the user's command, because nobody can tell in advance whether that will train or launch.

A *launch* is a call of a launcher, such as torchrun, that zrun takes over and runs as a separate job. So with
`zrun python sweep.py`, "this job" has one rank that runs sweep.py, and each torchrun that it calls is another job.

The command runs as any rank's script does. If it never reaches a launcher, that is all. From its first launch on, this
job only holds the command: it looks for no hangs, restarts nothing, passes signals on, and outlives the launches' jobs.

Starting the command again once that is known would repeat its side effects, and a process cannot become a rank halfway.
This job's coordinator and agent also serve the launches (core/ipc/guests.py).
"""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from types import ModuleType
from typing import Any

from zrun.core import env
from zrun.core.command import injection, processes
from zrun.core.hooks import patches
from zrun.core.ipc.command_folder import OUTCOME_FILE, CommandContext, CommandFolder, Nodes
from zrun.core.ipc.heartbeat import Flag
from zrun.watch.errors.report import exit_code_of, is_own_exit
from zrun.watch.guard import Guard
from zrun.watch.process.import_hooks import when_imported
from zrun.watch.rank.context import RankContext
from zrun.worker import reexec
from zrun.worker.command import launchers, stand_in
from zrun.worker.command.child_program import ChildProgram
from zrun.worker.command.description import CommandDescription, read_description
from zrun.worker.command.launch_watch import CommandFailedError, LaunchWatch
from zrun.worker.command.launcher_hooks import lightning, torchrun
from zrun.worker.command.new_processes import NewProcesses
from zrun.worker.spawned.lightning import OwnRanks


class Host:
    """Sets the command up in its rank. Call `prepare` before the script, and run the script inside `running`."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._command = read_description()
        """None if the job's size leaves no room for a launcher. The host then only keeps the script from using one."""
        self._rank_variables = env.select(env.FROM_LAUNCHER)
        """RANK, WORLD_SIZE and the like as zrun has set them, before they are hidden from the script."""
        self._launches: LaunchWatch | None = None
        self._new_processes: NewProcesses | None = None
        self._has_child_program = False

    def prepare(self, arguments: list[str]) -> None:
        """Give the script the environment that it should see, and begin to watch for launchers."""
        command = self._command
        with Guard("the take-over of launches", self._rank.warn):
            folder = None if command is None else self._set_up(command)
            self._new_processes = NewProcesses(self._rank, command, folder)
            torchrun.before_launch.append(self._new_processes.require_room_for_launcher)
            launchers.watch(str(Path.cwd()), arguments)
            if patches.is_on("commands") and (hooks := patches.acquire("commands")):
                hooks.listen(self._new_processes.examine)
                if command is not None and command.is_program:
                    hooks.around("execve", self._execute)
                    hooks.around("execv", lambda _, path, argv: os.execve(path, argv, env.snapshot()))  # noqa: S606

    def _set_up(self, command: CommandDescription) -> CommandFolder:
        """Create the folder through which the command's processes report their launches, and begin to follow those."""
        rank = self._rank
        nodes = _find_nodes(command)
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
        rank.passes_status = command.is_typed  # an exit status that the script chooses is then no failure
        env.put(env.COMMAND_DIR, str(folder.path))

        if command.user_variables is not None:
            self._hide_rank_variables(command.user_variables, nodes)
        if command.is_program:
            # These variables make each Python process below the command load zrun's hooks.
            env.change(injection.variables(folder, env.snapshot()))
            self._launches.escapes = processes.Escapes(rank.warn, context.fields["secrets"])
        rank.pollers.append(self._launches.poll)
        return folder

    def _hide_rank_variables(self, user_variables: dict[str, str], nodes: Nodes | None) -> None:
        """Give a command that runs once per node the environment that it would have without a launcher."""
        rank = self._rank
        for name in env.FROM_LAUNCHER:
            env.drop(name)
        env.change(user_variables | (_node_variables(nodes) if nodes else {}))
        if nodes is None:
            lightning.own_ranks.append(OwnRanks(rank))  # lets Lightning add its ranks to this job
            when_imported("torch.distributed.rendezvous", Guard("lone-rank", rank.warn).wrap(self._hook_rendezvous))

    def _hook_rendezvous(self, module: ModuleType) -> None:
        """A script that was written for torchrun gets the variables after all, where it would fail without them."""

        def rendezvous(original: Callable[..., Any], url: Any, rank: Any, /, *args: Any, **kwargs: Any) -> Any:
            # -1 is torch's default: the script has passed no rank, so torch is about to read RANK.
            if str(url).startswith("env://") and rank == -1 and not env.get("RANK") and not self._rank.child:
                env.change(self._rank_variables | env.select(env.FROM_LAUNCHER))
            return original(url, rank, *args, **kwargs)

        if patches.is_on("lone-rank") and (hooks := patches.acquire("lone-rank", module)):
            hooks.around("_rendezvous_helper", rendezvous)

    def _execute(self, original: Callable[..., Any], /, path: Any, argv: Any, env: Any) -> Any:
        """Stand in for `os.execve`, and run the program as a child: this process must outlive the launches below it.

        The parameter `env` has that name because the script may pass it as a keyword.
        """
        rank = self._rank
        command = self._command
        if rank.child or rank.command is None or command is None:  # a fork of the rank may be replaced
            return original(path, argv, env)
        # The new program is a script for this same Python, which can go on as this rank.
        if reexec.wrap_command(path, argv, sys.executable) is not None:
            return original(path, argv, {**env, **self._rank_variables})  # the next bootstrap hides them again

        stand_in.flush_streams()
        unseeded = {name: value for name, value in env.items() if name not in command.seed_variables}
        process = subprocess.Popen(argv, executable=path, env=unseeded, close_fds=False)
        rank.raise_flag(Flag.REPLACED)  # the agent expects no progress from now on
        self._has_child_program = True
        return ChildProgram(rank, rank.command, process).wait_and_exit(should_launch=command.runs_once_per_node)

    def unless_launching(self, poll: Callable[[bool], None]) -> Callable[[bool], None]:
        """Return a poller that rests once the script's children are a launcher or a job."""

        def poll_or_rest(at_boundary: bool) -> None:
            expects_launch = self._new_processes is not None and self._new_processes.expects_launch
            has_launched = self._launches is not None and self._launches.is_suspended
            if not (expects_launch or has_launched or self._has_child_program):
                poll(at_boundary)

        return poll_or_rest

    @contextmanager
    def running(self) -> Iterator[None]:
        """Surround the script. If it has launched, wait for those jobs, and record how the command has ended."""
        try:
            yield
        except BaseException as error:
            for added in lightning.own_ranks:
                added.exits_with_status = bool(exit_code_of(error)) and is_own_exit(error)
            if self._launches is not None:
                self._launches.finish(error)
            raise
        if self._launches is not None:
            self._launches.finish(None)

    def failure(self) -> CommandFailedError | None:
        """Return the error to report for a command that has failed after a launch. It is never started again."""
        return None if self._launches is None else self._launches.failure()


def _find_nodes(command: CommandDescription) -> Nodes | None:
    """Return this node's place and the address that the command's launchers may use, or None on a single node."""
    if (count := int(env.get("GROUP_WORLD_SIZE") or 1)) == 1:
        return None
    port = int(env.get("MASTER_PORT"))
    if not command.runs_once_per_node:
        # The script keeps torchrun's variables, so this job's own store occupies that port.
        port += 2  # the kernel hands out ports in steps of two
    return Nodes(count, int(env.get("GROUP_RANK")), env.get("MASTER_ADDR"), port)


def _node_variables(nodes: Nodes) -> dict[str, str]:
    """The names under which tools and shell scripts usually expect their node's place."""
    return {
        "NNODES": str(nodes.count),
        "NODE_RANK": str(nodes.rank),
        "MASTER_ADDR": nodes.address,
        "MASTER_PORT": str(nodes.port),
    }
