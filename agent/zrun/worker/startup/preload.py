"""Imports a job's libraries in a standby, such that the script cannot tell.

A rank has recorded each of its imports as an `Import`, which holds the state of its process just before:

    process     a digest of sys.path, the working directory and the like
    packages    a digest of the libraries that were loaded
    own         the user's modules that were loaded
    variables   the changes to the environment since the script's first line

A library may read any of that when it is imported, so the standby repeats an import only if it can offer the same
state. A package that starts a thread, opens a GPU or draws random numbers at import is left out. A spare node's
standbys do not know their rank, so they import only torch, NumPy and zrun, from another node's record.

Once the standby has become a rank, hidden_imports.py keeps these modules from the script until it imports them.
"""

import contextlib
import importlib
import sys
import threading
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.watch.rank.context import RankContext
from zrun.worker.startup import seeds
from zrun.worker.startup.hidden_imports import HiddenImports, ImportEffects
from zrun.worker.startup.import_record import (
    Import,
    ImportRecord,
    ProcessState,
    is_standard,
)

_SELF_CONTAINED: Final = frozenset({"torch", "numpy"})
"""Packages that are known to read neither the rank nor the user's modules when they are imported."""


class NotPreloadableError(Exception):
    """An import had an effect that cannot be undone. The argument names what the next standby must leave out."""


class _Lookups:
    """An import finder that finds nothing. It calls `pause` before each import, and refuses the user's modules."""

    def __init__(self, pause: Callable[[], None]) -> None:
        self._pause = pause
        self.user_modules: Collection[str] = ()
        self.refused = False

    def find_spec(self, name: str, _path: object, _target: object = None) -> None:
        self._pause()
        if name in self.user_modules:
            self.refused = True
            raise ModuleNotFoundError(name=name)


class Preload:
    """Repeats the imports in the `record` of an earlier attempt. `pause` may sleep, to leave the CPU to a training."""

    def __init__(self, record: Path, pause: Callable[[], None] = lambda: None) -> None:
        self._record = record
        self._lookups = _Lookups(pause)
        self._initial_modules = set(sys.modules)
        self._first: Import | None = None
        """The first import that was repeated, if any. The script must reach it in the recorded state."""
        self._effects = ImportEffects()

    def load(
        self, left_out: Collection[str], *, same_rank: bool, must_stop: Callable[[], bool] = lambda: False
    ) -> None:
        """Repeat the recorded imports. Raises NotPreloadableError.

        `left_out` names what has raised that error in earlier standbys. `same_rank` is False if the record may be
        another rank's. Once `must_stop` returns True, the remaining libraries are left to the script.
        """
        record = ImportRecord.read(self._record)
        state = ProcessState(script_dir=None)
        initial_path = [*sys.path]
        initial_finders = [*sys.meta_path]

        self._import_libraries(record.imports, state, left_out, same_rank=same_rank, must_stop=must_stop)
        if "torch" in sys.modules:
            for name in record.zrun_modules:
                if not name.startswith("zrun.integrations"):  # these would import their frameworks
                    self._import(name)

        # Note what the libraries have added to sys.path and sys.meta_path, so that `hide` can take it out too.
        self._effects.paths = [(index, entry) for index, entry in enumerate(sys.path) if entry not in initial_path]
        self._effects.finders = [
            (index, finder) for index, finder in enumerate(sys.meta_path) if finder not in initial_finders
        ]

    def _import_libraries(
        self,
        imports: list[Import],
        state: ProcessState,
        left_out: Collection[str],
        *,
        same_rank: bool,
        must_stop: Callable[[], bool],
    ) -> None:
        """Repeat each import for which this process's `state` is like the recorded one."""
        initial_env = env.snapshot()
        has_same_modules = True
        for recorded in imports:
            if recorded.module in sys.modules:
                continue
            if must_stop():
                return
            current = state.before(recorded.module)  # the Import that this process would record now
            if _ends_preloading(recorded, current, left_out, same_rank=same_rank):
                return

            # Once a library is skipped, the later ones could notice its absence. Only torch's submodules go on.
            if not _is_repeatable(recorded, current, left_out, same_rank=same_rank):
                has_same_modules = False
            if has_same_modules or (recorded.package == "torch" and "torch" in sys.modules):
                self._first = self._first or recorded
                # Undo the changes to the environment so far, and apply those that the rank had at this import.
                env.change({name: initial_env.get(name) for name in current.variables} | recorded.variables)
                self._import(recorded.module, recorded.own)

    def _import(self, name: str, user_modules: Collection[str] = ()) -> None:
        """Import a module, and note the variables that it reads and sets. It must not import `user_modules`."""
        before = env.snapshot()
        threads_before = threading.active_count()
        generators_before = seeds.generator_states()

        self._lookups.user_modules = user_modules
        sys.meta_path.insert(0, self._lookups)
        # An import that fails will fail again in the script.
        with env.record_reads(self._effects.read_variables), contextlib.suppress(Exception):
            importlib.import_module(name)
        sys.meta_path[:] = [finder for finder in sys.meta_path if finder is not self._lookups]

        after = env.snapshot()
        # torch imports most submodules only on first use, so the script must see their variables later than the others.
        variables = self._effects.late_variables if name.startswith("torch.") else self._effects.variables
        variables.update({changed: after.get(changed) for changed, _ in after.items() ^ before.items()})

        # A random generator has changed its state. One that the import has only created does not count.
        drew_numbers = not generators_before.items() <= seeds.generator_states().items()
        if threading.active_count() > threads_before or drew_numbers or self._lookups.refused or _is_gpu_open():
            package = name.partition(".")[0]
            # Of torch, only this submodule is left out. Of any other library, the whole package is.
            raise NotPreloadableError(name if package == "torch" else package)

    def hide(self, rank: RankContext, start_over: Callable[[], None]) -> bool:
        """Hide the preloaded modules, as the last thing before the script starts. Return False if there are none.

        `start_over` runs the rank in a new interpreter. It is called if the script begins otherwise than was recorded.
        """
        if self._first is None:
            return False

        names = [name for name in sys.modules if name not in self._initial_modules and not is_standard(name)]
        modules = {name: sys.modules.pop(name) for name in names}
        self._effects.remove_from_sys()
        HiddenImports(rank, modules, self._effects, self._first, self._record, start_over).install()
        return True


def _ends_preloading(recorded: Import, current: Import, left_out: Collection[str], *, same_rank: bool) -> bool:
    """Whether neither this import nor any later one can be repeated."""
    if current.process != recorded.process:  # the script had changed sys.path, its directory or the like
        return True
    if recorded.package == "torch" and recorded.module in left_out:
        return True
    return not same_rank and current.variables != recorded.variables  # the values may depend on the rank


def _is_repeatable(recorded: Import, current: Import, left_out: Collection[str], *, same_rank: bool) -> bool:
    """Whether the library would find here what it has found in the earlier attempt."""
    if recorded.package in left_out or current.packages != recorded.packages:
        return False

    user_modules = recorded.own  # those that the script had loaded by then
    if any(name in sys.modules for name in user_modules):  # the standby has another module of that name
        return False
    # Any other library may read the rank, or be patched by one of the user's modules.
    return recorded.package in _SELF_CONTAINED or (same_rank and not user_modules)


def _is_gpu_open() -> bool:
    cuda = getattr(sys.modules.get("torch"), "cuda", None)
    return cuda is not None and bool(cuda.is_initialized())
