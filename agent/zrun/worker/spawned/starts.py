"""Follows the workers that a script starts with mp.spawn or as a multiprocessing.Process.

They are not ranks: the job has started without knowing their number, so their steps and hangs are not watched. Before
any of the script's code runs in a worker, it gets the environment that it would have under `python`, and a tracker for
its saves (child.py). A forked worker is set up by a fork handler. Any other is set up as it unpickles the data
with which multiprocessing prepares it.

The workers that are alive at one time are a generation, and are numbered from 0 within it.
"""

import os
import pickle
import runpy
import sys
import threading
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from zrun.core.hooks.patches import Patches, is_on
from zrun.core.host import procfs
from zrun.watch.guard import Guard
from zrun.watch.process import own_modules, script_children
from zrun.watch.process.script_children import Worker
from zrun.watch.rank.context import RankContext
from zrun.worker.spawned.child import WorkerStart, set_up
from zrun.worker.startup import launcher_variables, own_group

_HELPER_PACKAGES: Final = ("multiprocessing.", "concurrent.", "torch.")
"""Their processes serve a pool, a manager, a loader or a save."""
_ENTRY: Final = str(Path(__file__).with_name("entry.py"))
_starting = threading.local()
"""`worker` is the WorkerStart of the process that this thread is starting."""


@dataclass(frozen=True, slots=True)
class _RunsOnUnpickling:
    """Refers only to the standard library, so a worker that cannot import zrun still starts."""

    arguments: tuple[Any, ...]

    def __reduce__(self) -> tuple[Any, ...]:
        return runpy.run_path, (_ENTRY, {"ARGUMENTS": self.arguments}, "__zrun_worker__")


class _Spawner:
    """Recognizes a worker as it is started, numbers it, and registers it with `script_children`."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._guard = Guard("following of the script's workers", rank.warn)
        self._trained_until: int | None = None

    def start(self, original: Callable[..., Any], process: Any, /) -> Any:
        start = self._guard.wrap(self._describe)(process)
        _starting.worker = start
        try:
            result = original(process)
        finally:
            _starting.worker = None
        if start is not None and (stat := procfs.read_stat(process.pid)) is not None:
            script_children.workers.append(Worker(stat.proc, _is_from_torch_spawn(process)))
        return result

    def _describe(self, process: Any) -> WorkerStart | None:
        """Return None for a process that is not there to train."""
        rank = self._rank
        by_torch = _is_from_torch_spawn(process)
        if rank.child or script_children.has_group_or_session(rank) or not (by_torch or self._may_train(process)):
            return None
        tracker = None
        if is_on("checkpoint-tracking"):
            from zrun.restart.script_saves import hooks

            tracker = hooks.current()
        if not script_children.living_workers():
            launcher_variables.store.generation += bool(script_children.workers)
            script_children.workers.clear()
            if tracker is not None:
                with tracker.paused():
                    self._trained_until = tracker.resumption.last_step_of_attempt()
        if tracker is not None:
            tracker.resumption.has_workers = True
        return WorkerStart(
            rank=len(script_children.workers) * rank.world_size + rank.rank,
            variables=launcher_variables.as_under_python() if by_torch and rank.world_size == 1 else {},
            store=replace(launcher_variables.store),
            notes=rank.notes.path if rank.notes is not None else None,
            spools={number: stream.without_slot() for number, stream in rank.spools.items()},
            stderr_spool=rank.stderr_spool,
            handover=tracker.handover.for_worker() if tracker is not None else None,
            trained_until=self._trained_until,
            is_copy=own_group.is_further_rank() and (by_torch or own_modules.is_user_module(_module_of(process))),
        )

    def _may_train(self, process: Any) -> bool:
        is_helper = process.daemon or _module_of(process).startswith(_HELPER_PACKAGES)
        rank_trains = self._rank.heartbeat is None or self._rank.heartbeat.completed()
        return "torch" in sys.modules and not is_helper and not rank_trains

    def after_fork(self) -> None:
        if (start := getattr(_starting, "worker", None)) is not None:
            _starting.worker = None  # the worker never returns from `start`, and may fork again
            with self._guard:
                set_up(start)


def _module_of(process: Any) -> str:
    """Return the name of the module whose function the process runs."""
    target = getattr(process, "_target", None) or type(process).run
    return str(getattr(target.func if isinstance(target, partial) else target, "__module__", ""))


def _is_from_torch_spawn(process: Any) -> bool:
    return getattr(getattr(process, "_target", None), "__module__", None) == "torch.multiprocessing.spawn"


def install(patches: Patches, rank: RankContext) -> None:
    spawner = _Spawner(rank)
    patches.around("BaseProcess.start", spawner.start)
    os.register_at_fork(after_in_child=spawner.after_fork)


def install_preparation(patches: Patches, rank: RankContext) -> None:
    """For the start methods spawn and forkserver."""
    guard = Guard("preparation of the script's workers", rank.warn)

    def preparation_data(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        data = original(*args, **kwargs)
        if (start := getattr(_starting, "worker", None)) is not None:
            with guard:
                arguments = own_modules.OWN_PATH, own_modules.shadowing_dirs, pickle.dumps(start)
                data["zrun"] = _RunsOnUnpickling(arguments)
        return data

    patches.around("get_preparation_data", preparation_data)
