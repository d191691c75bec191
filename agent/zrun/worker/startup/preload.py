"""Imports a job's libraries in a standby, such that the script cannot tell.

A library may read anything at import, so an earlier rank's imports are repeated only while this process matches that
rank's. A package that starts a thread, opens a GPU or draws random numbers at import is left out. A spare node's
standbys do not know their rank, so they import only torch, NumPy and zrun, from another node's record.
"""

import contextlib
import importlib
import sys
import threading
from collections.abc import Callable, Collection
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from zrun.core import env
from zrun.watch.process import own_modules
from zrun.watch.rank.context import RankContext
from zrun.worker.startup import seeds
from zrun.worker.startup.import_record import (
    Import,
    ImportRecord,
    ProcessState,
    Variables,
    is_importing,
    is_standard,
    without_secrets,
)

_SELF_CONTAINED: Final = frozenset({"torch", "numpy"})
"""Packages that are known to read neither the rank nor the user's modules when they are imported."""


class NotPreloadableError(Exception):
    """An import had an effect that cannot be undone. The argument names what the next standby must leave out."""


class _Lookups:
    """A finder that finds nothing. It calls `pause` before each import, and refuses the user's modules, in `own`."""

    def __init__(self, pause: Callable[[], None]) -> None:
        self._pause = pause
        self.own: Collection[str] = ()
        self.refused = False

    def find_spec(self, name: str, _path: object, _target: object = None) -> None:
        self._pause()
        if name in self.own:
            self.refused = True
            raise ModuleNotFoundError(name=name)


