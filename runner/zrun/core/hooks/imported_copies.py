"""Finds the modules that have imported a function by name, so that its hook replaces those copies too.

That takes a look at every module for every hook, and torch alone brings thousands of modules. In a standby, these
searches would be half of zrun's work before the script starts. So a standby makes an *index* while it has time, of the
modules that have a target's name. The index holds only until the script starts, which may change any module.
"""

import sys
from collections.abc import Iterable
from dataclasses import dataclass
from types import ModuleType

from zrun.core.hooks.table import FEATURES


@dataclass(frozen=True)
class _Index:
    covered: frozenset[str]
    """The modules that were loaded when it was made."""
    modules_by_attribute: dict[str, list[str]]


_index: list[_Index] = []
"""Holds the one _Index, from `make_index` until `drop_index`."""


def find(name: str, original: object) -> list[ModuleType]:
    """Return the modules whose attribute `name`, the last part of a target, is `original`."""
    return [
        module
        for module_name, module in _candidates(name)
        if type(module) is ModuleType
        and module.__dict__.get(name) is original
        # Built-in modules, such as `posix` behind `os`, keep the original. This slow test comes last.
        and module_name not in sys.builtin_module_names
    ]


def _candidates(name: str) -> Iterable[tuple[str, object]]:
    if not _index or name not in _index[0].modules_by_attribute:
        return sys.modules.copy().items()
    index = _index[0]
    module_names = [*index.modules_by_attribute[name], *(sys.modules.keys() - index.covered)]
    return [(module_name, sys.modules.get(module_name)) for module_name in module_names]


def make_index() -> None:
    """Call once a standby's imports are done."""
    names = {hook.target.rpartition(".")[2] for feature in FEATURES.values() for hook in feature.hooks}
    modules = sys.modules.copy()
    index = _Index(frozenset(modules), {name: [] for name in names})
    for module_name, module in modules.items():
        if type(module) is ModuleType:
            for name in names.intersection(module.__dict__):
                index.modules_by_attribute[name].append(module_name)
    _index[:] = [index]


def drop_index() -> None:
    """Call before any of the user's code runs."""
    _index.clear()
