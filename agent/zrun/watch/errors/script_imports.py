"""Tells when a loader's worker, or the fork server, stalls or dies while it imports the script.

Under the start methods spawn and forkserver, that import runs all of the script outside `if __name__ == "__main__":`.
A script without that guard then trains a second time, which blocks in its process group or fails at its own loader.

No code of zrun runs in the fork server. So the rank creates a *marker* link for each worker that is not forked, and the
worker removes it right after the import. This only words messages: a slow import looks like a stalled one.
"""

import ast
import itertools
import os
import sys
import threading
import traceback
import weakref
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.diagnosis.script_import import ScriptImport, describe_import
from zrun.core.hooks.patches import Patches
from zrun.core.host import procfs
from zrun.watch.errors import exit_condition, worker_deaths
from zrun.watch.rank import new_processes
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.new_processes import NewProcess, PickledCode, ProcessSetUp
from zrun.watch.script_hooks import script_hooks_of

_REMOVE_MARKER: Final = """
import contextlib, os
with contextlib.suppress(OSError):
    os.unlink(marker)
"""


@dataclass
class _Start:
    """The start of one worker that is not forked."""

    marker: Path
    script: str
    line: int
    """The line of the script's top level that has led to the start."""
    has_lost_connection: bool = False
    """The worker or the fork server has gone before `Process.start` could return."""

    def describe(self) -> ScriptImport:
        return {"script": Path(self.script).name, "lacks_guard": _lacks_guard(self.script, self.line)}


@dataclass(frozen=True)
class _CallsOnPickling:
    call: Callable[[], object]

    def __reduce__(self) -> tuple[Any, ...]:
        self.call()
        return tuple, ()


class ScriptImports:
    """Follows each worker for as long as its loader's iterator, or a traceback, keeps its Process object."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._starts: weakref.WeakKeyDictionary[Any, _Start] = weakref.WeakKeyDictionary()
        self._numbers = itertools.count()
        self._has_warned = False

    def prepare(self, child: NewProcess) -> ProcessSetUp | None:
        folder = env.get(env.SHM_DIR)
        if not folder or self._rank.is_forked_child or not child.is_loader_worker:
            return None

        # The marker exists from when the rank has pickled the dataset until the worker begins to unpickle it. A fork
        # pickles nothing, and gets no marker.
        marker = Path(folder, f"importing-{os.getpid()}-{next(self._numbers)}")
        return ProcessSetUp(
            before_arguments=[PickledCode(_REMOVE_MARKER, {"marker": str(marker)})],
            after_arguments=[_CallsOnPickling(partial(self._begin, child.process, marker))],
            after_start=partial(self._note_error, child.process),
        )

    def _note_error(self, process: Any, error: BaseException | None) -> None:
        if error is None or process not in self._starts:
            return
        if isinstance(error, (ConnectionError, EOFError)):
            self._starts[process].has_lost_connection = True
        else:
            del self._starts[process]

    def _begin(self, process: Any, marker: Path) -> None:
        # This runs inside the script's call, so it must not raise. Without a marker, nothing is reported.
        with suppress(Exception):
            if place := _place_in_script():
                marker.symlink_to(place[0])  # the tracker of the script's saves would follow an opened file
                weakref.finalize(process, _remove, marker, os.getpid())
                self._starts[process] = _Start(marker, *place)

    def _unfinished(self) -> list[tuple[Any, _Start]]:
        # `keyrefs` makes its copy at once, whereas an iteration could meet another thread's start.
        processes = filter(None, (reference() for reference in self._starts.keyrefs()))
        starts = ((process, self._starts.get(process)) for process in processes)
        return [(process, start) for process, start in starts if start is not None and start.marker.is_symlink()]

    def warn_at_stall(self) -> None:
        for process, start in self._unfinished():
            if not self._has_warned and not start.has_lost_connection and _is_starting_or_alive(process):
                self._has_warned = True
                self._rank.warn(describe_import(start.describe(), "has not finished importing"))

    def find_death(self, error: BaseException | None) -> ScriptImport | None:
        """Return the import in which a worker has ended, if `error` may be the result of that."""
        if error is None or not worker_deaths.may_be_death(error):
            return None
        for process, start in self._unfinished():
            # A negative code is a signal, such as that with which torch ends the other workers once one has died.
            if start.has_lost_connection or (process.exitcode is not None and process.exitcode >= 0):
                return start.describe()
        return None


def install(patches: Patches, rank: RankContext) -> None:
    imports = rank.part(ScriptImports)
    new_processes.subscribe(patches, imports.prepare)
    script_hooks_of(rank).stall_callbacks.append(patches.guard.wrap(imports.warn_at_stall))


def _place_in_script() -> tuple[str, int] | None:
    """Return the script and the current line of its top level, or None if a new process would not import it."""
    main = sys.modules["__main__"]
    file = getattr(main, "__file__", None)
    # multiprocessing imports no package's `__main__.py`.
    if file is None or Path(file).name == "__main__.py":
        return None
    # The innermost frame may be this one. In a variable, it would form a cycle that keeps the loader's workers alive.
    stack = traceback.walk_stack(sys._current_frames()[threading.main_thread().ident or 0])  # noqa: SLF001 - documented
    lines = [line for frame, line in stack if frame.f_globals is vars(main)]
    return (file, lines[-1]) if lines else None


def _lacks_guard(script: str, line: int) -> bool:
    """Whether the line is outside every `if` that tests `__name__`."""
    if (tree := exit_condition.parse(script)) is None:
        return False
    branches = (node for node in ast.walk(tree) if isinstance(node, ast.If))
    tests = (branch.test for branch in branches if branch.lineno <= line <= (branch.end_lineno or 0))
    return not any(isinstance(part, ast.Name) and part.id == "__name__" for test in tests for part in ast.walk(test))


def _is_starting_or_alive(process: Any) -> bool:
    """Ask /proc, because `is_alive` would race with the training thread for the exit code."""
    if process.pid is None:
        return True
    stat = procfs.read_stat(process.pid)
    return stat is not None and stat.alive


def _remove(marker: Path, owner: int) -> None:
    if os.getpid() == owner and marker.is_symlink():  # a forked child has a copy of the finalizer
        with suppress(OSError):
            marker.unlink()
