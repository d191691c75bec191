"""Tells the user's modules from installed ones, and keeps a user's file from replacing a standard module for zrun.

Say that the user has a `secrets.py` beside the script, which *shadows* the standard module. Under plain Python, the
script's `import secrets` finds that file. In a rank, zrun has already imported the standard module, and still needs it.
So that one moves from `sys.modules` to `_standard`, and zrun's later modules get an `__import__` that looks there.

This module runs before any such protection, so it imports only what `python -m` has loaded.
"""

import builtins
import contextlib
import functools
import importlib
import os
import sys
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

from zrun.core.shadows import find_shadows

# This avoids importing `typing`. Type checkers recognize the name.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from typing import Any

_STANDARD_LIBRARY = f"{os.path.dirname(os.__file__)}/"  # noqa: PTH120 - pathlib is not loaded yet


# Telling the user's modules from installed ones


def is_user_module(name: str) -> bool:
    """Whether an imported module is the user's own code rather than an installed package."""
    package = name.partition(".")[0]
    if package in {"zrun", "torch"}:  # even if they run from a source checkout
        return False
    file = file_of(name)
    if file is None:  # built in, unless it is a script such as that of `python -c`
        return name == "__main__"
    return not _is_installed(file, package)


def is_user_file(path: str) -> bool:
    """Like `is_user_module`, for the absolute path of a module that need not be in sys.modules."""
    if _is_in_library(path) or path.startswith(_list_own_folders("torch" in sys.modules)):
        return False
    for root in _list_roots():
        if path.startswith(root) and path[len(root) :].partition("/")[0].partition(".")[0] in _installed_in(root[:-1]):
            return False
    return True


def _list_roots() -> tuple[str, ...]:
    """The entries of sys.path, each with a final slash."""
    return _add_slashes(*[entry for entry in sys.path if isinstance(entry, str)])


@functools.lru_cache(maxsize=1)
def _add_slashes(*entries: str) -> tuple[str, ...]:
    return tuple(f"{entry.rstrip('/')}/" for entry in entries)


@functools.cache
def _list_own_folders(_has_torch: bool) -> tuple[str, ...]:
    """The folders of zrun and torch, which may run from a source checkout."""
    folders = (folder for name in ("zrun", "torch") for folder in _attributes(name).get("__path__", ()))
    return tuple(f"{folder}/" for folder in folders)


def is_user_package(name: str) -> bool:
    """Whether a top-level name is the user's. It may also be a folder without `__init__.py`."""
    # Such a folder is a namespace package: it has no `__file__`, and its `__path__` is of a class of importlib.
    folders = _attributes(name).get("__path__") if file_of(name) is None else None
    if type(folders).__name__ not in {"NamespacePath", "_NamespacePath"}:  # private before Python 3.15
        return is_user_module(name)
    return name != "zrun" and not any(_is_installed(folder, name) for folder in folders or ())


def _is_in_library(path: str) -> bool:
    if path.startswith(_STANDARD_LIBRARY) or "/site-packages/" in path or "/dist-packages/" in path:
        return True
    # Older releases of torch write a module to a new temporary folder in each process.
    generated_dir = _attributes("torch.distributed.nn.jit.instantiator").get("INSTANTIATED_TEMPLATE_DIR_PATH")
    return bool(generated_dir) and path.startswith(f"{generated_dir}/")


def _is_installed(path: str, package: str) -> bool:
    if _is_in_library(path):
        return True
    roots = [root for root in _list_roots() if path.startswith(root)]
    return any(path.startswith(package, len(root)) and package in _installed_in(root[:-1]) for root in roots)


@functools.cache
def _installed_in(root: str) -> frozenset[str]:
    """The top-level names that an installer has put into a folder, as `pip install --target` does."""
    names: set[str] = set()
    with contextlib.suppress(OSError):
        for entry in os.listdir(root):  # noqa: PTH208 - pathlib is not loaded yet
            if entry.endswith(".dist-info"):
                with contextlib.suppress(OSError), open(f"{root}/{entry}/RECORD", errors="replace") as files:  # noqa: PTH123
                    # A line of RECORD begins with a path, such as `yaml/loader.py` or `six.py`.
                    names.update(line.partition("/")[0].partition(".")[0] for line in files)
    return frozenset(names)


def file_of(name: str) -> str | None:
    file = _attributes(name).get("__file__")
    return file if isinstance(file, str) else None


def _attributes(name: str) -> "dict[str, Any]":
    """Return a module's namespace. Ordinary attribute access would make a lazy module load itself."""
    module = sys.modules.get(name)
    return object.__getattribute__(module, "__dict__") if issubclass(type(module), ModuleType) else {}


