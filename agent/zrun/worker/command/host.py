"""Makes a rank the host of the user's command, because nobody can tell in advance whether that will train or launch.

A *launch* is a call of a launcher, such as torchrun, that zrun takes over and runs as a separate job. So with
`zrun python sweep.py`, "this job" has one rank that runs sweep.py, and each torchrun that it calls is another job.

The command runs as any rank's script does. If it never reaches a launcher, that is all. From its first launch on, this
job only holds the command: it looks for no hangs, restarts nothing, passes signals on, and outlives the launches' jobs.

Starting the command again once that is known would repeat its side effects, and a process cannot become a rank halfway.
This job's coordinator and agent also serve the launches (core/ipc/guests.py).
"""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from types import ModuleType
from typing import Any, Final, NoReturn

from zrun.core import env
from zrun.core.command import injection, processes
from zrun.core.command.launcher_words import starts_launcher
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.errors import Exit, ZrunError
from zrun.core.hooks import patches
from zrun.core.ipc.command_folder import OUTCOME_FILE, CommandContext, CommandFolder, Nodes
from zrun.core.ipc.events import has_spawned_group
from zrun.core.ipc.heartbeat import Flag, StopKind
from zrun.watch.errors.report import exit_code_of, is_own_exit
from zrun.watch.guard import Guard
from zrun.watch.process.import_hooks import when_imported
from zrun.watch.process.script_children import has_group_or_session
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.sigterm import EndedByAgent
from zrun.worker import reexec
from zrun.worker.command import launchers, stand_in
from zrun.worker.spawned.lightning import OwnRanks
from zrun.worker.startup import own_group

_POLL_S: Final = 0.05
_AGENT_ANSWERS_S: Final = 30.0


class CommandFailedError(ZrunError):
    code = ErrorCode.COMMAND_FAILED


