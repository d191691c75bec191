"""Runs the user's script or module as `__main__`, as `python SCRIPT` and `python -m MODULE` do.

A fresh module takes the place of ours in sys.modules, with the file and spec that multiprocessing's spawn looks for.
"""

import importlib.machinery
import importlib.util
import io
import runpy
import sys
from collections.abc import Callable
from pathlib import Path
from types import CodeType, ModuleType, TracebackType
from typing import Final

from zrun.core.diagnosis.script_errors import calls_script
from zrun.watch.rank.context import current_rank
from zrun.watch.script_hooks import script_hooks_of

_HAS_CACHED: Final = sys.version_info < (3, 15)
"""Whether Python gives a module the attribute `__cached__`."""


def _fresh_main() -> ModuleType:
    module = ModuleType("__main__")
    module.__dict__["__builtins__"] = sys.modules["builtins"]
    if sys.version_info < (3, 14):  # before that version, Python's own `__main__` starts with this attribute
        module.__annotations__ = {}
    sys.modules["__main__"] = module
    if "__mp_main__" in sys.modules:  # multiprocessing's alias, through which it unpickles the script's classes
        sys.modules["__mp_main__"] = module
    return module


@calls_script
def load_script(path: str, arguments: list[str]) -> Callable[[], None]:
    """Return a function that runs the script at `path`. Raises SystemExit(2) if it cannot be opened."""
    sys.argv[:] = [path, *arguments]
    file = Path(path)
    # Python also runs compiled files, and folders or archives that have a `__main__.py`. Leave those to runpy.
    if file.is_dir() or file.suffix in {".pyc", ".zip", ".pyz", ".egg"}:
        return lambda: _discard(runpy.run_path(path, run_name="__main__"))

    try:
        with io.open_code(str(file.absolute())) as source:
            text = source.read()
    except OSError as error:
        print(f"{sys.executable}: can't open file {str(file.absolute())!r}: {error}", file=sys.stderr)
        raise SystemExit(2) from None

    # Python puts the script's folder first on the path, except under -P or PYTHONSAFEPATH.
    if not getattr(sys.flags, "safe_path", False):
        sys.path[0] = str(file.resolve().parent)
    module = _fresh_main()
    module.__file__ = str(file.absolute())
    if _HAS_CACHED:
        module.__dict__["__cached__"] = None
    module.__loader__ = importlib.machinery.SourceFileLoader("__main__", module.__file__)
    return lambda: _execute(compile(text, str(file.absolute()), "exec", dont_inherit=True), module)


@calls_script
def load_module(name: str, arguments: list[str]) -> Callable[[], None]:
    """Return a function that runs a module, or a package's `__main__`. Raises SystemExit if it is not found."""
    # As in Python, argv[0] is "-m" until the module has been found.
    sys.argv[:] = ["-m", *arguments]
    spec = _find(name)
    # Only a package has search locations.
    if spec is not None and spec.submodule_search_locations is not None:
        name = f"{name}.__main__"
        spec = _find(name)
    if spec is None or spec.loader is None or not hasattr(spec.loader, "get_code"):
        raise SystemExit(f"{sys.executable}: No module named {name}")

    sys.argv[0] = spec.origin or "-m"
    module = _fresh_main()
    module.__spec__ = spec
    module.__loader__ = spec.loader
    module.__package__ = spec.parent
    module.__file__ = spec.origin
    if _HAS_CACHED:
        module.__dict__["__cached__"] = spec.cached
    loader = spec.loader

    def run() -> None:
        code = loader.get_code(spec.name)
        if code is None:
            raise ImportError(f"no code object available for {spec.name}")
        _execute(code, module)

    return run


@calls_script
def _find(name: str) -> importlib.machinery.ModuleSpec | None:
    try:
        return importlib.util.find_spec(name)
    except ModuleNotFoundError as error:
        # For the name `a.b.c`, it is `a`, `a.b` or `a.b.c` itself that does not exist.
        if error.name is not None and (name == error.name or name.startswith(f"{error.name}.")):
            return None
        raise  # a parent package has a missing import, so show the user's traceback


def _execute(code: CodeType, module: ModuleType) -> None:
    # The capture layer edits the code, so that it can save and resume a plain loop.
    for edit in script_hooks_of(current_rank()).code_editors:
        code = edit(code)
    exec(code, module.__dict__)  # noqa: S102 - running the user's script is what this program is for


def _discard(_: object) -> None:
    """Drop a result, for a lambda that must return None."""


def without_our_frames(error: BaseException) -> TracebackType | None:
    """Return the traceback without the bootstrap's outer frames."""
    zrun_folders = [f"{Path(__file__).parents[1] / package}/" for package in ("worker", "watch")]
    trace = error.__traceback__
    # Keep at least one frame, except for a script that does not compile, which never had a frame of its own.
    while trace is not None and (trace.tb_next is not None or isinstance(error, SyntaxError)):
        file = trace.tb_frame.f_code.co_filename
        if not file.startswith((*zrun_folders, "<frozen")) and file != runpy.__file__:
            break
        trace = trace.tb_next
    return trace
