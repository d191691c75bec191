"""Tells from the main thread's stack whether the script is blocked on a child process, as in `join` or `wait`."""

import sys
import threading
import traceback
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Final

from zrun.core import env
from zrun.core.host import procfs
from zrun.core.ipc.events import admission_path

_TORCH_JOIN: Final = ("torch.multiprocessing.spawn", "join")
_WAITS: Final = {
    _TORCH_JOIN,
    ("multiprocessing.process", "join"),
    ("subprocess", "wait"),
    ("subprocess", "communicate"),
}
"""The (module, function) of each call in which a script waits for a child."""


def awaits_child() -> bool:
    """Whether the main thread waits for the end of a child. A DataLoader's wait after an epoch does not count."""
    calls = _main_thread_calls()
    in_loader = any(module == "torch.utils.data.dataloader" for module, _ in calls)
    return bool(calls & _WAITS) and not in_loader


def awaits_torch_spawn() -> bool:
    return _TORCH_JOIN in _main_thread_calls()


def awaits_rank() -> bool:
    """Whether the main thread waits for the end of a rank, or of a process that has started one."""
    pids: list[int] = []
    for frame in _main_thread_frames():
        if _call_of(frame) not in _WAITS:
            continue
        with suppress(KeyError, ValueError):  # the call has returned, and the process may be closed
            awaited = frame.f_locals["self"]
            # torch's ProcessContext waits for several processes, and a Process or a Popen for one.
            pids += awaited.pids() if _call_of(frame) == _TORCH_JOIN else [awaited.pid]

    folder = Path(env.get(env.SPOOL_DIR))

    def is_rank(pid: int) -> bool:
        return admission_path(folder, pid).exists()  # the file with which a child is admitted as a rank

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
