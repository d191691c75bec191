"""Gives a loader's worker the same hooks under every start method. worker_hooks.py is the part that runs there."""

from functools import partial
from pathlib import Path
from typing import Final

from zrun.core.hooks.patches import Patches, is_on
from zrun.watch.errors import worker_hooks
from zrun.watch.process import own_modules
from zrun.watch.rank import new_processes
from zrun.watch.rank.context import RankContext, spool_file, spool_folder
from zrun.watch.rank.new_processes import NewProcess, PickledCode, ProcessSetUp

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


def install(patches: Patches, rank: RankContext) -> None:
    new_processes.subscribe(patches, partial(_prepare, rank))


def crash_stacks_file(rank: RankContext) -> Path | None:
    """Return the file to which the rank's workers write their stack at a crash. An observed job's write none."""
    return spool_file(rank, "loader-crashes") if spool_folder() and not rank.settings.observe else None


def _prepare(rank: RankContext, child: NewProcess) -> ProcessSetUp | None:
    if not child.is_loader_worker:
        return None

    stacks_file = crash_stacks_file(rank)
    variables = {
        "own_path": own_modules.OWN_PATH,
        "disabled": [*rank.settings.disable_hooks, *(name for name in worker_hooks.WORKER_FEATURES if not is_on(name))],
        "stacks_file": stacks_file and str(stacks_file),
    }
    return ProcessSetUp(
        after_fork=worker_hooks.install_after_fork, after_arguments=[PickledCode(_SET_UP_CODE, variables)]
    )
