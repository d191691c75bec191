"""Identifies the ranks among the shim's processes and reports each start and exit once.

Exits are detected by pidfd, and the status is read from the zombie. Standard library only.

    process                                its exit status comes from   message
    torchrun, setup, a snapshot's writer   waitpid                      "exited"
    a rank that was a standby              waitpid                      "rank-exited"
    a child of torchrun or of the script   /proc/PID/stat               "rank-exited"

A *member* is a worker that the script has started itself, as with `mp.spawn`, and that has joined a process group of
torch's. Its exit is reported like a rank's. But the script stays in control of it, so `signal` leaves it out.

A `Proc` is a pid with its start time, which tells the process from a later one with the same pid.
"""

import os
import selectors
import signal
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field

from zrun.agent.host import kernel_tables
from zrun.agent.shim.messages import MEMBER, ExitStatus, ShimMessage
from zrun.core import env
from zrun.core.host import procfs, syscalls
from zrun.core.host.procfs import Proc
from zrun.core.host.warning_signals import WARNINGS


@dataclass(slots=True)
class WatchedProcess:
    """A rank, or a process the shim spawned itself (`rank` None)."""

    proc: Proc
    pidfd: int | None
    """None where the kernel has no pidfd: the process is polled."""
    name: str
    """It is "rank", MEMBER, or the name in the agent's spawn request."""
    rank: int | None = None
    spawn: int = 0
    """The agent's id for the spawn request."""


@dataclass(slots=True)
class ExpectedRanks:
    """torchrun, with the pid `parent`, will start `count` ranks from number `first`. `known` has those found so far."""

    parent: int
    first: int
    count: int
    known: set[int] = field(default_factory=set)


class ChildWatch:
    """Watches ranks and spawned processes.

    The shim reaps its own children. torchrun's ranks are not among those, so `poll_processes` looks for them below
    torchrun until all are known, and reads their exits from /proc. `before_reap` gets the pid of each exited child.
    """

    def __init__(
        self, selector: selectors.BaseSelector, send: Callable[[ShimMessage], None], before_reap: Callable[[int], None]
    ) -> None:
        self._selector = selector
        self._send = send
        self._before_reap = before_reap
        self._watched: dict[int, WatchedProcess] = {}
        self._expecting: ExpectedRanks | None = None
        self._proc_shows_exit_status = kernel_tables.reports_exit_status()
        self.woken_unix = time.time()
        """When the shim last woke up. The shim sets it, and it is reported as the time of an exit."""

    def awaits_exit(self, spared: Collection[int]) -> bool:
        """Whether the exit of any process has not been reported yet, apart from those with the pids `spared`."""
        return any(pid not in spared for pid in self._watched)

    @property
    def needs_polling(self) -> bool:
        """Whether a process may start or exit without waking the selector."""
        return self._expecting is not None or any(watched.pidfd is None for watched in self._watched.values())

    def expect_none(self) -> None:
        self._expecting = None

    def add(self, pid: int, name: str, spawn: int, ranks: list[int] | None) -> None:
        """Watch a spawned process. With `ranks`, given as [first, count], also watch its children as ranks."""
        stat = procfs.read_stat(pid)
        self._watch(Proc(pid, stat.started if stat else 0), name, None, spawn)
        if ranks is not None:
            self._expecting = ExpectedRanks(pid, ranks[0], ranks[1])

    def add_rank(self, rank: int, proc: Proc, *, is_member: bool = False) -> None:
        """Watch a rank or a member. Only a rank's start is reported, and only its number must be unique."""
        if not is_member:
            self._send({"said": "rank", "rank": rank, "pid": proc.pid, "started": proc.started})
            self._watch(proc, "rank", rank)
        elif proc.pid not in self._watched:  # it may join one group after another
            self._watch(proc, MEMBER, rank)

    def poll_processes(self, fds: Collection[int]) -> None:
        """Report exits and new ranks. `fds` are the ready file descriptors."""
        self.reap()
        self._check_exits(fds)
        self._find_ranks()

    def report_killed(self) -> None:
        """Report ranks that a signal has killed without waiting for their exit, which first frees gigabytes of memory.

        After another signal than SIGKILL, a process may be writing a core dump until its exit begins.
        """
        for watched in [process for process in self._watched.values() if process.rank is not None]:
            stat = procfs.read_stat(watched.proc.pid)
            if stat is None or stat.proc != watched.proc:
                continue
            if stat.exit_status == signal.SIGKILL or (stat.is_exiting and os.WIFSIGNALED(stat.exit_status)):
                self._ended(watched, stat.exit_status, stat.ppid)

    @property
    def pids(self) -> list[int]:
        """The pids of the ranks and of the processes that the shim has spawned. Members are left out."""
        return [pid for pid, watched in self._watched.items() if watched.name != MEMBER]

    def all_pids(self) -> list[int]:
        return list(self._watched)

    def all_pidfds(self) -> list[int]:
        return [watched.pidfd for watched in self._watched.values() if watched.pidfd is not None]

    def signal(self, ranks: list[int], number: int) -> None:
        """Signal each rank's process group, as torchrun does, so that a program behind a shell script gets it too."""
        for watched in self._watched.values():
            if watched.name != MEMBER and watched.rank in ranks:
                for proc in (watched.proc, *_descendants_to_signal(watched.proc.pid, number)):
                    syscalls.send(proc.pid, number, proc.started)

    def give_up(self, procs: Collection[Proc]) -> None:
        """Stop waiting for processes that cannot be killed."""
        for watched in [process for process in self._watched.values() if process.proc in procs]:
            self._ended(watched, None)

    def reap(self) -> None:
        """Reap the shim's children, including adopted orphans."""
        while True:
            # WNOWAIT leaves the zombie in place, so that the callback can still read it in /proc.
            try:
                ended = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
                if ended is None:
                    return
                self._before_reap(ended.si_pid)
                pid, status = os.waitpid(ended.si_pid, os.WNOHANG)
            except ChildProcessError:
                return
            watched = self._watched.get(pid)
            if watched is not None:
                self._ended(watched, status)

    def _watch(self, proc: Proc, name: str, rank: int | None, spawn: int = 0) -> None:
        try:
            pidfd = syscalls.open_pidfd(proc.pid)
        except ProcessLookupError:  # ended, and already reaped by its parent
            self._report_exit(WatchedProcess(proc, None, name, rank, spawn), None)
            return
        self._watched[proc.pid] = WatchedProcess(proc, pidfd, name, rank, spawn)
        if pidfd is not None:
            self._selector.register(pidfd, selectors.EVENT_READ)

    def _find_ranks(self) -> None:
        """Identify torchrun's children by their RANK variable, or by start order if they have already exited."""
        expecting = self._expecting
        if expecting is None:
            return

        exited_children: list[procfs.ProcessStat] = []
        for pid in procfs.children(expecting.parent):
            stat = procfs.read_stat(pid)
            if pid in self._watched or stat is None:
                continue
            rank_variable = procfs.environ(pid).get(b"RANK", b"")
            if rank_variable.isdigit():
                self._found_rank(stat.proc, int(rank_variable))
            elif not stat.alive:
                exited_children.append(stat)

        missing = sorted(set(range(expecting.first, expecting.first + expecting.count)) - expecting.known)
        # A zombie has no environment. Start order tells the ranks only if all the missing ones are zombies.
        if exited_children and len(exited_children) == len(missing):
            exited_children.sort(key=lambda child: (child.started, child.pid))
            for stat, rank in zip(exited_children, missing, strict=True):
                self._found_rank(stat.proc, rank)
        # Stop looking once all ranks are found, or torchrun has gone.
        if len(expecting.known) == expecting.count or procfs.read_stat(expecting.parent) is None:
            self._expecting = None

    def _found_rank(self, proc: Proc, rank: int) -> None:
        if self._expecting is not None:
            self._expecting.known.add(rank)
        self.add_rank(rank, proc)

    def _check_exits(self, fds: Collection[int]) -> None:
        """Report the exits of ranks that are not the shim's children, with the status that their zombies show.

        zrun gives torchrun a monitor interval of an hour, so torchrun does not reap a rank first.
        """
        ranks = [watched for watched in self._watched.values() if watched.rank is not None]
        for watched in ranks:
            if watched.pidfd is not None and watched.pidfd not in fds:
                continue  # its pidfd is not readable, so it still runs
            stat = procfs.read_stat(watched.proc.pid)
            # The process has been reaped already, so its status is lost.
            if stat is None or stat.started != watched.proc.started:
                self._ended(watched, None)
            elif not stat.alive and stat.ppid != os.getpid():  # `reap` reports the shim's own children
                self._ended(watched, stat.exit_status if self._proc_shows_exit_status else None, stat.ppid)

    def _ended(self, watched: WatchedProcess, status: int | None, parent: int = 0) -> None:
        """Stop watching a process, and report its wait `status`, or None if that is unknown. `parent` is a pid."""
        if watched.pidfd is not None:
            self._selector.unregister(watched.pidfd)
            os.close(watched.pidfd)
        del self._watched[watched.proc.pid]
        self._report_exit(watched, status, parent)

    def _report_exit(self, watched: WatchedProcess, status: int | None, parent: int = 0) -> None:
        code, signal_name = (None, None) if status is None else split_status(status)
        fields = ExitStatus(
            name=watched.name,
            id=watched.spawn,
            pid=watched.proc.pid,
            exit_code=code,
            signal=signal_name,
            known=status is not None,
            at=self.woken_unix,
        )
        if watched.rank is None:
            self._send({"said": "exited", "rank": None, **fields})
        else:
            self._send({"said": "rank-exited", "rank": watched.rank, "parent": parent, **fields})


