"""Detects a script that trains in child processes (mp.spawn, multiprocessing, a nested launcher).

Such a script shows no progress of its own, so its hang detection is suspended while those children run. They are its
*trainers*. Trainers that join a process group become ranks (worker/spawned), and any others cause a warning.

A *worker* is a child from multiprocessing. One from mp.spawn is a trainer, while one that tokenizes data is not.
"""

import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from zrun.core import env
from zrun.core.command.processes import JOIN_S
from zrun.core.host import procfs
from zrun.core.host.procfs import Proc
from zrun.core.ipc.events import has_spawned_group
from zrun.core.ipc.heartbeat import Flag
from zrun.watch.process.child_waits import awaits_rank, awaits_torch_spawn
from zrun.watch.process.trainer_search import search_trainers
from zrun.watch.rank.context import RankContext

_INTERVAL_S: Final = 1.0
_UNWATCHED_WARNING: Final = (
    "the script runs torch in child processes, so only crashes are watched while they run: steps and hangs are not. "
    "To have them watched, make the script run its training function in each rank, with RANK and WORLD_SIZE from the "
    "environment, and start no processes itself"
)
_NO_GROUP_WARNING: Final = (
    "the script runs torch in child processes, and zrun has not seen them form a whole process group on this machine, "
    "so only crashes are watched while they run: steps and hangs are not"
)


@dataclass(frozen=True, slots=True)
class Worker:
    """A child that the script has started through multiprocessing. The hook on that start adds it to `workers`."""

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
    """Whether this process has a process group of torch, or uses zrun's `Session`."""
    c10d = sys.modules.get("torch.distributed.distributed_c10d")
    is_initialized = getattr(c10d, "is_initialized", None)  # the import may be in progress
    return rank.has_flag(Flag.USES_SESSION) or (is_initialized is not None and bool(is_initialized()))


def trains_itself(rank: RankContext) -> bool:
    """Whether this process trains, as opposed to its children."""
    # Without a heartbeat block there is no hang detection to suspend, so the children need no search.
    if rank.heartbeat is None or has_group_or_session(rank):
        return True
    if not rank.heartbeat.completed_step():
        return False
    # A script that has taken steps, and now waits in mp.spawn, had only tried out its model.
    has_handed_over = bool(workers) and awaits_torch_spawn()
    return not has_handed_over


class ScriptChildren:
    """Looks for trainers once a second, and suspends the rank's hang detection while there are any.

    It does so only in a rank that does not train itself. `have_stepped` tells whether any of `workers` has stepped.

    The watcher thread calls `poll` and `poll_wait` every 50 ms. The training thread calls them too, with `at_boundary`,
    when a step or phase ends. Those calls are ignored.
    """

    def __init__(self, rank: RankContext, have_stepped: Callable[[], bool]) -> None:
        self._rank = rank
        self._have_stepped = have_stepped
        self._next_search_at = 0.0
        self._trainers: list[Proc] = []
        self._newest_worker: Worker | None = None
        self._warned = False
        self._trainers_found_at = 0.0
        self._next_wait_check_at = 0.0

    def poll(self, at_boundary: bool) -> None:
        if at_boundary:
            return
        newest = next(iter(workers[-1:]), None)  # a slice, because the main thread may clear the list
        is_due = time.monotonic() >= self._next_search_at or newest is not self._newest_worker
        if not is_due:
            return

        self._newest_worker = newest
        earlier_trainers = self._trainers
        self._trainers = self._find_trainers()
        self._next_search_at = time.monotonic() + _INTERVAL_S

        if self._trainers:
            self._rank.raise_flag(Flag.REPLACED)  # the watchdog then expects no progress of this process
            if not earlier_trainers:
                self._trainers_found_at = time.monotonic()
            self._warn_if_unwatched()
        elif earlier_trainers:
            # The children have ended. Their time must not count as a stall when hang detection resumes.
            self._rank.report_progress()
            self._rank.lower_flag(Flag.REPLACED)

    def _find_trainers(self) -> list[Proc]:
        if trains_itself(self._rank):
            return []
        known = [proc for proc in self._trainers if procfs.is_alive(proc)]
        registered = [worker.proc for worker in living_workers() if worker.by_torch or self._have_stepped()]
        # The search in /proc is the most expensive source, so it comes last.
        return known or registered or search_trainers(ignored=added_ranks)

    def _warn_if_unwatched(self) -> None:
        """Warn once that the children are not watched, unless they have become ranks or may still do so."""
        if self._warned:
            return
        # The variable names the file with which a child can become a rank. Only a job's single rank offers one.
        may_join = bool(env.get(env.INVITATION))
        if may_join:
            # Children may still join a group until they have taken a step, or until JOIN_S has passed.
            is_too_late_to_join = self._have_stepped() or time.monotonic() >= self._trainers_found_at + JOIN_S
            if not is_too_late_to_join or has_spawned_group():
                return

        self._warned = True
        self._rank.raise_flag(Flag.UNWATCHED)
        self._rank.warn(_NO_GROUP_WARNING if may_join else _UNWATCHED_WARNING)

    def poll_wait(self, at_boundary: bool) -> None:
        """Show whether the script is blocked on its ranks, in which case it cannot give them work."""
        if at_boundary or time.monotonic() < self._next_wait_check_at:
            return
        if not env.get(env.INVITATION):  # this script's children cannot become ranks
            return
        self._next_wait_check_at = time.monotonic() + _INTERVAL_S
        if has_spawned_group() and awaits_rank():
            self._rank.raise_flag(Flag.AWAITS_CHILDREN)
        else:
            self._rank.lower_flag(Flag.AWAITS_CHILDREN)
