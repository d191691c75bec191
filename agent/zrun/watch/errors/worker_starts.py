"""Gives a loader's worker the same hooks under every start method. worker_hooks.py is the part that runs there."""

import os
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

from zrun.core.hooks.patches import Patches, is_on
from zrun.watch.errors import worker_hooks
from zrun.watch.process import own_modules
from zrun.watch.rank.context import RankContext, spool_file, spool_folder
from zrun.watch.rank.new_processes import PickledCode, is_loader_worker

_SET_UP_CODE: Final = """
import sys
scripts_path = sys.path[:]
try:
    sys.path[:] = own_path
    from zrun.watch.process import own_modules
    sys.path[:] = [*scripts_path, *own_path]
    own_modules.avoid_users_modules()
    from zrun.watch.errors import worker_hooks
    worker_hooks.install(disabled, stacks_file)
except Exception as error:
    print(f"zrun: warning: this loader worker cannot report a bad sample or an outage ({error!r})", file=sys.stderr)
finally:
    sys.path[:] = scripts_path
"""
"""The worker has the script's sys.path, which may lack zrun, or have a file that is named like a standard module."""
_starting = threading.local()
"""Its attribute `loader` is true while this thread starts a loader's worker."""


def install(patches: Patches, rank: RankContext) -> None:
    patches.around("BaseProcess.start", partial(_start, rank), optional=True)
    os.register_at_fork(after_in_child=patches.guard.wrap(_after_fork))


def crash_stacks_file(rank: RankContext) -> Path | None:
    """Return the file to which the rank's workers write their stack at a crash. An observed job's write none."""
    return spool_file(rank, "loader-crashes") if spool_folder() and not rank.settings.observe else None


def _start(rank: RankContext, original: Callable[..., Any], process: Any, /) -> Any:
    # A forked process that has become a rank has its parent's wrapper inside its own.
    if not is_loader_worker(process) or "_zrun_hooks" in vars(process):
        return original(process)

    stacks_file = crash_stacks_file(rank)
    variables = {
        "own_path": own_modules.OWN_PATH,
        "disabled": [*rank.settings.disable_hooks, *(name for name in worker_hooks.WORKER_FEATURES if not is_on(name))],
        "stacks_file": stacks_file and str(stacks_file),
    }
    vars(process)["_zrun_hooks"] = PickledCode(_SET_UP_CODE, variables)
    _starting.loader = True
    try:
        return original(process)
    finally:
        _starting.loader = False
        del vars(process)["_zrun_hooks"]


def _after_fork() -> None:
    if getattr(_starting, "loader", False):
        _starting.loader = False  # the worker never returns from `start`, and may fork again
        worker_hooks.install_after_fork()