def kill(procs: Collection[Proc]) -> None:
    for proc in procs:
        syscalls.send(proc.pid, signal.SIGKILL, proc.started)


def _descendants_to_signal(rank_pid: int, signal_number: int) -> list[Proc]:
    """Return the processes that get a signal along with a rank: normally its descendants in its Unix process group."""
    # A script may save on SIGTERM, or on Slurm's warning of the time limit if it is an srun task. These signals go only
    # to the script, because they would kill its loader's workers during that save.
    is_slurm_warning = signal_number in WARNINGS and env.TASK.encode() in procfs.environ(rank_pid)
    if (signal_number == signal.SIGTERM or is_slurm_warning) and _is_python_rank(rank_pid):
        return []

    stats = map(procfs.read_stat, procfs.descendants(rank_pid))
    return [stat.proc for stat in stats if stat and _group_of(stat.pid) == rank_pid]


def _is_python_rank(pid: int) -> bool:
    """Return whether the process is a Python rank under zrun.worker, and not a shell script or another program."""
    try:
        return b"\0zrun.worker" in (procfs.PROC / str(pid) / "cmdline").read_bytes()
    except OSError:
        return True  # it has exited


def _group_of(pid: int) -> int | None:
    try:
        return os.getpgid(pid)
    except OSError:
        return None


def split_status(status: int) -> tuple[int | None, str | None]:
    """Split a wait status into (exit code, None) or (None, a signal name such as `SIGKILL`)."""
    if not os.WIFSIGNALED(status):
        return os.WEXITSTATUS(status), None
    try:
        return None, signal.Signals(os.WTERMSIG(status)).name
    except ValueError:  # a real-time signal
        return None, f"SIG{os.WTERMSIG(status)}"
