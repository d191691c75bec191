"""Detects a script that trains in child processes (mp.spawn, multiprocessing, a nested launcher), and stops them.

The script's own hang detection is suspended while they run. Those that join a process group become ranks
(worker/spawned), and any others cause a warning.

A *trainer* is a child that trains in the script's place. Whether a child counts as one depends on its origin:

    started by             known from                                  is a trainer
    mp.spawn               `workers`, which spawned/starts.py fills    always
    multiprocessing        `workers` too                               once any worker has taken a step, or as below
    anything else          a search in /proc                           if it seems to train (`_trainers_in_proc`)
    Lightning's launcher   `added_ranks`, from spawned/lightning.py    never, since it trains beside the script

The rank tells the agent through three flags in its heartbeat:

    REPLACED          Children train now, so this process will show no progress.
    UNWATCHED         They have not become ranks, so nobody would notice their hang.
    AWAITS_CHILDREN   The script is blocked in `join` or `wait` on a child that is a rank.
"""

import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Final

from zrun.core import env
from zrun.core.command.processes import JOIN_S
from zrun.core.host import procfs, syscalls
from zrun.core.host.procfs import PROC, Proc, list_or_empty, read_or_empty
from zrun.core.ipc.events import admission_path, has_spawned_group
from zrun.core.ipc.heartbeat import Flag
from zrun.watch.guard import Guard
from zrun.watch.rank.context import RankContext

_INTERVAL_S: Final = 1.0
_GROUP_THREADS: Final = ("pt_gloo", "gloo_", "pt_nccl")
"""Name prefixes of the threads that a process group starts."""
_TORCH_JOIN: Final = ("torch.multiprocessing.spawn", "join")
_WAITS: Final = {
    _TORCH_JOIN,
    ("multiprocessing.process", "join"),
    ("subprocess", "wait"),
    ("subprocess", "communicate"),
}
"""The (module, function) of each call in which a script waits for a child."""
_UNWATCHED_WARNING: Final = (
    "the script runs torch in child processes, so only crashes are watched while they run: steps and hangs are not. "
    "To have them watched, make the script run its training function in each rank, with RANK and WORLD_SIZE from the "
    "environment, and start no processes itself"
)
_NO_GROUP_WARNING: Final = (
    "the script runs torch in child processes, and zrun has seen them form no process group, so only crashes are "
    "watched while they run: steps and hangs are not"
)


@dataclass(frozen=True, slots=True)
class Worker:
    proc: Proc
    by_torch: bool
    """mp.spawn has started it, so it is there to train. Any other may be a helper."""


workers: Final[list[Worker]] = []
"""The latest set of workers that were alive together, such as those of one call of mp.spawn."""
added_ranks: Final[set[int]] = set()
"""The pids of the children that run the whole script, as Lightning's do. The agent watches and signals them."""


def living_workers() -> list[Worker]:
    return [worker for worker in tuple(workers) if procfs.is_alive(worker.proc)]


def has_group_or_session(rank: RankContext) -> bool:
    c10d = sys.modules.get("torch.distributed.distributed_c10d")
    is_initialized = getattr(c10d, "is_initialized", None)  # the import may be in progress
    return rank.has_flag(Flag.USES_SESSION) or (is_initialized is not None and bool(is_initialized()))


class ScriptChildren:
    """Looks for trainers once a second, and suspends the rank's hang detection while there are any.

    It does so only in a rank that does not train itself. `have_stepped` tells whether any of `workers` has stepped.

    The watcher thread calls `poll` and `poll_wait` every 50 ms. The training thread calls them too, with `at_boundary`,
    when a step or phase ends. Those calls are ignored.
    """

    def __init__(self, rank: RankContext, have_stepped: Callable[[], bool]) -> None:
        self._rank = rank
        self._have_stepped = have_stepped
        self._next_look = 0.0
        self._trainers: list[Proc] = []
        self._newest_worker: Worker | None = None
        self._warned = False
        self._trainers_found_at = 0.0
        self._next_wait_look = 0.0

    def poll(self, at_boundary: bool) -> None:
        newest = next(iter(workers[-1:]), None)
        # Look once per interval, and at once if a new worker has been registered.
        if at_boundary or (time.monotonic() < self._next_look and newest is self._newest_worker):
            return

        self._newest_worker = newest
        earlier_trainers = self._trainers
        self._trainers = self._find_trainers()
        self._next_look = time.monotonic() + _INTERVAL_S

        if self._trainers:
            self._rank.raise_flag(Flag.REPLACED)
            if not earlier_trainers:
                self._trainers_found_at = time.monotonic()
            self._warn_if_unwatched()
        elif earlier_trainers:
            # The children have ended. Their time must not count as a stall when hang detection resumes.
            self._rank.progressed()
            self._rank.lower_flag(Flag.REPLACED)

    def _warn_if_unwatched(self) -> None:
        """Warn once that the children are not watched, unless they have become ranks or may still do so."""
        if self._warned:
            return
        # The variable names the file with which a child can become a rank. Only a job's single rank offers one.
        may_join = bool(env.get(env.INVITATION))
        if may_join:
            # Children may still join a group until they have taken a step, or until JOIN_S has passed.
            is_due = self._have_stepped() or time.monotonic() >= self._trainers_found_at + JOIN_S
            if not is_due or has_spawned_group():
                return

        self._warned = True
        self._rank.raise_flag(Flag.UNWATCHED)
        self._rank.warn(_NO_GROUP_WARNING if may_join else _UNWATCHED_WARNING)

    def poll_wait(self, at_boundary: bool) -> None:
        """Show whether the script is blocked on its ranks, in which case it cannot give them work."""
        if at_boundary or time.monotonic() < self._next_wait_look or not env.get(env.INVITATION):
            return
        self._next_wait_look = time.monotonic() + _INTERVAL_S
        if has_spawned_group() and _awaits_rank():
            self._rank.raise_flag(Flag.AWAITS_CHILDREN)
        else:
            self._rank.lower_flag(Flag.AWAITS_CHILDREN)

    def _find_trainers(self) -> list[Proc]:
        if _trains_itself(self._rank):
            return []
        known = [proc for proc in self._trainers if procfs.is_alive(proc)]
        registered = [worker.proc for worker in living_workers() if worker.by_torch or self._have_stepped()]
        # The search in /proc is the most expensive source, so it comes last.
        return known or registered or _trainers_in_proc()


