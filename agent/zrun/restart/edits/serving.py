"""Has this process import edited modules, and run its script, from their launched text.

The files stay as they are, and so does whatever `open` returns. A served module has its usual `__file__`, and has
nothing to do with `__pycache__`, which belongs to the edited text.
"""

import io
import linecache
import runpy
import sys
import traceback
from collections.abc import Callable, Mapping, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import decode_source
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, Final

from zrun.core.hooks.patches import require
from zrun.restart.edits.selection import absolute

FEATURE: Final = "served-files"


class ServedFiles:
    """The import finder for `texts`, which has the launched bytes of each edited file by its normalized path."""

    def __init__(self, texts: Mapping[str, bytes]) -> None:
        self.texts = texts
        self._last_names = {path.parent.name if path.stem == "__init__" else path.stem for path in map(Path, texts)}
        self._codes: list[CodeType] = []

    def install(self) -> None:
        """Raises UsageError if the hooks are off."""
        patches = require(FEATURE)
        patches.around("run_path", self._run_path)
        # Before Python 3.13, the built-in hook reads each line from its file.
        patches.replace(
            "sys.excepthook", lambda hook: traceback.print_exception if hook is sys.__excepthook__ else hook
        )
        for file in self.texts:
            self._show(file)
        # A finder that comes earlier and loads such a file itself does not escape the check in late_edits.py.
        sys.meta_path.insert(sys.meta_path.index(PathFinder), self)

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name.rpartition(".")[2] not in self._last_names:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            if hasattr(finder, "find_spec") and (spec := finder.find_spec(name, path, target)) is not None:
                if type(spec.loader) is SourceFileLoader:
                    spec.loader = self.find_loader(name, spec.loader.path) or spec.loader
                return spec
        return None

    def find_loader(self, name: str, path: str) -> SourceFileLoader | None:
        """Return the loader for a module at `path`, or None if that file is not served."""
        return _ServedLoader(name, path, self) if absolute(path) in self.texts else None

    def compile(self, path: str) -> CodeType:
        self._show(path)
        code = compile(self.texts[absolute(path)], path, "exec", dont_inherit=True)
        self._codes.append(code)
        return code

    def has_compiled(self, code: CodeType) -> bool:
        return any(code is served for served in self._codes)

    def _show(self, path: str) -> None:
        """Give the text to tracebacks and to `inspect`. linecache never checks an entry that has no time."""
        content = self.texts[absolute(path)]
        lines = [line.removesuffix("\n") + "\n" for line in io.StringIO(decode_source(content))]
        linecache.cache[path] = (len(content), None, lines, path)

    def _run_path(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """A spawned worker runs the script by its path, under this name."""
        if kwargs.get("run_name") != "__mp_main__" or absolute(args[0]) not in self.texts:
            return original(*args, **kwargs)
        run = runpy._run_module_code  # type: ignore[attr-defined]  # noqa: SLF001 - what run_path does with the code
        return run(self.compile(args[0]), None, "__mp_main__", pkg_name="", script_name=args[0])


class _ServedLoader(SourceFileLoader):
    def __init__(self, name: str, path: str, files: ServedFiles) -> None:
        super().__init__(name, path)
        self._files = files

    def get_code(self, _name: str) -> CodeType:
        return self._files.compile(self.path)

    def get_source(self, _name: str) -> str:
        return decode_source(self._files.texts[absolute(self.path)])

    def __reduce__(self) -> tuple[Any, ...]:
        """cloudpickle and dill may take a module's loader along with its globals."""
        return SourceFileLoader, (self.name, self.path)
