"""Lets Python finalize the script's global objects even though zrun's hooks refer to some of them.

A script may leave a file open in a global variable, and rely on Python to flush and close it at exit. But a hook on a
torch class lives as long as the process. If it refers to an instance of one of the script's classes, it keeps all the
script's globals alive, because that class's methods refer to them. The file would then never be closed.

At exit, Python drops its references to the modules and collects garbage. It then *clears* each module that is still
alive, by setting its globals to None. The hook keeps only the dict of globals alive, not the module, so that dict is
never cleared. The remedy is to put an object into the dict that refers to the module.
"""

import sys
from types import FunctionType, ModuleType
from typing import Final

_NAME: Final = "_zrun_release"
"""That object's name. When Python clears a module, it begins with the names that start with a single underscore."""


class _Release:
    """Keeps the script's module alive as long as its globals, and releases their objects when Python clears it."""

    def __init__(self, module: ModuleType) -> None:
        self._module = module

    def __del__(self) -> None:
        names = vars(self._module)
        if names.get(_NAME) is self:
            # This object is still in the dict, so the whole module is being collected as garbage, and needs no help.
            return

        # Python has begun to clear the module. Release the script's objects now, the newest first, while the modules,
        # functions and classes that their finalizers may use still exist.
        for name in reversed([*names]):
            if not name.startswith("__") and not issubclass(type(names.get(name)), (ModuleType, FunctionType, type)):
                names[name] = None


def release_at_teardown() -> None:
    """Arrange for the script's objects to be released. Call from the last exit handler."""
    script = sys.modules.get("__main__")
    # Nothing needs to be done if only the module refers to its globals. A new module shows that case's reference count.
    unused = ModuleType("unused")
    if type(script) is ModuleType and sys.getrefcount(vars(script)) > sys.getrefcount(vars(unused)):
        vars(script)[_NAME] = _Release(script)
        # Python clears the modules in reverse order. Move the script to the end, so that its libraries still work then.
        sys.modules["__main__"] = sys.modules.pop("__main__")