class Host:
    """Follows the command's launches from its rank. Create it before the script, and run that inside `running`.

    `prepare` creates a CommandFolder, whose files tell the host and the launchers' stand-ins (stand_in.py) which
    launches are running and whether the command must end. `_poll` turns that into the rank's heartbeat flags.
    After the script, `_finish` waits for the launches and records the command's status.

    The agent describes the command in ZRUN_COMMAND if the job's size leaves room for a launcher. Without that variable,
    the rank is one of several on its node, and the host only keeps it from starting a launcher.

    `folder.end(status)` asks for the whole command to end, and `folder.ended()` returns that status, or None. Status 0
    is for a *spare copy*: the command runs in several ranks of a node, and all but the first end at their launcher.

    These heartbeat flags tell the agent what is going on:

        REPLACED     the rank shows no progress for now, which is no hang
        UNWATCHED    other processes have done the rank's work; this flag stays raised
        TERM_SEEN    preempt this job, as if the rank had got SIGTERM
    """

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._folder: CommandFolder | None = None
        self._description: dict[str, Any] = json.loads(env.get(env.COMMAND) or "{}")
        """The agent's description of the command. It is empty, or has these keys:

            context      the settings that the launches inherit
            is_program   the command runs once per node, or is a job file's `run` that is no Python script or module
            is_typed     the user has typed the command after `zrun`
            variables    the user's own values of RANK and the like if the command runs once per node, or else None
            seeding      the names of the variables that zrun has set to seed the command
        """
        self._rank_variables = env.select(env.FROM_LAUNCHER)
        """RANK, WORLD_SIZE and the like as zrun has set them, before `_open_folder` hides them from the script."""
        self._escapes: processes.Escapes | None = None
        """Warns of processes that seem to train without zrun watching them."""
        self._has_launched = False
        self._awaits_launch = False
        """The script has started a process that is expected to launch."""
        self._is_ending = False
        """zrun is ending the command, so its status is no failure."""
        self._status = 0

    def prepare(self, arguments: list[str]) -> None:
        """Give the script the environment that it should see, and begin to watch for launchers."""
        with Guard("the take-over of launches", self._rank.warn):
            if self._description:
                self._open_folder()
            launchers.before_launch.append(self._refuse_per_rank)
            launchers.watch(str(Path.cwd()), arguments)
            if patches.is_on("commands") and (hooks := patches.acquire("commands")):
                hooks.listen(self._starts_process)
                if self._description.get("is_program"):
                    hooks.around("execve", self._execute)
                    hooks.around("execv", lambda _, path, argv: os.execve(path, argv, env.snapshot()))  # noqa: S606

    def _open_folder(self) -> None:
        """Create the command's folder. A command that runs once per node gets the user's variables back."""
        rank = self._rank
        nodes = self._nodes()
        context = replace(
            CommandContext.from_json(self._description["context"]),
            is_spare_copy=env.get("LOCAL_RANK", "0") != "0",
            nodes=nodes,
            host_pid=os.getpid(),
            slurm_step=env.get("SLURM_STEP_ID"),
        )

        folder = CommandFolder(Path(env.get(env.SPOOL_DIR) or env.get(env.ATTEMPT_DIR), f"command-{rank.rank}"))
        folder.create(context)
        with suppress(OSError):  # only an earlier attempt can have left the file
            Path(env.get(env.RUN_DIR), OUTCOME_FILE).unlink()
        self._folder = rank.command = folder
        rank.passes_status = self._description["is_typed"]
        env.put(env.COMMAND_DIR, str(folder.path))

        if (user_variables := self._description.get("variables")) is not None:
            for name in env.FROM_LAUNCHER:
                env.drop(name)
            _put_all(user_variables | (_node_variables(nodes) if nodes else {}))
            if nodes is None:
                launchers.own_ranks.append(OwnRanks(rank))
                when_imported("torch.distributed.rendezvous", Guard("lone-rank", rank.warn).wrap(self._hook_rendezvous))

        if self._description["is_program"]:
            # These variables make each Python process below the command load zrun's hooks.
            _put_all(injection.variables(folder, env.snapshot()))
            self._escapes = processes.Escapes(rank.warn, context.fields["secrets"])
        rank.pollers.append(self._poll)

    def _nodes(self) -> Nodes | None:
        """Return this node's place and the address that the command's launchers may use, or None on a single node."""
        if (count := int(env.get("GROUP_WORLD_SIZE") or 1)) == 1:
            return None
        # If the script keeps torchrun's variables, this job's own store occupies MASTER_PORT, so the launches need
        # another port. They get the one 2 higher, since the kernel hands out ports in steps of two.
        port = int(env.get("MASTER_PORT")) + (2 if self._description.get("variables") is None else 0)
        return Nodes(count, int(env.get("GROUP_RANK")), env.get("MASTER_ADDR"), port)

    # Hooks

    def _trains_itself(self) -> bool:
        rank = self._rank
        return has_group_or_session(rank) or rank.heartbeat is None or rank.heartbeat.completed() > 0

    def _hook_rendezvous(self, module: ModuleType) -> None:
        """A script that was written for torchrun gets the variables after all, where it would fail without them."""

        def rendezvous(original: Callable[..., Any], url: Any, rank: Any, /, *args: Any, **kwargs: Any) -> Any:
            # -1 is torch's default: the script has passed no rank, so torch is about to read RANK.
            if str(url).startswith("env://") and rank == -1 and not env.get("RANK") and not self._rank.child:
                _put_all(self._rank_variables | env.select(env.FROM_LAUNCHER))
            return original(url, rank, *args, **kwargs)

        if patches.is_on("lone-rank") and (hooks := patches.acquire("lone-rank", module)):
            hooks.around("_rendezvous_helper", rendezvous)

    def _refuse_per_rank(self) -> None:
        """Raise LauncherPerRankError if each rank of this node is about to start a whole training."""
        if self._folder is None and not self._description and not self._trains_itself():
            raise own_group.LauncherPerRankError

    def _starts_process(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Examine a process that the script starts. If it may launch or join a group, have it load zrun's hooks."""
        # This is an audit hook. Popen's event has the arguments (executable, args, cwd, env).
        is_popen = event == "subprocess.Popen"
        command = arguments[1] if is_popen else arguments[0]
        variables: Any = arguments[3] if is_popen else None
        if isinstance(command, str | bytes):
            command = [command]
        try:
            words = [os.fsdecode(word) for word in command]
        except TypeError:
            return  # the call raises its own error
        if self._trains_itself():
            return

        folder = self._folder
        rank_and_size = (variables.get("RANK"), variables.get("WORLD_SIZE")) if variables else (None, None)
        # This rank is not the node's first, yet starts rank 0 of a group: each rank would run a whole training.
        if own_group.is_further_rank() and own_group.leads_group(*rank_and_size) and not self._rank.settings.observe:
            self._refuse_per_rank()
        if starts_launcher(words):
            self._refuse_per_rank()
            self._awaits_launch = folder is not None
            self._inject(variables)
        elif folder is not None and self._description.get("variables") is not None and _is_dispatch(words):
            self._awaits_launch = True
            with suppress(OSError):
                folder.expect_dispatch(words[1:])
        elif env.get(env.INVITATION) and not self._description.get("is_program") and words and _is_python(words[0]):
            self._inject(variables)  # it may join a process group

    def _inject(self, variables: Any) -> None:
        """Have a new process run zrun's `sitecustomize`. `variables` is its environment, or None for the script's."""
        if self._folder is None:
            return
        with Guard("the take-over of this launch", self._rank.warn):
            if variables is None:
                _put_all(injection.variables(self._folder, env.snapshot()))
            else:
                variables.update(injection.variables(self._folder, variables))

    def _execute(self, original: Callable[..., Any], /, path: Any, argv: Any, env: Any) -> Any:
        """Run another program as a child, because this process must outlive the launches below it."""
        if self._rank.child or self._folder is None:
            return original(path, argv, env)
        # The new program is a script for this same Python, which can go on as this rank.
        if reexec.wrap_command(path, argv, sys.executable) is not None:
            return original(path, argv, {**env, **self._rank_variables})  # the next bootstrap hides them again

        stand_in.flush_streams()
        unseeded = {name: value for name, value in env.items() if name not in self._description["seeding"]}
        return self._hold(self._folder, subprocess.Popen(argv, executable=path, env=unseeded, close_fds=False))

    def _hold(self, folder: CommandFolder, child: "subprocess.Popen[bytes]") -> NoReturn:
        """Wait for a program that has taken the script's place, and end as it does."""
        rank = self._rank
        rank.raise_flag(Flag.REPLACED)
        self._awaits_launch = True
        received_signals: list[int] = []

        def pass_on(number: int) -> None:
            received_signals.append(number)
            # Running launches take the signal. Without any, it ends a command that has launched before, or else goes
            # to the program. A scheduler's SIGTERM is then ignored, because the agent follows it with its own.
            if not folder.relay(number) and (number != signal.SIGTERM or self._has_end_request()):
                if folder.has_launched():
                    folder.end(processes.status_after(number))
                else:
                    child.send_signal(number)

        with stand_in.handling_signals(pass_on):
            while child.poll() is None and folder.ended() is None:
                time.sleep(_POLL_S)

        if not has_spawned_group():
            rank.raise_flag(Flag.UNWATCHED)
        # Warn that the program has never launched, unless it was interrupted. SIGTERM does not count as that: zrun
        # then advises running the command again, and the user must know that it would start over.
        is_interrupted = any(number != signal.SIGTERM for number in received_signals)
        runs_once_per_node = self._description["variables"] is not None
        if runs_once_per_node and not (folder.has_launched() or is_interrupted or has_spawned_group()):
            rank.warn(processes.NO_LAUNCH)

        status = child.returncode or 0
        # A signal has killed the program, so die of the same signal.
        if status < 0 and not folder.has_launched():
            with suppress(OSError):  # SIGKILL has no handler
                signal.signal(-status, signal.SIG_DFL)
            os.kill(os.getpid(), -status)
        raise SystemExit(status if status >= 0 else 128 - status)

    # While the command runs

    def unless_launching(self, poll: Callable[[bool], None]) -> Callable[[bool], None]:
        """Return a poller that rests once the script's children are a launcher or a job."""

        def poll_or_rest(at_boundary: bool) -> None:
            if not (self._awaits_launch or self._has_launched):
                poll(at_boundary)

        return poll_or_rest

    def _poll(self, at_boundary: bool) -> None:
        """Suspend this job's watching while a launch runs, and end the script if the command must end."""
        rank = self._rank
        folder = self._folder
        if at_boundary or folder is None:
            return
        if not self._has_launched and self._trains_itself() and not folder.running():
            return
        if self._escapes is not None and rank.rank == 0:
            self._escapes.look()

        if folder.running():
            rank.raise_flag(Flag.REPLACED)
            rank.raise_flag(Flag.UNWATCHED)
            self._has_launched = True
            # A scheduler's signal kills the processes in between. Were the script's error about that reported before
            # `running` has caught it, the agent would kill the launch in the middle of its save.
            rank.catches_errors = True
        elif folder.ended() == 0:  # a spare copy, whose stand-in waits until its caller is gone
            processes.signal_command(signal.SIGTERM)
            rank.raise_flag(Flag.REPLACED)
            rank.raise_flag(Flag.FINISHED)
            os._exit(0)
        elif folder.ended() is not None:
            self._end_script()
        elif self._has_launched and self._has_end_request() and not self._trains_itself():
            folder.end(Exit.PREEMPTED)  # the launch that got the signal has succeeded nevertheless
        elif self._has_launched and self._trains_itself():
            # The launches are over, and the script now trains in this process, so watch it again.
            self._has_launched = False
            rank.catches_errors = False
            rank.progressed()
            rank.lower_flag(Flag.REPLACED)

    def _end_script(self) -> None:
        """End the script, because a launch was stopped or preempted. This takes several polls.

        1. The launch has called `folder.end`. The flag TERM_SEEN asks the agent to preempt this job too.
        2. The agent answers with an END request, after which a SIGTERM raises EndedByAgent in the script.
        3. A later poll sends that signal, and ends the command's other processes, for which the script may be waiting.
        4. The exception arrives in `running`, which calls `_finish`.
        """
        if not self._has_end_request():
            self._rank.raise_flag(Flag.TERM_SEEN)
        elif not self._is_ending:
            self._is_ending = True
            os.kill(os.getpid(), signal.SIGTERM)
            processes.end_command(signal.SIGTERM)

    def _has_end_request(self) -> bool:
        request = self._rank.stop_request()
        return request is not None and request.kind is StopKind.END

    @contextmanager
    def running(self) -> Iterator[None]:
        """Surround the script. If it has launched, wait for those jobs, and record how the command has ended."""
        try:
            yield
        except BaseException as error:
            for added in launchers.own_ranks:
                added.exits_with_status = bool(exit_code_of(error)) and is_own_exit(error)
            self._finish(error)
            raise
        self._finish(None)

    def _finish(self, error: BaseException | None) -> None:
        """After a script that has launched, wait for its launches, and settle the command's exit status.

        How the rank goes on depends on `folder.ended()`:

            None        nobody has asked for an end    the script's own outcome stands
            0           this is a spare copy           SystemExit(0)
            any other   interrupted or preempted       EndedByAgent, once the agent has been asked to end this job
        """
        folder = self._folder
        if folder is None or self._rank.child or not (folder.has_launched() or folder.running() or folder.ended() == 0):
            return

        if isinstance(error, KeyboardInterrupt):
            folder.relay(signal.SIGINT)
        with stand_in.handling_signals(folder.relay):
            if isinstance(error, KeyboardInterrupt | EndedByAgent):
                folder.end(Exit.INTERRUPTED if isinstance(error, KeyboardInterrupt) else Exit.PREEMPTED)
            processes.await_launches(folder)
            requested_status = folder.ended()
            if requested_status is not None:
                self._is_ending = True
                processes.end_command(signal.SIGTERM)

            if requested_status is not None:
                self._status = requested_status
            else:
                self._status = exit_code_of(error) if error else 0
            processes.close_launches(folder, self._status)
            with suppress(OSError):
                if not self._trains_itself():
                    Path(env.get(env.RUN_DIR), OUTCOME_FILE).write_text(str(int(self._status)))
            # The command has failed after a launch had finished. Say how to keep that launch's result.
            if self._status and not requested_status and folder.notes("trained") and not folder.context().is_job_file:
                self._rank.say(processes.KEEP_FINISHED)
            if requested_status:
                self._await_end_request()
                raise EndedByAgent from None
        if requested_status == 0:
            self._rank.raise_flag(Flag.REPLACED)
            raise SystemExit(0) from None

    def _await_end_request(self) -> None:
        """Have this job preempted too, unless it is ending already. An earlier exit would count as a crash."""
        deadline = time.monotonic() + _AGENT_ANSWERS_S
        if not self._has_end_request():
            self._rank.raise_flag(Flag.TERM_SEEN)
        while not self._has_end_request() and time.monotonic() < deadline:
            time.sleep(_POLL_S)

    def failure(self) -> CommandFailedError | None:
        """Return the error to report for a command that has failed after a launch. It is never started again."""
        if not self._status or self._is_ending:
            return None
        return CommandFailedError(f"the command ended with status {self._status}")


def _is_python(program: str) -> bool:
    """Whether `program`, which may also be a line for the shell, starts a Python interpreter."""
    return program == sys.executable or Path(program.partition(" ")[0]).name.startswith("python")


def _put_all(variables: dict[str, str]) -> None:
    for name, value in variables.items():
        env.put(name, value)


def _node_variables(nodes: Nodes) -> dict[str, str]:
    """The names under which tools and shell scripts usually expect their node's place."""
    return {
        "NNODES": str(nodes.count),
        "NODE_RANK": str(nodes.rank),
        "MASTER_ADDR": nodes.address,
        "MASTER_PORT": str(nodes.port),
    }


def _is_dispatch(words: list[str]) -> bool:
    """Whether a tool starts one of its own files in place of itself, as some do for one GPU instead of a launcher.

    The file must be in the package of the tool's entry point, and be named like the subcommand or get its arguments.
    """
    main_globals = vars(sys.modules["__main__"]).values()
    packages = {str(getattr(value, "__module__", "")).partition(".")[0] for value in main_globals if callable(value)}
    roots = [root for name in packages for root in getattr(sys.modules.get(name), "__path__", ())]
    is_own_file = words[:1] == [sys.executable] and any(
        word.startswith(f"{root}/") for root in roots for word in words[1:2]
    )
    is_tool = not sys.argv[0].endswith(".py")
    if not (is_tool and is_own_file and len(words) > 2):
        return False
    return words[2:] == sys.argv[2:] or [Path(words[1]).stem] == sys.argv[1:2]
