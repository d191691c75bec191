"""The folder through which a user's command and the launches below it cooperate on one node.

The *host* is the process that runs the command: `zrun` itself, or a job's rank. It creates the folder, and names it in
ZRUN_COMMAND_DIR. A process that reaches a launcher starts a *takeover process*, which runs that launch as a job.

For `zrun bash train.sh`, with a torchrun line in the script, the processes are:

    zrun                        the host, which writes the CommandContext
      bash train.sh             the command
        torchrun ...            describes what it would have started as a Launch, and waits
          takeover process      runs the Launch as a job
"""

import fcntl
import hashlib
import json
import os
import signal
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from functools import cache
from pathlib import Path
from typing import Any, Final

from zrun.core import env, stdio
from zrun.core.host import atomic_files, procfs, syscalls, trust
from zrun.core.host.private_files import make_folder
from zrun.core.host.procfs import Proc
from zrun.core.run_dir import RunFolder
from zrun.core.task_files import join_records

OUTCOME_FILE: Final = "command-status"
"""A file in the run directory of a job whose rank is the host. It gets the command's exit status after a launch."""
NOTIFYING_JOB: Final = "notifying-job"
"""A key in `CommandContext.options`. Its value is the host's job, which sends the launches' notifications for them."""
_SAME_INTERRUPT_S: Final = 0.5
"""One Ctrl-C reaches several processes, and each passes it on. Within this time they count as one."""


@dataclass(frozen=True, slots=True)
class Nodes:
    """The nodes on which a job runs the command, and where their launches meet."""

    count: int
    rank: int
    address: str
    port: int


@dataclass(frozen=True, slots=True)
class CommandContext:
    """What a launch needs to know of the command above it.

    Attributes:
        words: The command.
        name: The job name of the command.
        runs: The parent of the run directories.
        python: The interpreter that has zrun's command line.
        own_variables: The variables that zrun's own processes need. None stands for an unset one.
        typed_variables: A checksum of each environment variable as it was when the command began. From these, a launch
            tells which variables the command has changed since.
        fields: The job fields that each launch inherits, as in spec.json.
        options: zrun's options that are not job fields, such as `fresh`, by name.
        job: The job whose rank is the host, if any.
        is_job_file: That job comes from a job file, so its launches belong to this one run of it.
        is_spare_copy: Several ranks of this node run the same command, and this is not the first of them. Only the
            first may launch. This copy ends with status 0 when it reaches a launcher.
        slurm_step: The host's SLURM_STEP_ID. A process with another value was started by an srun in the command.
        launch_warning: A warning for a launch to print, about settings of the host's job that do not apply to it.
        is_stage: The command is itself a line of another command, and may not be meant to train.
        refusal: Why zrun cannot run the command itself as a job, and what to change, if a wrapper is the reason.

    """

    words: list[str]
    name: str
    workdir: str
    runs: str
    python: str
    own_variables: dict[str, str | None] = field(default_factory=dict)
    typed_variables: dict[str, int] = field(default_factory=dict)
    fields: dict[str, Any] = field(default_factory=dict)
    options: dict[str, str] = field(default_factory=dict)
    job: str = ""
    is_job_file: bool = False
    is_spare_copy: bool = False
    nodes: Nodes | None = None
    host_pid: int = 0
    slurm_step: str = ""
    launch_warning: str = ""
    is_stage: bool = False
    refusal: str = ""

    @property
    def disable_hooks(self) -> list[str]:
        return list(self.fields.get("disable_hooks", ()))

    def secret_values(self, variables: Mapping[str, str]) -> dict[str, str]:
        """Return the declared secrets of a process below the command that has these variables.

        The command may have changed or unset a secret, and still pass on the value that the host began with. That
        value is included under the name NAME_AT_START.
        """
        names = self.fields["secrets"]
        values = {name: variables[name] for name in names if name in variables}
        for name in names:
            initial_value = os.fsdecode(procfs.environ(self.host_pid).get(name.encode(), b""))
            if initial_value and initial_value not in values.values():
                values[f"{name}_AT_START"] = initial_value
        return values

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> "CommandContext":
        value = json.loads(text)
        nodes = value.pop("nodes")
        return cls(**value, nodes=Nodes(**nodes) if nodes else None)


