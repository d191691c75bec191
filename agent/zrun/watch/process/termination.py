"""Stops the children of a script that trains in child processes, as with mp.spawn, when its rank gets SIGTERM."""

import signal
import threading

from zrun.core.guard import Guard
from zrun.core.host import procfs, syscalls
from zrun.core.host.procfs import Proc
from zrun.watch.process.script_children import added_ranks, living_workers, trains_itself
from zrun.watch.process.trainer_search import search_trainers
from zrun.watch.rank.context import RankContext


class Termination:
    """Passes SIGTERM on to the processes in which the script trains, once. Their own children are left to them."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._guard = Guard("stopping of the script's workers", rank.warn)
        self._lock = threading.RLock()  # a second signal may interrupt the handler
        self._has_begun = False
        self._signalled: set[Proc] = set()

    def terminate(self) -> None:
        """Signal the children. Both the signal handler and the watcher thread call this."""
        with self._lock, self._guard:
            if self._has_begun:
                return
            self._has_begun = True

            if self._should_signal():
                registered = {worker.proc for worker in living_workers()}
                # The ranks that Lightning has added get their signal from the agent.
                self._signalled = registered.union(search_trainers(ignored=added_ranks))
            for proc in self._signalled:
                syscalls.send(proc.pid, signal.SIGTERM, proc.started)

    def _should_signal(self) -> bool:
        command = self._rank.command
        if command is not None and (command.has_launched() or command.running_takeovers()):
            return False  # zrun has taken over a launcher that the script ran, and that job has a stop of its own
        if self._rank.has_own_peers:
            return True  # the script is rank 0 of a group with its children
        return not trains_itself(self._rank)  # if it does, its children are only helpers

    def have_ended(self) -> bool:
        return not any(map(procfs.is_alive, self._signalled))
