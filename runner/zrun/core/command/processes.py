"""Waits for, signals and inspects the processes of a command such as `zrun bash train.sh`.

The process that runs the command is its *host* (see core/ipc/command_folder.py). Each launch that zrun takes over
becomes a job, which looks after its own processes. The host uses this module for all the others: it ends them when the
command must stop, and warns if they train without being watched.

While the command runs, the host calls `Escapes.look` for those warnings. At its end, the host waits for the remaining
launches or calls `end_command`, and last calls `close_launches`.
"""

import os
import shlex
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.command.launcher_words import mentions_launcher, starts_launcher
from zrun.core.errors import Exit
from zrun.core.host import atomic_files, procfs, syscalls
from zrun.core.host.procfs import PROC, Proc
from zrun.core.ipc.command_folder import CommandFolder
from zrun.core.ipc.events import admission_path, has_spawned_group
from zrun.core.strings.credentials import mask_words
from zrun.core.strings.redact import Redactor

# Two messages that the host may print when the command has ended.
NO_LAUNCH: Final = "the command reached no launcher that zrun took over, so zrun saw no steps and saved nothing"
KEEP_AFTER_STOP: Final = "a launch had finished before the stop; with `zrun --resume` the command passes that over"
KEEP_FINISHED: Final = "the command has failed after a launch had finished; with `zrun --resume` it passes that over"

GRACE_S: Final = 120.0
"""How long the command's processes get to exit after a signal, before they are killed."""
JOIN_S: Final = 120.0
"""How long the script's processes get to form a group, before zrun warns that it does not watch them."""
_SHELLS: Final = frozenset({"bash", "sh", "dash", "zsh", "ksh", "busybox"})
_REMOTE: Final = frozenset({"srun", "ssh", "pdsh", "mpirun", "mpiexec", "docker", "podman", "apptainer", "singularity"})
"""Programs that run their arguments on another machine or in a container."""
_OWN_MODULES: Final = ("zrun.cli.", "zrun.launch.")
_RANK_VARIABLES: Final = (b"LOCAL_RANK", b"WORLD_SIZE", b"MASTER_PORT", b"TORCHELASTIC_RUN_ID")
_LOOK_EVERY_S: Final = 1.0
_POLL_S: Final = 0.02


def await_launches(folder: CommandFolder) -> None:
    """Wait for the jobs below the command, and for launchers that it has left running in the background."""
    # Once the command has been asked to exit, a launcher that has no job yet is no longer awaited.
    while folder.running_takeovers() or (folder.requested_exit_status() is None and is_launching()):
        time.sleep(_POLL_S)


def is_launching() -> bool:
    """Whether a process below this one is a launcher."""
    return any(starts_launcher(_words(pid)) for pid in _outside_jobs(os.getpid()))


def signal_command(number: int) -> list[Proc]:
    """Send a signal to the command's processes, parents first, and return them.

    A shell that traps the signal would go on to its next line. So shells get SIGVTALRM instead, which scripts do not
    trap, and at which bash still runs its EXIT trap. Each process's start time guards against a reused pid.
    """
    processes = [stat.proc for pid in _outside_jobs(os.getpid()) if (stat := procfs.read_stat(pid))]
    for proc in processes:
        syscalls.send(proc.pid, signal.SIGVTALRM if program_of(proc.pid) in _SHELLS else number, proc.started)
    return processes


def end_command(number: int) -> None:
    """Signal the command's processes, wait for them, and kill those that are left after GRACE_S."""
    processes = signal_command(number)
    deadline = time.monotonic() + GRACE_S
    while any(map(procfs.is_alive, processes)) and time.monotonic() < deadline:
        time.sleep(_POLL_S)
    for proc in processes:
        syscalls.send(proc.pid, signal.SIGKILL, proc.started)


def status_after(number: int) -> int:
    """Return zrun's exit status for a command that it ends because of this signal."""
    statuses: dict[int, int] = {signal.SIGINT: Exit.INTERRUPTED, signal.SIGQUIT: Exit.STOPPED}
    return statuses.get(number, Exit.PREEMPTED)


def close_launches(folder: CommandFolder, status: int) -> None:
    """Leave the command's exit status beside the record of each launch. It tells the next command whether to resume."""
    # Each launch has noted the path of its record file in the command's folder.
    for record_path in folder.notes("records"):
        with suppress(OSError):  # the script may have deleted the run directory
            atomic_files.write_bytes(Path(record_path).with_suffix(".status"), str(int(status)).encode())


# Warnings of processes that train unwatched