@dataclass(frozen=True, slots=True)
class Launch:
    """What a launcher was about to do.

    Attributes:
        words: torchrun's command line, without `torchrun`. With `is_single`, the arguments of `python`.
        python: The ranks' interpreter.
        is_single: The launcher would have started one ordinary process, without torchrun's variables.
        python_path: The ranks' PYTHONPATH, which zrun's own processes must not see.
        is_typed: The words are torchrun's command line as the user wrote it, so `PET_*` variables may add options. If
            zrun cannot parse them, torchrun runs and parses them itself, and a later hook offers the launch again.
        no_defaults: The environment variables for which torchrun sets a default in its ranks, and this launcher none.
        is_stage: There is no launcher. The command runs a training script directly, as in `python train.py`, and zrun
            makes a job of that process. The command gets its exit status. `is_single` is set too.
        handles_signals: The launcher has signal handlers, as torch's has. So its ranks inherit no signal as ignored.
        is_task: The launcher is srun, and this node is one of its tasks. A stage has not joined the others yet.
        has_begun: The tasks have run their script up to its first process group.
        command_key: If not empty, the tasks find this launch's run by it, before their script starts the next time.

    """

    words: list[str]
    python: str
    is_single: bool = False
    python_path: str = ""
    is_typed: bool = False
    no_defaults: list[str] = field(default_factory=list)
    is_stage: bool = False
    handles_signals: bool = True
    is_task: bool = False
    has_begun: bool = False
    command_key: str = ""

    @property
    def is_offered_again(self) -> bool:
        """Whether zrun gets another chance if it declines this launch, because a hook will meet the launcher later."""
        return self.is_typed or self.is_stage


