"""Lets Python finalize the script's global objects even though zrun's hooks refer to some of them.

A hook on a torch class lives as long as the process. If it leads to an instance of one of the script's classes, it
leads through that class's methods to all of the script's globals. Python would then never close an open writer.
"""

import sys
from types import FunctionType, ModuleType
from typing import Final

_NAME: Final = "_zrun_release"
"""When Python clears a module, it begins with names like this one."""


class _Release:
    """Keeps the script's module alive for as long as its globals are.

    Normally both are collected as garbage, and this object does nothing. If they are still reachable, Python clears
    the module, which drops this object first. It then releases the objects while the names that they use still exist.
    """

    def __init__(self, module: ModuleType) -> None:
        self._module = module

    def __del__(self) -> None:
        names = vars(self._module)
        if names.get(_NAME) is self:
            return
        for name in reversed([*names]):
            if not name.startswith("__") and not issubclass(type(names.get(name)), (ModuleType, FunctionType, type)):
                names[name] = None


def release_at_teardown() -> None:
    """Arrange for the script's objects to be released. Call from the last exit handler."""
    script = sys.modules.get("__main__")
    # A new module shows how many references its globals have when nothing else holds them.
    unused = ModuleType("unused")
    if type(script) is ModuleType and sys.getrefcount(vars(script)) > sys.getrefcount(vars(unused)):
        vars(script)[_NAME] = _Release(script)
        sys.modules["__main__"] = sys.modules.pop("__main__")  # Python clears the last module first
