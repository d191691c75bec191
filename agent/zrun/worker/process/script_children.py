"""Detects a script that trains in child processes (mp.spawn, multiprocessing, a nested launcher).

Their steps are not visible, so hang detection is suspended while they run, with a warning.
"""

import os
import sys
import threading
import time
import traceback
from pathlib import Path
from typing import Final

from zrun.core.host.procfs import PROC, descendants, list_or_empty, read_or_empty
from zrun.core.ipc.heartbeat import Flag
from zrun.worker.rank.context import RankContext

_INTERVAL_S: Final = 1.0
_GROUP_THREADS: Final = ("pt_gloo", "gloo_", "pt_nccl")
"""Name prefixes of the threads that a process group starts."""
_WAITS: Final = {
    ("torch.multiprocessing.spawn", "join"),
    ("multiprocessing.process", "join"),
    ("subprocess", "wait"),
    ("subprocess", "communicate"),
}
_WARNING: Final = (
    "the script runs torch in child processes, so only crashes are watched while they run: steps, hangs and "
    "checkpoints are not. To have them watched, set nproc_per_node and call the training function directly, with "
    "RANK and WORLD_SIZE from the environment"
)


class ScriptChildren:
    """A sweeper. It only looks at a rank that has neither steps nor a process group of its own."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._next_look = 0.0
        self._trainer: Path | None = None
        self._warned = False

    def sweep(self, moved_on: bool) -> None:
        if moved_on or time.monotonic() < self._next_look:
            return
        before = self._trainer
        if self._trains_itself():
            self._trainer = None
        elif before is None or not _uses_torch(before):
            self._trainer = _training_child()
        self._next_look = time.monotonic() + _INTERVAL_S
        if self._trainer is not None:
            self._rank.raise_flag(Flag.REPLACED)
            if not self._warned:
                self._warned = True
                self._rank.warn(_WARNING)
        elif before is not None:
            self._rank.progressed()
            self._rank.lower_flag(Flag.REPLACED)

    def _trains_itself(self) -> bool:
        rank, c10d = self._rank, sys.modules.get("torch.distributed.distributed_c10d")
        grouped = getattr(c10d, "is_initialized", bool)()  # the import may be in progress
        return bool(grouped or rank.session or rank.heartbeat is None or rank.heartbeat.completed())


def _training_child() -> Path | None:
    """Return the /proc directory of a descendant that has a process group, or uses torch while the script waits."""
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)  # reaps nothing
    except ChildProcessError:
        return None
    frame = sys._current_frames().get(threading.main_thread().ident or 0)  # noqa: SLF001
    calls = {(f.f_globals.get("__name__"), f.f_code.co_name) for f, _ in traceback.walk_stack(frame)}
    in_loader = any(module == "torch.utils.data.dataloader" for module, _ in calls)  # joins its workers after an epoch
    waiting = bool(calls & _WAITS) and not in_loader
    family = (PROC / str(pid) for pid in descendants(os.getpid()))
    return next(filter(_uses_torch if waiting else _has_group, family), None)


def _uses_torch(process: Path) -> bool:
    return "libtorch_python" in read_or_empty(process / "maps")


def _has_group(process: Path) -> bool:
    return any(read_or_empty(task / "comm").startswith(_GROUP_THREADS) for task in list_or_empty(process / "task"))