class Termination:
    """Passes SIGTERM on to the processes in which the script trains, once. Their own children are left to them."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._guard = Guard("stopping of the script's workers", rank.warn)
        self._lock = threading.RLock()  # a second signal may interrupt the handler
        self._signalled: set[Proc] | None = None

    def terminate(self) -> None:
        """Signal the children, as the first matching case says. The signal handler and the watcher both call this.

        The cases are:

            zrun has taken over a launcher that the script ran      nobody: that is a job with a stop of its own
            the script is rank 0 of its children (`has_own_peers`)  all living workers and other trainers
            the script trains itself                                nobody: its children are only helpers
            otherwise                                               all living workers and other trainers
        """
        with self._lock, self._guard:
            if self._signalled is not None:
                return
            self._signalled = set()
            command = self._rank.command
            is_launching = command is not None and (command.has_launched() or command.running())
            has_trainers = self._rank.has_own_peers or not _trains_itself(self._rank)
            if has_trainers and not is_launching:
                self._signalled = {*(worker.proc for worker in living_workers()), *_trainers_in_proc()}
            for proc in self._signalled:
                syscalls.send(proc.pid, signal.SIGTERM, proc.started)

    def have_ended(self) -> bool:
        return not any(map(procfs.is_alive, self._signalled or ()))


def _trains_itself(rank: RankContext) -> bool:
    """Whether this process trains. Without a heartbeat it is unmonitored, and True leaves its children alone."""
    if rank.heartbeat is None or has_group_or_session(rank):
        return True
    # Completed steps show training, unless the script now waits in mp.spawn: then it had only tried out its model.
    return bool(rank.heartbeat.completed()) and not (workers and _TORCH_JOIN in _main_thread_calls())


def _awaits_rank() -> bool:
    """Whether the main thread waits for the end of a rank, or of a process that has started one."""
    pids: list[int] = []
    for frame in _main_thread_frames():
        if _call_of(frame) not in _WAITS:
            continue
        with suppress(KeyError, ValueError):  # the call has returned, and the process may be closed
            awaited = frame.f_locals["self"]
            pids += awaited.pids() if _call_of(frame) == _TORCH_JOIN else [awaited.pid]

    folder = Path(env.get(env.SPOOL_DIR))

    def is_rank(pid: int) -> bool:
        return admission_path(folder, pid).exists()

    return any(is_rank(pid) or any(map(is_rank, procfs.descendants(pid))) for pid in pids)


def _main_thread_calls() -> set[tuple[str | None, str]]:
    return set(map(_call_of, _main_thread_frames()))


def _call_of(frame: FrameType) -> tuple[str | None, str]:
    return frame.f_globals.get("__name__"), frame.f_code.co_name


def _main_thread_frames() -> list[FrameType]:
    if threading.current_thread() is threading.main_thread():
        frame = sys._getframe()  # noqa: SLF001 - a signal handler must not read the frames of other threads
    else:
        frame = sys._current_frames().get(threading.main_thread().ident or 0)  # type: ignore[assignment]  # noqa: SLF001
    return [caller for caller, _ in traceback.walk_stack(frame)]


def _trainers_in_proc() -> list[Proc]:
    """Return the topmost descendants that have a process group, or use torch while the script waits."""
    # This is a cheap test for whether the process has any children.
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)  # reaps nothing
    except ChildProcessError:
        return []

    calls = _main_thread_calls()
    in_loader = any(module == "torch.utils.data.dataloader" for module, _ in calls)  # joins its workers after an epoch
    waiting = bool(calls & _WAITS) and not in_loader
    return list(_topmost(os.getpid(), _uses_torch if waiting else _has_group))


def _topmost(parent: int, trains: Callable[[int], bool]) -> Iterator[Proc]:
    """Yield the descendants of `parent` for which `trains` holds, but none below such a process."""
    for pid in procfs.children(parent):
        if pid in added_ranks:
            continue
        if not trains(pid):
            yield from _topmost(pid, trains)
        elif (stat := procfs.read_stat(pid)) is not None:
            yield stat.proc


def _uses_torch(pid: int) -> bool:
    return "libtorch_python" in read_or_empty(PROC / str(pid) / "maps")


def _has_group(pid: int) -> bool:
    tasks = list_or_empty(PROC / str(pid) / "task")
    return any(read_or_empty(task / "comm").startswith(_GROUP_THREADS) for task in tasks)
