"""Runs a function once a module has been imported. This module does not import torch.

Python's own finders locate the module, and the function is called after the module has been executed. Any other import
costs one dictionary lookup.
"""

import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final


class _Finder:
    """The first entry of sys.meta_path. It delegates to the other finders and wraps the loader's `exec_module`.

    A module is in `waiting` from the first request until it has been executed without an error. The wrapper then
    removes itself, so the module keeps its ordinary loader.
    """

    def __init__(self) -> None:
        self.waiting: dict[str, list[Callable[[ModuleType], object]]] = {}
        self._searching: set[str] = set()
        """The names being looked up. Another finder may delegate back to this one, which must not recurse."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in self.waiting or name in self._searching:
            return None
        self._searching.add(name)
        try:
            spec = self._delegate(name, path, target)
        finally:
            self._searching.discard(name)
        # A namespace package has no loader to wrap, and a loader without a `__dict__` cannot take the wrapper. The
        # functions that wait for such a module are never called.
        if spec is not None and hasattr(spec.loader, "exec_module") and hasattr(spec.loader, "__dict__"):
            self._wrap_loader(spec.loader, name)
        return spec

    def _delegate(self, name: str, path: Sequence[str] | None, target: ModuleType | None) -> ModuleSpec | None:
        for finder in sys.meta_path:
            find = getattr(finder, "find_spec", None)
            spec: ModuleSpec | None = find(name, path, target) if find is not None and finder is not self else None
            if spec is not None:
                return spec
        return None

    def _wrap_loader(self, loader: Any, name: str) -> None:
        execute: Callable[[ModuleType], None] = loader.exec_module
        earlier_override = vars(loader).get("exec_module")

        def exec_module(module: ModuleType) -> None:
            is_awaited = getattr(module, "__name__", None) == name  # a loader such as zipimport's serves many modules
            execute(module)
            if not is_awaited:
                return

            # Remove this wrapper, unless another has been put around it since and would be removed with it.
            if vars(loader).get("exec_module") is exec_module:
                if earlier_override is None:
                    del loader.exec_module
                else:
                    loader.exec_module = earlier_override
            for function in self.waiting.pop(name, ()):
                function(sys.modules.get(name, module))  # a lazy package replaces itself in sys.modules

        loader.exec_module = exec_module


_FINDER: Final = _Finder()


def when_imported(name: str, function: Callable[[ModuleType], object]) -> None:
    """Call `function` once with the module `name`: now if it is imported, otherwise at the end of its import.

    Functions for one module run in the order of these calls. An exception would surface in the script's `import`
    statement, so pass a function that is wrapped by a `Guard`.
    """
    # A module is in sys.modules from the start of its import. If functions still wait for it, this one joins them.
    if name not in _FINDER.waiting and (module := sys.modules.get(name)) is not None:
        function(module)
        return
    _FINDER.waiting.setdefault(name, []).append(function)
    if _FINDER not in sys.meta_path:
        sys.meta_path.insert(0, _FINDER)
