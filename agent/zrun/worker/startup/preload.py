"""Imports a job's libraries in a standby, such that the script cannot tell.

A library may look at its process while it is imported, for example at a variable that the script has just set. So a
rank has recorded each of its imports, with the state of its process just before. The standby repeats an import only if
it can offer the same state, and leaves the others to the script. own_code.py decides whether the user's modules may
have changed a library in a way that the record cannot show.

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
from zrun.watch.process import own_modules
from zrun.watch.rank.context import RankContext
from zrun.worker.startup import own_code, seeds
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


class _ImportGate:
    """Sits first in sys.meta_path during a library's import, and so sees each module that the library imports in turn.

    It calls `pause` for each. It also refuses the user's modules, whose code must not run before the script does.
    """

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
        self._record_path = record
        self._gate = _ImportGate(pause)
        self._initial_modules = set(sys.modules)
        self._first_repeated: Import | None = None
        """The first import that was repeated, if any. The script must reach it in the recorded state."""
        self._effects = ImportEffects()
        """What the imports have read and changed in this process, apart from sys.modules."""
        self._plain_code: set[own_code.Executed] = set()
        """The user's code on whose being plain the imports rely."""
        self._package_stamps: dict[str, object] = {}
        """By the file of each preloaded top-level package. An installer replaces that together with all others."""

    def load(
        self, left_out: Collection[str], *, same_rank: bool, must_stop: Callable[[], bool] = lambda: False
    ) -> None:
        """Repeat the recorded imports. Raises NotPreloadableError.

        `left_out` names what has raised that error in earlier standbys. `same_rank` is False if the record may be
        another rank's, as on a spare node. Once `must_stop` returns True, the rest is left to the script.
        """
        record = ImportRecord.read(self._record_path)
        state = ProcessState(script_dir=None)
        initial_path = [*sys.path]
        initial_finders = [*sys.meta_path]

        self._import_libraries(record, state, left_out, same_rank=same_rank, must_stop=must_stop)
        if "torch" in sys.modules:
            self._import_zrun(record.zrun_modules)

        # Note what the libraries have added to sys.path and sys.meta_path, so that `hide` can take it out too.
        self._effects.paths = [(index, entry) for index, entry in enumerate(sys.path) if entry not in initial_path]
        self._effects.finders = [
            (index, finder) for index, finder in enumerate(sys.meta_path) if finder not in initial_finders
        ]

    def _import_zrun(self, recorded: list[str]) -> None:
        """Import what zrun had loaded to start the rank and to attach its hooks, and what a restart needs besides."""
        for_restart = ["zrun.worker.startup.resume_seeds"] if "zrun.restart" in recorded else []
        for name in (*recorded, *for_restart):
            # The integrations would import their frameworks.
            if name not in sys.modules and not name.startswith("zrun.integrations"):
                self._import(name)

    def _import_libraries(
        self,
        record: ImportRecord,
        state: ProcessState,
        left_out: Collection[str],
        *,
        same_rank: bool,
        must_stop: Callable[[], bool],
    ) -> None:
        """Repeat each import for which this process's `state` is like the recorded one."""
        initial_env = env.snapshot()
        has_skipped = False
        plain_count = self._count_plain_imports(record)
        for index, recorded in enumerate(record.imports):
            if recorded.module in sys.modules:
                continue
            if must_stop():
                return
            current = state.describe_before_import(recorded.module)  # the Import that this process would record now
            if _ends_preloading(recorded, current, left_out, same_rank=same_rank):
                return

            if not _is_repeatable(recorded, current, left_out, same_rank=same_rank, is_plain=index < plain_count):
                has_skipped = True
            # Once a library is skipped, the later ones could notice its absence. Only torch's submodules go on.
            is_torch_submodule = recorded.package == "torch" and "torch" in sys.modules
            if has_skipped and not is_torch_submodule:
                continue

            self._first_repeated = self._first_repeated or recorded
            # An Import's `variables` are the changes to the environment so far. Undo ours, and apply the rank's.
            env.set_or_unset({name: initial_env.get(name) for name in current.variables} | recorded.variables)
            self._import(recorded.module, user_modules=recorded.own)

    def _count_plain_imports(self, record: ImportRecord) -> int:
        """Return how many of the imports come after nothing but plain code, if the user has modules at all."""
        user_packages = {name for recorded in record.imports for name in recorded.own}
        if not user_packages:
            return 0
        for count, files in enumerate(record.executed):
            if not all(own_code.is_plain(code, user_packages) for code in files if code not in self._plain_code):
                return count
            self._plain_code.update(files)
        return len(record.executed)

    def _import(self, name: str, user_modules: Collection[str] = ()) -> None:
        """Import a module, and note the variables that it reads and sets.

        Raises NotPreloadableError if it starts a thread, draws random numbers, needs `user_modules` or opens a GPU.
        """
        before = env.snapshot()
        threads_before = threading.active_count()
        generators_before = seeds.generator_states()

        self._gate.user_modules = user_modules
        sys.meta_path.insert(0, self._gate)
        # An import that fails will fail again in the script.
        with env.record_reads(self._effects.read_variables), contextlib.suppress(Exception):
            importlib.import_module(name)
        sys.meta_path[:] = [finder for finder in sys.meta_path if finder is not self._gate]
        packages = {module.partition(".")[0] for module in sys.modules.keys() - self._initial_modules}
        for file in {own_modules.file_of(package) or "" for package in packages} - self._package_stamps.keys():
            self._package_stamps[file] = _stamp(file)

        after = env.snapshot()
        # The script must not see a variable before the import that sets it. torch imports most of its submodules only
        # on first use, so their variables are kept apart, to be revealed later.
        variables = self._effects.late_variables if name.startswith("torch.") else self._effects.variables
        variables.update({changed: after.get(changed) for changed, _ in after.items() ^ before.items()})

        # A random generator has changed its state. One that the import has only created does not count.
        drew_numbers = not generators_before.items() <= seeds.generator_states().items()
        if threading.active_count() > threads_before or drew_numbers or self._gate.refused or _is_gpu_open():
            package = name.partition(".")[0]
            # Of torch, only this submodule is left out. Of any other library, the whole package is.
            raise NotPreloadableError(name if package == "torch" else package)

    def hide(self, rank: RankContext, start_over: Callable[[], None]) -> bool:
        """Hide the preloaded modules, as the last thing before the script starts. Return False if there are none.

        `start_over` runs the rank in a new interpreter. It is called if the script begins otherwise than was recorded.
        """
        if self._first_repeated is None:
            return False

        # An edit may have added a patch. The new interpreter records the imports again.
        if not all(code.is_current() for code in self._plain_code):
            start_over()
        # After an upgrade, the script's later imports would mix two versions of a library.
        if any(_stamp(file) != stamp for file, stamp in self._package_stamps.items()):
            start_over()

        names = [name for name in sys.modules if name not in self._initial_modules and not is_standard(name)]
        modules = {name: sys.modules.pop(name) for name in names}
        self._effects.remove_from_sys()
        HiddenImports(rank, modules, self._effects, self._first_repeated, self._record_path, start_over).install()
        return True


