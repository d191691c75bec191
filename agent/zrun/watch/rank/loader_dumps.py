"""Has each DataLoader worker dump its stacks on request; see `stack_dumps.serve_in_worker`."""

import contextlib
from typing import Final

from zrun.core.hooks.patches import Patches
from zrun.watch.rank import new_processes, stack_dumps
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.new_processes import PickledCode, ProcessSetUp

_SET_UP_CODE: Final = f"""
try:
    import runpy
    runpy.run_path({stack_dumps.__file__!r}, run_name={stack_dumps.IN_WORKER!r})
except Exception:
    pass
"""
"""Runs the file by its path, since a worker may be unable to import zrun. An error only costs the worker's stacks."""


def install(patches: Patches, _rank: RankContext) -> None:
    set_up = ProcessSetUp(after_fork=_serve, after_arguments=[PickledCode(_SET_UP_CODE)])
    new_processes.subscribe(patches, lambda child: set_up if child.is_loader_worker else None)


def _serve() -> None:
    with contextlib.suppress(Exception):  # out of descriptors or threads, the worker runs without dumps
        stack_dumps.serve_in_worker()