class Preload:
    """The modules that a standby has imported ahead of its script.

    1. `load` repeats the imports that an earlier attempt has recorded (import_record.py), each with the environment
    variables that it had then. What the script had done before an import decides whether it can be repeated:

        nothing, or only set variables                  any library is loaded
        imported the user's own modules                 only torch and NumPy, since such a module may patch the others
        imported a package that the standby lacks       only further submodules of torch (`diverged`)
        changed sys.path, its directory or the like     loading stops

    2. `hide` takes the modules out of sys.modules just before the script starts, and puts this object on sys.meta_path.

    3. The script imports one of them, so Python calls `find_spec`. If the script has by then done something other than
    in the earlier attempt, the rank starts over in a new interpreter.

    4. Otherwise `exec_module` puts all modules back at once, because they refer to each other. If the script later sets
    a variable differently that those imports have read, it gets a warning.
    """

    def __init__(self, record: Path, pause: Callable[[], None] = lambda: None) -> None:
        self._record = record
        self._lookups = _Lookups(pause)
        self._initial_modules = set(sys.modules)
        self._first: Import | None = None
        """The first import that was repeated, if any. The script must reach it in the recorded state."""
        self._hidden: dict[str, ModuleType] = {}
        self._added_paths: list[tuple[int, str]] = []
        """The entries that the imports added to sys.path, with their positions."""
        self._added_finders: list[tuple[int, Any]] = []
        """The finders that the imports added to sys.meta_path, with their positions."""
        self._variables: Variables = {}
        """What the imports changed in the environment. `exec_module` sets it again, at the script's import."""
        self._late_variables: Variables = {}
        """The same for torch's submodules. torch imports most of them only on first use, so these are set later."""
        self._read: set[str] = set()
        """The names of the environment variables that the imports read."""
        self._verify: Callable[[], None] = lambda: None

    def load(
        self, left_out: Collection[str], *, same_rank: bool, must_stop: Callable[[], bool] = lambda: False
    ) -> None:
        """Repeat the recorded imports. Raises NotPreloadableError.

        `same_rank` is False if the record may be another rank's. Once `must_stop` returns True, the remaining libraries
        are left to the script.
        """
        record = ImportRecord.read(self._record)
        state = ProcessState(None)
        initial_env = env.snapshot()
        initial_path = [*sys.path]
        initial_finders = [*sys.meta_path]

        diverged = False
        for in_rank in record.imports:
            package = in_rank.module.partition(".")[0]
            if in_rank.module in sys.modules:
                continue
            if must_stop():
                break

            # `process` is a digest of sys.path, the directory and the like. `own` lists the user's loaded modules.
            in_standby = state.before(in_rank.module)
            if in_standby.process != in_rank.process or (package == "torch" and in_rank.module in left_out):
                break
            if not same_rank and in_standby.variables != in_rank.variables:
                break

            is_repeatable = package in _SELF_CONTAINED or (same_rank and not in_rank.own)
            skipped = package in left_out or not is_repeatable
            # The standby has loaded another module under the name of one of the user's.
            shadowed = any(name in sys.modules for name in in_rank.own)
            diverged = diverged or skipped or shadowed or in_standby.packages != in_rank.packages
            if not diverged or (package == "torch" and "torch" in sys.modules):
                self._first = self._first or in_rank
                # Undo the changes to the environment so far, and apply those that the rank had at this import.
                _set_variables({name: initial_env.get(name) for name in in_standby.variables} | in_rank.variables)
                self._import(in_rank.module, in_rank.own)

        if "torch" in sys.modules:
            for name in record.zrun_modules:
                if not name.startswith("zrun.integrations"):  # these would import their frameworks
                    self._import(name)

        self._added_paths = [(index, entry) for index, entry in enumerate(sys.path) if entry not in initial_path]
        self._added_finders = [
            (index, finder) for index, finder in enumerate(sys.meta_path) if finder not in initial_finders
        ]

    def _import(self, name: str, own: Collection[str] = ()) -> None:
        """Import a module, and note the variables that it reads and sets. It must not import the user's, `own`."""
        before = env.snapshot()
        threads_before = threading.active_count()
        generators_before = seeds.generator_states()

        self._lookups.own = own
        sys.meta_path.insert(0, self._lookups)
        with env.record_reads(self._read), contextlib.suppress(Exception):  # it will fail again in the script
            importlib.import_module(name)
        sys.meta_path[:] = [finder for finder in sys.meta_path if finder is not self._lookups]

        after = env.snapshot()
        variables = self._late_variables if name.startswith("torch.") else self._variables
        variables.update({changed: after.get(changed) for changed, _ in after.items() ^ before.items()})
        # A random generator has changed its state. One that the import has only created does not count.
        drew_numbers = not generators_before.items() <= seeds.generator_states().items()
        if threading.active_count() > threads_before or drew_numbers or self._lookups.refused or _is_gpu_open():
            package = name.partition(".")[0]
            # Of torch, only this submodule is left out. Of any other library, the whole package is.
            raise NotPreloadableError(name if package == "torch" else package)

    def hide(self, rank: RankContext, start_over: Callable[[], None]) -> bool:
        """Hide the preloaded modules, as the last thing before the script starts. Return False if there are none.

        It leaves three functions to be called later. The rank polls the last two, and passes `at_boundary` when a step
        or a phase has just ended.

            verify               at the script's first import of a hidden module   starts over if the state differs
            set_late_variables   at the next boundary                              sets those that the script has not
            compare_variables    once, at the second step that it sees             warns of variables set differently
        """
        if (first := self._first) is None:
            return False

        names = [name for name in sys.modules if name not in self._initial_modules and not is_standard(name)]
        self._hidden = {name: sys.modules.pop(name) for name in names}
        # Also take out what the imports have added to these two lists. `exec_module` puts it back.
        lists: tuple[list[Any], list[Any]] = sys.path, sys.meta_path
        for entries, added in zip(lists, (self._added_paths, self._added_finders), strict=True):
            entries[:] = [entry for entry in entries if all(entry is not addition for _, addition in added)]
        state = ProcessState(own_modules.script_dir())

        seen_steps: set[int] = set()

        def verify() -> None:
            if not rank.child and state.before(first.module) != first:
                rank.warn(
                    f"before it imports {first.module}, the script does something other than in the previous attempt, "
                    "so it starts over without the standby's imports"
                )
                start_over()

        def compare_variables(at_boundary: bool) -> None:
            if at_boundary and self._read and rank.heartbeat is not None and (step := rank.heartbeat.completed()):
                seen_steps.add(step)
                if len(seen_steps) > 1:  # the first may be the one that the script resumed from
                    self._warn_of_variables(rank, without_secrets(state.variables()))

        def set_late_variables(at_boundary: bool) -> None:
            if at_boundary and self._late_variables and not self._hidden:
                late = self._late_variables
                self._late_variables = {}
                changed = state.variables()
                _set_variables({name: value for name, value in late.items() if name not in changed})

        self._verify = verify
        rank.pollers.extend((set_late_variables, compare_variables))
        sys.meta_path.insert(0, self)
        return True

    def _warn_of_variables(self, rank: RankContext, now: Variables) -> None:
        read = self._read - self._variables.keys()
        self._read = set()  # so that the comparison is made only once
        recorded = ImportRecord.read(self._record).variables
        if recorded is not None and (names := sorted({name for name, _ in now.items() ^ recorded.items()} & read)):
            rank.warn(
                f"the script sets {', '.join(names)} differently than in the previous attempt, but a standby had "
                "already imported a library that reads it. Set it before all imports, or set standby.enabled: false"
            )

    def find_spec(self, name: str, _path: object, _target: object = None) -> ModuleSpec | None:
        if (module := self._hidden.get(name)) is None or not is_importing():
            return None
        self._verify()
        return ModuleSpec(name, self, loader_state=module)  # type: ignore[arg-type]

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, placeholder: ModuleType) -> None:
        """Put all modules back. Python's `import` returns what it then finds in sys.modules."""
        sys.modules[placeholder.__name__] = placeholder.__spec__.loader_state  # type: ignore[union-attr]
        hidden, self._hidden = self._hidden, {}
        if not hidden:
            return  # another thread was faster

        sys.modules.update(hidden)
        for index, entry in self._added_paths:
            sys.path.insert(index, entry)
        for index, finder in self._added_finders:
            # A finder that was first becomes first again, and any other goes last.
            sys.meta_path.insert(len(sys.meta_path) if index else 0, finder)
        _set_variables(self._variables)


def _set_variables(variables: Variables) -> None:
    for name, value in variables.items():
        if value is None:
            env.drop(name)
        else:
            env.put(name, value)


def _is_gpu_open() -> bool:
    cuda = getattr(sys.modules.get("torch"), "cuda", None)
    return cuda is not None and bool(cuda.is_initialized())