def _ends_preloading(recorded: Import, current: Import, left_out: Collection[str], *, same_rank: bool) -> bool:
    """Whether neither this import nor any later one can be repeated."""
    if current.process != recorded.process:  # the script had changed sys.path, its directory or the like
        return True
    # This part of torch cannot be preloaded, and any later library might import it in turn.
    if recorded.package == "torch" and recorded.module in left_out:
        return True
    return not same_rank and current.variables != recorded.variables  # the values may depend on the rank


def _is_repeatable(
    recorded: Import, current: Import, left_out: Collection[str], *, same_rank: bool, is_plain: bool
) -> bool:
    """Whether the library would find here what it has found in the earlier attempt.

    `is_plain` says that the user's code has been plain up to this import.
    """
    if recorded.package in left_out:
        return False
    if current.packages != recorded.packages:  # the rank had other libraries loaded at this point
        return False

    user_modules = recorded.own  # those that the script had loaded by then
    if any(name in sys.modules for name in user_modules):  # the standby has another module of that name
        return False
    # torch and NumPy are always safe. Another library may read the rank, or be patched by one of the user's modules.
    return recorded.package in _SELF_CONTAINED or (same_rank and (is_plain or not user_modules))


def _stamp(file: str) -> object:
    with contextlib.suppress(OSError):
        if file:
            status = Path(file).stat()
            return status.st_size, status.st_mtime_ns
    return None


def _is_gpu_open() -> bool:
    cuda = getattr(sys.modules.get("torch"), "cuda", None)
    return cuda is not None and bool(cuda.is_initialized())
