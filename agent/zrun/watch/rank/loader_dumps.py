"""Has each DataLoader worker dump its stacks on request; see `stack_dumps.serve_in_worker`.

A forked worker is set up by a fork handler. Under spawn or forkserver, a worker unpickles its Process object instead,
so that object gets an attribute whose unpickling runs the set-up.
"""

import contextlib
import os
import threading
from collections.abc import Callable
from typing import Any, Final

from zrun.core.hooks.patches import Patches
from zrun.watch.rank import stack_dumps
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.new_processes import PickledCode, is_loader_worker

_SET_UP_CODE: Final = f"""
try:
    import runpy
    runpy.run_path({stack_dumps.__file__!r}, run_name={stack_dumps.IN_WORKER!r})
except Exception:
    pass
"""
"""Runs the file by its path, since a worker may be unable to import zrun. An error only costs the worker's stacks."""
_starting = threading.local()
"""Its attribute `loader` is true while this thread starts a loader's worker."""


def install(patches: Patches, _rank: RankContext) -> None:
    patches.around("BaseProcess.start", _start, optional=True)
    os.register_at_fork(after_in_child=_after_fork)


def _start(original: Callable[..., Any], process: Any, /) -> Any:
    if not is_loader_worker(process):
        return original(process)
    _starting.loader = True
    vars(process)["_zrun_stacks"] = PickledCode(_SET_UP_CODE)
    try:
        return original(process)
    finally:
        _starting.loader = False
        del vars(process)["_zrun_stacks"]


def _after_fork() -> None:
    if getattr(_starting, "loader", False):
        _starting.loader = False  # the worker never returns from `start`, and may fork again
        with contextlib.suppress(Exception):  # out of descriptors or threads, the worker runs without dumps
            stack_dumps.serve_in_worker()
