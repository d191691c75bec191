"""Decides whether a process that the script starts is a worker, and collects what it needs from the script's rank.

A *worker* is one that is likely to train: that of mp.spawn, or a multiprocessing.Process with the script's own code.
Any other process is a *helper*, such as a DataLoader's. The workers that are alive at one time are a *generation*. So
each call of mp.spawn begins a new one.

A worker gets a WorkerStart, with which it can report to the agent and have its saves followed like the script's own.
"""

import os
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
    """Runs in the script's process, and builds the WorkerStart of each process that the script is about to start."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._trained_until: int | None = None
        """The last step of this attempt's earlier generations of workers, if they have trained."""

    def prepare(self, process: Any) -> WorkerStart | None:
        """Count `process` into a generation and return what it needs, or return None if it is no worker."""
        rank = self._rank
        is_from_mp_spawn = joining.is_from_torch_spawn(process)
        # A fork of the script starts only helpers. So does a script with a process group or a Session, because it
        # does the training itself.
        if rank.is_forked_child or script_children.has_group_or_session(rank):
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
            # A lone script that calls mp.spawn is its own launcher, so its workers must not inherit zrun's RANK etc.
            variables=launcher_variables.as_under_python() if is_from_mp_spawn and rank.world_size == 1 else {},
            # If several ranks of this node run the script, each starts its own workers. Those of every rank but the
            # first may then be duplicating the same training.
            is_copy=own_group.is_further_rank() and runs_user_code,
        )

    def _may_train(self, process: Any) -> bool:
        # The workers of a DataLoader or of a Pool, for example, are daemons.
        is_helper = process.daemon or joining.module_of(process).startswith(_HELPER_PACKAGES)
        return "torch" in sys.modules and not is_helper and not self.trains_alone()

    def trains_alone(self) -> bool:
        """Whether the script does the training itself, so that its children can only be helpers.

        It does once it has completed a step, unless it took that step as rank 0 of a group with its own children
        (`has_own_peers`). The answer is also True in a fork of the script, which has no heartbeat.
        """
        rank = self._rank
        return rank.heartbeat is None or (rank.heartbeat.completed_step() > 0 and not rank.has_own_peers)

    def _begin_generation(self) -> None:
        tracker = find_tracker()
        if script_children.workers:  # the previous generation has ended
            # Each generation gets its own prefix in the rendezvous store, so that it reads no stale keys.
            launcher_variables.store.generation += 1
        script_children.workers.clear()
        # The new workers continue the step count of the earlier ones, which the tracker of saves can look up.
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
            trained_until = rank.heartbeat.completed_step() or trained_until

        return WorkerStart(
            rank=rank.rank,
            variables={},
            store=replace(launcher_variables.store),  # a copy of the rendezvous store's address
            notes=str(rank.event_writer.path) if rank.event_writer is not None else None,
            # These are stdout and stderr, without their shared memory, which cannot be pickled.
            spools={number: stream.without_slot() for number, stream in rank.output_streams.items()},
            stderr_spool=str(rank.stderr_spool) if rank.stderr_spool is not None else None,
            # The tracker in the new process continues from what this one knows.
            handover=tracker.handover.for_worker() if tracker is not None else None,
            trained_until=trained_until,
            run_id=env.get("TORCHELASTIC_RUN_ID"),
            script_pid=os.getpid(),
        )


def find_tracker() -> "Tracker | None":
    """Return the object that follows the script's saves and loads, if any. While `paused`, it ignores file access."""
    if not is_on("checkpoint-tracking"):
        return None
    from zrun.restart.script_saves import hooks

    return hooks.current()
