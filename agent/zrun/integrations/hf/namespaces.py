"""Finds the globals in which a trainer's methods look up a function, so that a hook can replace it there.

Usually those are the globals of `transformers.trainer`. But a subclass's method has those of its own module, and tools
such as Unsloth compile edited copies of Trainer's methods, with further globals.
"""

from typing import Any

from zrun.core import lazy_imports
from zrun.state.audit.usage import functions_of


def namespaces_with(name: str, trainer: Any) -> list["_Namespace"]:
    """Return the global namespaces of the trainer's methods that have `name`."""
    owners = [vars(trainer), *map(vars, type(trainer).__mro__)]
    methods = [member for owner in owners for key, member in owner.items() if hasattr(type(trainer), key)]
    functions = [function for method in methods for function in functions_of(method)]
    globals_by_id = {
        id(function.__globals__): function.__globals__ for function in functions if name in function.__globals__
    }
    for names in globals_by_id.values():
        # A hook must wrap the function itself. Its library is loaded already, since Trainer imports it too.
        if lazy_imports.is_placeholder(names[name]):
            names[name] = names[name].resolve()
    return [_Namespace(names) for names in globals_by_id.values()]


class _Namespace:
    """Presents a dict of globals as attributes, so that Patches can change it like a module."""

    def __init__(self, names: dict[str, Any]) -> None:
        self.__dict__ = names