class CommandFolder:
    """The state that a command's processes share.

    Each fact is a small file, so that any process below the host can read and add facts, also after an exec. The first
    is context.json, with the CommandContext. Each further group of methods has files of its own.
    """

    def __init__(self, path: Path) -> None:
        self.path = path

    @classmethod
    def from_env(cls) -> "CommandFolder | None":
        """Return the folder of the command above this process, or None.

        The variable outlives the folder if the command has ended, or is on another machine. Anyone could then create a
        folder of that name, so it counts only if it is this user's alone.
        """
        path = env.get(env.COMMAND_DIR)
        if not (path and os.path.lexists(path)):
            return None
        if reason := trust.why_not_private(Path(path)):
            _report_untrusted(reason)
            return None
        return cls(Path(path)) if Path(path, "context.json").exists() else None

    def create(self, context: CommandContext) -> None:
        """Set the folder up, unless the host has done so before it executed itself again."""
        if not (self.path / "context.json").exists():
            make_folder(self.path / "running")
            (self.path / "context.json").write_text(context.to_json())
            if env.is_one_of_several_tasks() and _has_joined_tasks(Path(context.runs)):
                (self.path / "may-resume-tasks").touch()  # sitecustomize.py imports nothing to find that out

    def context(self) -> CommandContext:
        return CommandContext.from_json(trust.read_own(self.path / "context.json").decode())

    def started_at(self) -> float:
        """Return when the command began, by the clock that stamps files."""
        return (self.path / "context.json").stat().st_mtime

    def set_started_at(self, unix_time: float) -> None:
        os.utime(self.path / "context.json", (unix_time, unix_time))

    # Lists that the launches share, each in a JSON file KIND.notes

    def note(self, kind: str, value: str = "") -> list[str]:
        """Append a value to the list `kind`, and return the earlier values.

        Launches coordinate in this way. For example, `len(note("launches"))` gives each launch its number.
        """
        with self._locked():
            earlier = self.notes(kind)
            atomic_files.write_bytes(self.path / f"{kind}.notes", json.dumps([*earlier, value]).encode())
        return earlier

    def leave_cause(self, launcher_pid: int, rank: int | None, headline: str) -> None:
        """Tell the process that has called a launcher why its job has failed."""
        self.note(f"cause-{launcher_pid}", json.dumps([rank, headline]))

    def take_cause(self, launcher_pid: int) -> tuple[int | None, str]:
        """Return the rank at fault and the headline, each if it is known, of that process's latest launch."""
        kind = f"cause-{launcher_pid}"
        if not (notes := self.notes(kind)):
            return None, ""
        self.drop_last_note(kind)
        rank, headline = json.loads(notes[-1])
        return rank, headline

    def note_generated_script(self, script: str, key: str) -> None:
        """Say that a library has written this script for the training `key`, and will write another the next time."""
        self.note("generated", json.dumps([script, key]))

    def find_training_key(self, script: str) -> str | None:
        keys: dict[str, str] = dict(map(json.loads, self.notes("generated")))
        return keys.get(script)

    def drop_last_note(self, kind: str) -> None:
        with self._locked():
            atomic_files.write_bytes(self.path / f"{kind}.notes", json.dumps(self.notes(kind)[:-1]).encode())

    def notes(self, kind: str) -> list[str]:
        return list(json.loads(procfs.read_or_empty(self.path / f"{kind}.notes") or "[]"))

    def has_launched(self) -> bool:
        """Whether the command has made a launch, other than a stage that has ended without a training step."""
        withdrawn = self.notes("withdrawn")  # read first, since each entry follows one in the other list
        return len(self.notes("launches")) > len(withdrawn)

    @contextmanager
    def _locked(self) -> Iterator[None]:
        handle = os.open(self.path / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            with suppress(OSError):  # a file system without locks
                fcntl.flock(handle, fcntl.LOCK_EX)
            yield
        finally:
            os.close(handle)

    # A process that is to run as a job, announced in the file `dispatched`

    def expect_dispatch(self, arguments: list[str]) -> None:
        """Announce that the Python process with these arguments is to run as a job, although it is no launcher.

        A process calls this before it starts that child, which then recognizes itself with `take_dispatch`.
        """
        (self.path / "dispatched").write_text(_digest(arguments))

    def take_dispatch(self, arguments: list[str]) -> bool:
        """Return whether these are the arguments of the announced process. That is true only once."""
        is_expected = procfs.read_or_empty(self.path / "dispatched") == _digest(arguments)
        if is_expected:
            (self.path / "dispatched").unlink()
        return is_expected

    # The takeover processes, listed in running/ so that signals can be passed on to them

    def register_takeover(self, pid: int) -> None:
        if stat := procfs.read_stat(pid):
            (self.path / "running" / f"{pid}-{stat.started}").touch()

    def running_takeovers(self) -> list[Proc]:
        """Return the takeover processes whose jobs have not ended."""
        # An entry's name is PID-STARTED. The start time tells the process from a later one with its pid.
        listed = (Proc(*map(int, entry.name.split("-"))) for entry in procfs.list_or_empty(self.path / "running"))
        return list(filter(procfs.is_alive, listed))

    def relay_signal(self, number: int, pid: int | None = None) -> bool:
        """Pass a signal to each running launch, or to one. Return whether there is any.

        A launch gets SIGTERM only once, because a second one would cut a node's save short.
        """
        targets = [proc for proc in self.running_takeovers() if pid in (None, proc.pid)]
        for proc in targets:
            if self._claim(f"signal-{number}-{proc.pid}", repeats=number != signal.SIGTERM):
                syscalls.send(proc.pid, number, proc.started)
        return bool(targets)

    def _claim(self, name: str, *, repeats: bool) -> bool:
        """Whether the caller is the first to create the file `name`. Signal handlers call it, so it has no lock.

        With `repeats`, the claim can be won again after _SAME_INTERRUPT_S, as for a second Ctrl-C.
        """
        marker = self.path / name
        try:
            marker.touch(exist_ok=False)
        except FileExistsError:
            claimed_at_ns = marker.stat().st_mtime_ns
            is_recent = time.time() - claimed_at_ns / 1e9 < _SAME_INTERRUPT_S
            if not repeats or is_recent:
                return False
            # Several processes may find the marker old at once, and only one may win. So they race to create a second
            # marker, whose name they all derive from the time of the old one.
            if not self._claim(f"{name}-{claimed_at_ns}", repeats=False):
                return False
            marker.touch()
        except OSError:
            pass  # a full disk must not keep a signal from the job
        return True

    # The file `ended`. If a job is stopped or preempted, its takeover process asks the host to end the command.

    def request_exit(self, status: int) -> None:
        """Ask the host to end the command with this exit status. The first request counts."""
        with suppress(FileExistsError):
            atomic_files.create_exclusive(self.path / "ended", str(int(status)).encode())

    def requested_exit_status(self) -> int | None:
        """Return the status that `request_exit` has asked for, or None. The command itself may still be running."""
        status = procfs.read_or_empty(self.path / "ended")
        return int(status) if status else None


def _has_joined_tasks(runs_dir: Path) -> bool:
    return any(os.path.lexists(join_records(RunFolder(run))) for run in procfs.list_or_empty(runs_dir))


def _digest(arguments: list[str]) -> str:
    """Return a hash to store in place of the arguments, which may hold secrets."""
    return hashlib.sha256(json.dumps(arguments).encode()).hexdigest()


@cache
def _report_untrusted(why: str) -> None:
    """Print the warning. The cache makes that happen only once for each reason."""
    stdio.say(f"zrun: warning: the launches of this process are not watched, because {why}")
