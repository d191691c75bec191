"""Tells from the stack who runs a module, opens a file or starts a program. Call it from a hook of that operation."""

import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import SourceFileLoader
from itertools import dropwhile, islice, takewhile
from pathlib import Path
from types import FrameType
from typing import Final

from zrun.restart.edits.selection import absolute
from zrun.watch.process import own_modules
from zrun.watch.script_hooks import RUNNER

MAIN: Final = "__main__"
IMPORTERS: Final = frozenset({"importlib._bootstrap_external", "_frozen_importlib_external"})
_OPENERS: Final = ("zrun.", "torch._dynamo.", "pathlib")
"""The modules whose frames lie between the code that opens a file and the listener."""
_HOOKS: Final = ("zrun.core.hooks.", "zrun.core.guard", "zrun.restart.edits.", "torch._dynamo.", "pathlib")
"""Likewise, without the parts of zrun that act for themselves."""
_IMPORT_CALLS: Final = ["_call_with_frames_removed", "exec_module", "_load_unlocked", "_find_and_load_unlocked"]
"""The innermost frames of an `import` statement that runs a module."""
_PRINT_ERRORS: Final = ("", "threading")
"""The callers of Python's built-in hooks for an uncaught exception, which read its lines from the files."""
_LABEL_CODE: Final = frozenset({"torch._dynamo.funcname_cache", "torch._dynamo.pgo"})
"""torch.compile works on bytecode. It opens a file only to name a function in its logs and its profile of shapes."""
_PATH_RUNNERS: Final = ("runpy", "pkgutil", "zipimport")


def _walk() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe(1)  # noqa: SLF001
    while frame is not None:
        yield frame
        frame = frame.f_back


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _skip(prefixes: tuple[str, ...]) -> Iterator[FrameType]:
    return dropwhile(lambda frame: _module_of(frame).startswith(prefixes), _walk())


def find_caller(*, skipping: tuple[str, ...] = ()) -> str:
    """Return the name of the module whose code does the operation, which may be one of zrun's."""
    return next(map(_module_of, _skip((*_HOOKS, *skipping))), "")


def find_opener() -> str:
    """Return the name of the module, outside of zrun, whose code opens the file."""
    return next(map(_module_of, _skip(_OPENERS)), "")


def is_library() -> bool:
    """Whether an installed package does the operation. The standard library, such as `codecs`, acts for its caller."""
    for frame in _walk():
        module = _module_of(frame)
        file = frame.f_globals.get("__file__")
        if not module.startswith(_OPENERS):
            if isinstance(file, str) and own_modules.is_user_file(absolute(file)):
                return False
            if module.partition(".")[0] not in sys.stdlib_module_names:
                return isinstance(file, str)  # code without a file, as of `python -c`, is the user's
    return False


def name_plain_import() -> str:
    """Return the name of the module whose code begins to run, or "" if that is neither imported plainly nor the script.

    A plain import finds the module by its name, and runs it with Python's own loader.
    """
    if _runs_script():
        return MAIN
    frames = list(islice(_skip(_HOOKS), len(_IMPORT_CALLS)))
    if [frame.f_code.co_name for frame in frames] != _IMPORT_CALLS:
        return ""
    spec = frames[2].f_locals["spec"]
    loader = type(spec.loader)
    return str(spec.name) if loader is SourceFileLoader or loader.__module__.startswith(_HOOKS) else ""


def _runs_script() -> bool:
    return find_caller() == RUNNER or find_caller(skipping=_PATH_RUNNERS) == "multiprocessing.spawn"


def opens_for_traceback() -> bool:
    return find_caller(skipping=("tokenize",)) == "linecache"


def uses_text() -> bool:
    """Whether a module's file is opened for its text, and not by zrun, by an import or for a message."""
    caller = find_caller()
    if caller in IMPORTERS or caller.startswith("zrun.") or caller in _PRINT_ERRORS:
        return False
    inner = takewhile(lambda module: module.startswith((*_HOOKS, "tokenize")), map(_module_of, _walk()))
    return not (opens_for_traceback() or _runs_script() or not _LABEL_CODE.isdisjoint(inner))


def may_run_modules(words: Sequence[str], *, is_set_up: bool, reaches_workers: bool) -> bool:
    """Whether the program that is being started may import the user's modules, out of zrun's sight.

    That holds for Python, and for whatever the user's own set-up starts, since a shell script may run anything.
    `reaches_workers` says that this process passes its hooks on to the workers that multiprocessing spawns.
    """
    modules = map(_module_of, _skip(_HOOKS))
    starter = next((module for module in modules if not _is_starting_for_caller(module)), "")
    if starter.startswith("multiprocessing."):
        return starter != "multiprocessing.resource_tracker" and not reaches_workers
    if starter.partition(".")[0] in ("zrun", "torch"):  # a rank, or a helper such as a compiler
        return False
    return _runs_python(words) or (is_set_up and not is_library())


def _runs_python(words: Sequence[str]) -> bool:
    """An interpreter that is the last argument is only looked at, as by `file -b /usr/bin/python3`."""
    programs = (Path(word).name for word in (words[0], *words[1:-1]) if not word.startswith("-"))
    return any(name.startswith("python") for name in programs) or any(word.endswith(".py") for word in words)


def _is_starting_for_caller(module: str) -> bool:
    package = module.partition(".")[0]
    return module == "multiprocessing.util" or (package in sys.stdlib_module_names and package != "multiprocessing")
