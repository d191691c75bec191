"""Decides whether a process that the script starts is a worker, and collects what it needs from the script's rank.

A *worker* is one that is likely to train: that of mp.spawn, or a multiprocessing.Process with the script's own code.
The workers that are alive at one time are a *generation*. So each call of mp.spawn begins a new one.
"""

import sys
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from zrun.core import env
from zrun.core.hooks.patches import is_on
from zrun.watch.process import own_modules, script_children
from zrun.watch.rank.context import RankContext
from zrun.worker.spawned import joining
from zrun.worker.spawned.child import WorkerStart
from zrun.worker.startup import launcher_variables, own_group

if TYPE_CHECKING:
    from zrun.restart.script_saves.tracker import Tracker

_HELPER_PACKAGES: Final = ("multiprocessing.", "concurrent.", "torch.")
"""Their processes serve a pool, a manager, a loader or a save."""


class NewWorkers:
    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._trained_until: int | None = None
        """The last step of this attempt's earlier generations of workers, if they have trained."""

    def prepare(self, process: Any) -> WorkerStart | None:
        """Count `process` into a generation and return what it needs, or return None if it is no worker."""
        rank = self._rank
        is_from_mp_spawn = joining.is_from_torch_spawn(process)
        # The children of the script's forks, and of a script with a torch process group or a Session, are helpers.
        if rank.child or script_children.has_group_or_session(rank):
            return None
        if not (is_from_mp_spawn or self._may_train(process)):
            return None

        if not script_children.living_workers():
            self._begin_generation()

        runs_user_code = is_from_mp_spawn or own_modules.is_user_module(joining.module_of(process))
        return replace(
            self.prepare_any_child(),
            # Unique across the job: with two ranks, rank 0's workers are 0, 2, 4 and rank 1's are 1, 3, 5.
            rank=len(script_children.workers) * rank.world_size + rank.rank,
            variables=launcher_variables.as_under_python() if is_from_mp_spawn and rank.world_size == 1 else {},
            # If the script runs in several ranks of this node, all but the first may be duplicating a training.
            is_copy=own_group.is_further_rank() and runs_user_code,
        )

    def _may_train(self, process: Any) -> bool:
        is_helper = process.daemon or joining.module_of(process).startswith(_HELPER_PACKAGES)
        return "torch" in sys.modules and not is_helper and not self.trains_alone()

    def trains_alone(self) -> bool:
        """Whether the script does the training itself, so that its children can only be helpers.

        That shows in its steps, unless it took them as rank 0 of a group with its children (`has_own_peers`). A fork of
        the script has no heartbeat, and its children count as helpers too.
        """
        rank = self._rank
        return rank.heartbeat is None or (rank.heartbeat.completed() > 0 and not rank.has_own_peers)

    def _begin_generation(self) -> None:
        tracker = find_tracker()
        if script_children.workers:  # the previous generation has ended
            launcher_variables.store.generation += 1
        script_children.workers.clear()
        if tracker is not None:
            with tracker.paused():
                self._trained_until = tracker.resumption.last_step_of_attempt()

    def prepare_any_child(self) -> WorkerStart:
        """Return what any new process needs, worker or not. Also tell the tracker that the script has children."""
        rank = self._rank
        tracker = find_tracker()
        if tracker is not None:
            tracker.resumption.has_workers = True
        trained_until = self._trained_until
        # The script has itself been rank 0 of a group. Its new peers must continue from its step count.
        if rank.has_own_peers and rank.heartbeat is not None:
            trained_until = rank.heartbeat.completed() or trained_until

        return WorkerStart(
            rank=rank.rank,
            variables={},
            store=replace(launcher_variables.store),  # a copy of the rendezvous store's address
            notes=str(rank.notes.path) if rank.notes is not None else None,
            # These are stdout and stderr, without their shared memory, which cannot be pickled.
            spools={number: stream.without_slot() for number, stream in rank.spools.items()},
            stderr_spool=str(rank.stderr_spool) if rank.stderr_spool is not None else None,
            # The tracker in the new process continues from what this one knows.
            handover=tracker.handover.for_worker() if tracker is not None else None,
            trained_until=trained_until,
            run_id=env.get("TORCHELASTIC_RUN_ID"),
        )


def find_tracker() -> "Tracker | None":
    """Return the object that follows the script's saves and loads, if any. While `paused`, it ignores file access."""
    if not is_on("checkpoint-tracking"):
        return None
    from zrun.restart.script_saves import hooks

    return hooks.current()
