"""Reads the variables of the script's functions that are running the loop, and the globals of their modules."""

import inspect
import sys
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any, Final, NamedTuple

from zrun.state.audit.variables.assignments import source_of
from zrun.watch.process.own_modules import is_user_module

MODULE: Final = "<module>"
_COPIES_VARIABLES: Final = sys.version_info < (3, 13)
"""`f_locals` refreshes a dict that the frame keeps, and that `locals()` returns too: https://peps.python.org/pep-0667"""
_OWN_REFERENCES: Final = 3
"""To that dict: the frame's, the reader's, and the argument of `sys.getrefcount`."""


class LoopScope(NamedTuple):
    file: str
    function: str
    line: int
    """The line that is running, or 0 in a module whose top level is not."""
    is_called_in_loop: bool
    """As `train_one_epoch` is. All its variables are new at each call."""
    variables: dict[str, Any]


class Scopes:
    """Create it when the loop begins. `creator` is the module that has created the Session."""

    def __init__(self, creator: str, warn: Callable[[str], None]) -> None:
        self._package = creator.partition(".")[0]
        self._warn = warn
        self._is_own_by_module: dict[str, bool] = {}
        self._is_readable_by_code: dict[CodeType, bool] = {}
        self._outer_code = {frame.f_code for frame in self._frames()}

    def is_own(self, module: str) -> bool:
        """Whether a module is the script's. That includes an installed package if it has created the Session."""
        if module not in self._is_own_by_module:
            self._is_own_by_module[module] = module.partition(".")[0] == self._package or is_user_module(module)
        return self._is_own_by_module[module]

    def read(self) -> list[LoopScope]:
        """Return the scopes, the outermost first. They keep the variables alive."""
        scopes: dict[tuple[str, str], LoopScope] = {}
        for frame in self._frames():
            code = frame.f_code
            file = code.co_filename
            source_of(file)  # before the user can edit it
            is_called_in_loop = code not in self._outer_code
            if is_called_in_loop and code.co_flags & inspect.CO_GENERATOR:
                continue  # it passes the batches on, as a progress bar does

            is_function = code.co_flags & inspect.CO_OPTIMIZED
            if (file, MODULE) not in scopes:
                line = 0 if is_function else frame.f_lineno
                scopes[file, MODULE] = LoopScope(
                    file, MODULE, line, is_called_in_loop=False, variables=dict(frame.f_globals)
                )
            if is_function:
                variables = self._variables_of(frame)
                scopes[file, code.co_name] = LoopScope(file, code.co_name, frame.f_lineno, is_called_in_loop, variables)
        return list(scopes.values())

    def _frames(self) -> list[FrameType]:
        frames = []
        frame: FrameType | None = sys._getframe(1)  # noqa: SLF001
        while frame is not None:
            # A module that was started with `-m`, such as zrun's own, has its real name only in its spec.
            name = str(frame.f_globals.get("__name__", ""))
            real_name = str(getattr(frame.f_globals.get("__spec__"), "name", name))
            if not real_name.startswith("zrun.") and self.is_own(name):
                frames.append(frame)
            frame = frame.f_back
        return frames[::-1]

    def _variables_of(self, frame: FrameType) -> dict[str, Any]:
        if not _COPIES_VARIABLES:
            return dict(frame.f_locals)

        code = frame.f_code
        if code not in self._is_readable_by_code:
            self._is_readable_by_code[code] = True
            if _may_keep_locals(code):
                self._give_up(code)
        if not self._is_readable_by_code[code]:
            return {}

        kept = frame.f_locals
        variables = dict(kept)
        if sys.getrefcount(kept) > _OWN_REFERENCES:  # another function has taken it from the frame, as a debugger does
            self._give_up(code)
        else:
            # The dict would keep this step's tensors alive. Python fills it again before any use.
            for name in (*code.co_varnames, *code.co_cellvars, *code.co_freevars):
                kept.pop(name, None)
        return variables

    def _give_up(self, code: CodeType) -> None:
        self._is_readable_by_code[code] = False
        self._warn(
            f"the variables of {code.co_name}() are not checked for unsaved state, because its locals() are in use"
        )


def _may_keep_locals(code: CodeType) -> bool:
    """Whether the function has a line such as `config = locals()`, whose dict reading the variables would change."""
    if {"locals", "vars"}.isdisjoint(code.co_names):
        return False
    source = source_of(code.co_filename)
    return not source.is_known or any(line in source.locals_lines for _, _, line in code.co_lines())