# Files that shadow standard modules

_HAS_SCRIPT_DIR = not getattr(sys.flags, "safe_path", False)
"""Whether Python has put the script's directory first in sys.path."""
_OWN_PATH_START = 1 if _HAS_SCRIPT_DIR else 0
OWN_PATH = sys.path[_OWN_PATH_START:]
"""Where zrun's imports are found: sys.path as Python has set it up, without the script's directory."""
_standard: dict[str, ModuleType] = {}
"""The standard modules that were removed from sys.modules."""
shadowed: set[str] = set()
"""The names of standard modules that the user's files replace."""
shadowing_dirs: list[str] = []
"""The entries of sys.path that have such files."""


def script_dir() -> str | None:
    """The entry that Python puts first in sys.path, if any. Valid until the script runs."""
    return sys.path[0] if _HAS_SCRIPT_DIR else None


@contextlib.contextmanager
def without_script_dir() -> "Iterator[None]":
    """Remove the entry that Python put first in sys.path, for the duration of the block."""
    removed = sys.path[:_OWN_PATH_START]
    del sys.path[:_OWN_PATH_START]
    try:
        yield
    finally:
        sys.path[:0] = removed


def prefer_users_modules() -> None:
    """Let the script's imports find the user's files, as under plain Python.

    Call once sys.path is the script's. Does nothing unless one of the user's files has a standard name.
    """
    shadowed.update(find_shadows(sys.path[0]) if _HAS_SCRIPT_DIR else ())
    if shadowed:
        shadowing_dirs.append(sys.path[0])
        _standard.update(_remove_shadowed())
        sys.meta_path.insert(0, _ZrunFinder())


def avoid_users_modules() -> None:
    """Keep zrun's own imports away from the user's files.

    Call before the rest of zrun is imported into a process whose script is running already.
    """
    for folder in sys.path[: _library_index()]:
        if not isinstance(folder, str) or folder in shadowing_dirs:
            continue
        # A name for which the standard module is loaded already needs no protection.
        names = {name for name in find_shadows(folder) if not (file_of(name) or "").startswith(_STANDARD_LIBRARY)}
        if names:
            shadowed.update(names)
            shadowing_dirs.append(folder)

    if shadowed and not any(isinstance(finder, _ZrunFinder) for finder in sys.meta_path):
        sys.meta_path = [_ZrunFinder(), *sys.meta_path]  # a new list, since the caller is one of its finders


class _ZrunFinder:
    """Gives the zrun modules that are loaded after the script has started an `import` that skips the user's files."""

    def find_spec(self, name: str, path: "Sequence[str] | None", _target: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name.startswith("zrun.") else None
        if spec is None or not isinstance(spec.loader, SourceFileLoader):
            return None
        spec.loader = _ZrunLoader(name, spec.loader.path)
        return spec


class _ZrunLoader(SourceFileLoader):
    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = ModuleType(spec.name)
        vars(module)["__builtins__"] = {**vars(builtins), "__import__": _import_for_zrun}
        return module


def _import_for_zrun(name: str, scope: "Any" = None, local: "Any" = None, names: "Any" = (), level: int = 0) -> "Any":
    """Stand in for `__import__` in zrun's modules, and return the standard module for a shadowed name."""
    if level:  # a relative import never names a standard module
        return builtins.__import__(name, scope, local, names, level)

    package = name.partition(".")[0]
    loaded = _standard if package in shadowed else sys.modules
    # Even a standard module that is not shadowed may import one that is, as `tempfile` imports `random`.
    if package in sys.stdlib_module_names and name not in loaded:
        _import_standard(name)
    if package not in shadowed:
        return builtins.__import__(name, scope, local, names, level)
    # As with `__import__`, `from a.b import c` gets a.b, and `import a.b` gets a.
    return _standard[name if names else package]


def _import_standard(name: str) -> None:
    """Import a standard module, and those that it needs, while the user's files are hidden."""
    original_path = sys.path[:]
    user_modules = _remove_shadowed()
    sys.modules.update(_standard)
    sys.path[:] = original_path[_library_index() :]
    try:
        importlib.import_module(name)
    finally:
        sys.path[:] = original_path
        _standard.update(_remove_shadowed())
        sys.modules.update(user_modules)


def _library_index() -> int:
    """Return how many entries of sys.path come before the standard library."""
    library = _STANDARD_LIBRARY.rstrip("/")
    return sys.path.index(library) if library in sys.path else _OWN_PATH_START


def _remove_shadowed() -> dict[str, ModuleType]:
    return {name: sys.modules.pop(name) for name in list(sys.modules) if name.partition(".")[0] in shadowed}
