"""Tells the script's code from that of its libraries."""

import functools
import re
import sys
from pathlib import Path
from types import FrameType, ModuleType

from zrun.capture.script import frames, syntax
from zrun.watch.process.own_modules import file_of, is_user_module


class OwnCode:
    """The script's code: the user's modules, the module that was started, and at most two installed packages.

    Those are the `package` that has the training loop, and the package that was started, such as `trainer` for
    `python -m trainer.main`.
    """

    def __init__(self, package: str) -> None:
        self.package = package
        self._is_included_by_module: dict[str, bool] = {}

    def includes_module(self, module: str) -> bool:
        if module not in self._is_included_by_module:
            started_package = (getattr(sys.modules["__main__"], "__package__", None) or "").partition(".")[0]
            is_in_package = module.partition(".")[0] in {self.package, started_package} and file_of(module) is not None
            self._is_included_by_module[module] = module == "__main__" or is_in_package or is_user_module(module)
        return self._is_included_by_module[module]

    def modules(self) -> list[str]:
        """Return the names of the imported modules that belong to the script's code, other than `__main__`."""
        main = sys.modules["__main__"]
        imported_names = (
            name for name, module in list(sys.modules.items()) if type(module) is ModuleType and module is not main
        )
        return sorted(filter(self.includes_module, imported_names))

    def texts(self) -> dict[str, str]:
        """Return the text of each file, as it was when first asked for."""
        files = (file_of(name) for name in ("__main__", *self.modules()))
        return {file: _read(file) for file in files if file is not None and file.endswith(".py")}

    @functools.cached_property
    def words(self) -> frozenset[str]:
        """All words that occur in the script's files. Ask once the script has imported its modules."""
        return frozenset(word for text in self.texts().values() for word in re.findall(r"\w+", text))

    def may_iterate_over(self, name: str) -> bool:
        """Whether the script may depend on the order of the set with this name.

        `for key in seen` does, while `seen.add(key)` and `key in seen` do not. A name such as `groups[0]` cannot be
        looked up in the source, so the answer for it is True.
        """
        files = [file for file, text in self.texts().items() if name in text]
        return not name.isidentifier() or any(syntax.source_of(file).may_iterate_over(name) for file in files)

    def frames(self, innermost: FrameType) -> list[FrameType]:
        """Return the script's frames on the stack, the outermost first."""
        return [frame for frame in frames.callers(innermost) if self.includes_module(frames.module_of(frame))][::-1]


@functools.cache
def _read(file: str) -> str:
    try:
        return Path(file).read_text(errors="replace")
    except OSError:
        return ""