class Escapes:
    """Warns of *escapes*: processes below the command that seem to train without zrun watching them.

    The host calls `look` in its loop, which scans the process tree at most once a second. Each process is reported
    once, and that report also covers its descendants.
    """

    def __init__(self, warn: Callable[[str], None], secret_names: Sequence[str] = ()) -> None:
        self._warn = warn
        self._secret_names = secret_names
        self._next_look_at = time.monotonic()
        self._reported: set[int] = set()
        self._first_seen: dict[Proc, float] = {}
        self._host_rank_values = {name: os.fsencode(env.get(name.decode())) for name in _RANK_VARIABLES}
        """The host's own values of the rank variables. A process that has merely inherited them is no rank."""

    def look(self) -> None:
        now = time.monotonic()
        if now < self._next_look_at:
            return
        self._next_look_at = now + _LOOK_EVERY_S

        stats = list(filter(None, map(procfs.read_stat, _outside_jobs(os.getpid()))))
        self._first_seen = {stat.proc: self._first_seen.get(stat.proc, now) for stat in stats}

        for stat in stats:
            if stat.ppid in self._reported:
                self._reported.add(stat.pid)
            elif stat.pid not in self._reported and (text := self._describe(stat, now)):
                # For a rank, remember its launcher, so that the other ranks cause no further warnings.
                self._reported.add(stat.ppid if self._is_rank(stat.pid) else stat.pid)
                self._warn(text)

    def _is_rank(self, pid: int) -> bool:
        """Whether a launcher has given the process rank variables of its own."""
        variables = procfs.environ(pid)
        values = {name: variables.get(name, b"") for name in _RANK_VARIABLES}
        return bool(values[b"LOCAL_RANK"] and values[b"WORLD_SIZE"]) and values != self._host_rank_values

    def _may_join(self, pid: int) -> bool:
        """Whether the process becomes a rank if it joins a process group (worker/spawned/member.py)."""
        variables = procfs.environ(pid)
        # A run id other than the inherited one shows that a torchrun below the command has started the process.
        host_run_id = self._host_rank_values[b"TORCHELASTIC_RUN_ID"]
        is_of_torchrun = variables.get(b"TORCHELASTIC_RUN_ID", b"") not in (b"", host_run_id)
        # The variable INVITATION marks a process that a job's script has started.
        return os.fsencode(env.INVITATION) in variables and not is_of_torchrun

    def _shown_words(self, pid: int) -> list[str]:
        """Return a process's arguments without secrets. The command may have given it other values of them."""
        process_values = [os.fsdecode(procfs.environ(pid).get(name.encode(), b"")) for name in self._secret_names]
        redactor = Redactor([*env.select(self._secret_names).values(), *process_values])
        return mask_words(map(redactor.text, _words(pid)))

    def _describe(self, stat: procfs.ProcessStat, now: float) -> str:
        """Return the warning about this process, or "" if it needs none."""
        words = self._shown_words(stat.pid)
        line = shlex.join(words)
        # A worker of multiprocessing, or a fork that still has its parent's arguments, is part of its parent's work.
        if "multiprocessing" in line or _words(stat.pid) == _words(stat.ppid):
            return ""

        # For example, `ssh node2 torchrun train.py`.
        if program_of(stat.pid) in _REMOTE and mentions_launcher(words):
            return f"this launch is not watched, because it runs elsewhere; put zrun in front of its launcher: {line}"

        # zrun watches a process that the script has started once it joins a process group. So give it time for that,
        # and say nothing if the agent has already taken in such a group.
        if self._may_join(stat.pid) and (has_spawned_group() or now - self._first_seen[stat.proc] < JOIN_S):
            return ""

        if self._is_rank(stat.pid) and program_of(stat.pid).startswith("python") and not _works_for_rank(stat):
            rank_count = procfs.environ(stat.pid).get(b"LOCAL_WORLD_SIZE", b"N").decode()
            script = shlex.join(word for word in words[1:] if word != "-u")
            return (
                "a launcher has started ranks out of zrun's sight, so they are not watched; to have them watched, run "
                f"this in its place: zrun --nproc-per-node {rank_count} {script}"
            )
        return ""


def _works_for_rank(stat: procfs.ProcessStat) -> bool:
    """Whether the process descends from a rank that zrun watches, without a launcher between them.

    Such a process has its rank variables from that rank, which may have set them itself, unseen by /proc.
    """
    if not (spool_dir := env.get(env.SPOOL_DIR)):
        return False
    ancestor = procfs.read_stat(stat.ppid)
    while ancestor is not None and ancestor.pid != os.getpid() and not starts_launcher(_words(ancestor.pid)):
        if admission_path(Path(spool_dir), ancestor.pid).exists():
            return True
        ancestor = procfs.read_stat(ancestor.ppid)
    return False


def _outside_jobs(pid: int) -> Iterator[int]:
    """Yield the descendants, parents first, without zrun's own commands and what is below them."""
    for child in procfs.children(pid):
        if not _is_zrun(child):
            yield child
            yield from _outside_jobs(child)


def has_loaded_torch(pid: int) -> bool:
    return "libtorch_python" in procfs.read_or_empty(PROC / str(pid) / "maps")


def _is_zrun(pid: int) -> bool:
    """Whether the process runs one of zrun's modules, after any number of the interpreter's options."""
    modules = [module for option, module in pairwise(_words(pid)) if option == "-m"]
    # A rank that the script has started is watched. Its command line is not enough to tell, because a mere fork of
    # the script shows `-m zrun.worker` too. Only the rank has the variable ADDED_RANK.
    if "zrun.worker" in modules and os.fsencode(env.ADDED_RANK) in procfs.environ(pid):
        return True
    return any(module.startswith(_OWN_MODULES) for module in modules)


def _words(pid: int) -> list[str]:
    return [os.fsdecode(word) for word in procfs.read_proc(pid, "cmdline").split(b"\0")[:-1]]


def program_of(pid: int) -> str:
    try:
        return (PROC / str(pid) / "exe").readlink().name
    except OSError:
        return ""
