"""Keeps the modules that a standby has preloaded out of sight, until the script imports one of them.

They were imported as an earlier attempt had imported them. If the script begins differently this time, say with another
CUDA_VISIBLE_DEVICES before `import torch`, the rank starts over in a new interpreter. Otherwise all modules come back
at once, because they refer to each other. A difference that shows only later gets a warning.
"""

import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

from zrun.core import env
from zrun.watch.process import own_modules
from zrun.watch.rank.context import RankContext
from zrun.worker.startup.import_record import (
    Import,
    ImportRecord,
    ProcessState,
    Variables,
    is_importing,
    without_secrets,
)


@dataclass
class ImportEffects:
    """What the preloaded imports have done to the process, besides loading modules."""

    paths: list[tuple[int, str]] = field(default_factory=list)
    """The entries that the imports added to sys.path, with their positions."""
    finders: list[tuple[int, Any]] = field(default_factory=list)
    """The finders that the imports added to sys.meta_path, with their positions."""
    variables: Variables = field(default_factory=dict)
    """What the imports changed in the environment. The rank's own environment has replaced that since."""
    late_variables: Variables = field(default_factory=dict)
    """The same for torch's submodules. torch imports most of them only on first use, so these are set later."""
    read_variables: set[str] = field(default_factory=set)
    """The names of the environment variables that the imports have read."""

    def remove_from_sys(self) -> None:
        sys.path[:] = [entry for entry in sys.path if all(entry is not added for _, added in self.paths)]
        sys.meta_path[:] = [finder for finder in sys.meta_path if all(finder is not added for _, added in self.finders)]

    def restore(self) -> None:
        for index, entry in self.paths:
            sys.path.insert(index, entry)
        for index, finder in self.finders:
            # A finder that was first becomes first again, and any other goes last.
            sys.meta_path.insert(len(sys.meta_path) if index else 0, finder)
        env.set_or_unset(self.variables)


class HiddenImports:
    """The import finder and loader for the `modules` that have been taken out of sys.modules.

    `record_path` lists the earlier attempt's imports. `first_import` is the first of them that the standby has
    repeated. It names the module, and describes the process just before that import: its variables, sys.path and so on.
    `start_over` replaces this process by a new interpreter.
    """

    def __init__(
        self,
        rank: RankContext,
        modules: dict[str, ModuleType],
        effects: ImportEffects,
        first_import: Import,
        record_path: Path,
        start_over: Callable[[], None],
    ) -> None:
        self._rank = rank
        self._hidden = modules
        self._effects = effects
        self._first_import = first_import
        self._record_path = record_path
        self._start_over = start_over
        self._process_state = ProcessState(own_modules.script_dir())
        """Tells how the process has changed since now, which is before the script's first line."""

        self._must_set_late_variables = bool(effects.late_variables)
        self._must_compare_variables = bool(effects.read_variables)
        self._seen_steps: set[int] = set()

    def install(self) -> None:
        self._rank.pollers.extend((self._set_late_variables, self._compare_variables))
        sys.meta_path.insert(0, self)

    # Python calls these three in turn when the script imports a hidden module.

    def find_spec(self, name: str, _path: object, _target: object = None) -> ModuleSpec | None:
        # `is_importing` is false if the script only asks whether the module exists, with `importlib.util.find_spec`.
        if (module := self._hidden.get(name)) is None or not is_importing():
            return None

        # The preloaded modules are valid only if the process is now as it was before that import in the earlier
        # attempt. A forked child of the rank cannot start over, and uses them anyway.
        first_import = self._first_import
        can_start_over = not self._rank.is_forked_child
        if can_start_over and self._process_state.describe_before_import(first_import.module) != first_import:
            self._rank.warn(
                f"before it imports {first_import.module}, the script does something other than in the previous "
                "attempt, so it starts over without the standby's imports"
            )
            self._start_over()
        return ModuleSpec(name, self, loader_state=module)  # type: ignore[arg-type]

    def create_module(self, _spec: ModuleSpec) -> None:
        return None  # Python then creates an empty module, and passes it to `exec_module`

    def exec_module(self, placeholder: ModuleType) -> None:
        """Put all modules back. Python's `import` returns what it then finds in sys.modules."""
        sys.modules[placeholder.__name__] = placeholder.__spec__.loader_state  # type: ignore[union-attr]
        hidden, self._hidden = self._hidden, {}
        if not hidden:
            return  # another thread was faster

        sys.modules.update(hidden)
        self._effects.restore()

    # The rank calls these two periodically. `at_boundary` says that a step or a phase has just ended.

    def _set_late_variables(self, at_boundary: bool) -> None:
        """Once the modules are back, set the variables of torch's submodules, unless the script has set them."""
        if at_boundary and self._must_set_late_variables and not self._hidden:
            self._must_set_late_variables = False
            changed = self._process_state.variables()
            env.set_or_unset(
                {name: value for name, value in self._effects.late_variables.items() if name not in changed}
            )

    def _compare_variables(self, at_boundary: bool) -> None:
        """Once the training is under way, check that the script has set its variables as in the earlier attempt."""
        heartbeat = self._rank.heartbeat
        if not at_boundary or not self._must_compare_variables or heartbeat is None:
            return
        if step := heartbeat.completed_step():
            self._seen_steps.add(step)
        # Wait for a second step number. The first may only be the step that the script has resumed from.
        if len(self._seen_steps) > 1:
            self._must_compare_variables = False
            self._warn_of_variables(without_secrets(self._process_state.variables()))

    def _warn_of_variables(self, current: Variables) -> None:
        """Warn of variables that a preloaded library has read, and to which the script now gives other values."""
        recorded = ImportRecord.read(self._record_path).variables
        if recorded is None:
            return  # the earlier attempt completed no step, or its record is lost, so there is nothing to compare with

        differing = {name for name, _ in current.items() ^ recorded.items()}
        # Leave out the variables that the imports have set themselves.
        read_by_imports = self._effects.read_variables - self._effects.variables.keys()
        if names := sorted(differing & read_by_imports):
            self._rank.warn(
                f"the script sets {', '.join(names)} differently than in the previous attempt, but a standby had "
                "already imported a library that reads it. Set it before all imports, or set standby.enabled: false"
            )
