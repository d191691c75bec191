"""The form in which a checkpoint holds an attribute's value, without pickle. See packing.py and unpacking.py.

What is not plain data becomes a *stand-in*: a dict with one of the keys below. A checkpoint may hold, for example:

    {"zrun:object": ["trainer.meter", "__main__", "Meter", ["total", "count"]]}

The values of `total` and `count` are saved separately, under that path. If the restarted script lacks the object, it is
built from them, without calling its constructor.
"""

import sys
from collections import deque
from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any, Final

from torch import nn

from zrun.state.data.object_access import is_pure_python

OBJECT: Final = "zrun:object"
"""[path, module, class, the names of its attributes]"""
CLOCK: Final = "zrun:clock"
"""For a value such as `time.time()`: [clock, seconds from the save, whether the restarted script's own value wins]"""
DEFAULTDICT: Final = "zrun:defaultdict"
"""[the module and class of its factory or None, its items]"""
SEQUENCES: Final = frozenset({list, tuple, deque})


def is_stand_in(value: Any, key: str) -> bool:
    return isinstance(value, Mapping) and len(value) == 1 and key in value


def is_clock(saved: Any) -> bool:
    return is_stand_in(saved, CLOCK)


def is_object(saved: Any) -> bool:
    return is_stand_in(saved, OBJECT)


def entries_of(saved: Any) -> dict[Any, Any] | None:
    """Return the items of a packed dict, or None for any other value."""
    if is_stand_in(saved, DEFAULTDICT):
        return saved[DEFAULTDICT][1]  # type: ignore[no-any-return]
    return saved if isinstance(saved, dict) and not (is_clock(saved) or is_object(saved)) else None


def can_be_built(kind: type) -> bool:
    """Whether an instance consists of nothing but its attributes, and so can be built without its constructor.

    A class with `__del__` probably owns something else, such as an open file.
    """
    is_plain = is_pure_python(kind) or kind is SimpleNamespace
    return is_plain and not hasattr(kind, "__del__") and not issubclass(kind, nn.Module)


def find_class(module: str, name: str) -> type | None:
    """Return a class that the script has defined or imported already. Nothing is imported here."""
    if "<locals>" not in name:
        definition: Any = sys.modules.get(module)
        for part in name.split("."):
            definition = getattr(definition, "__dict__", {}).get(part)
        return definition if isinstance(definition, type) else None

    # A class that was defined inside a function is in no module, so search all classes.
    classes: list[type] = [object]
    for kind in classes:  # grows during the iteration
        subclasses: list[type] = type.__subclasses__(kind)
        # A class with several bases is added only once, under its main one.
        classes += [subclass for subclass in subclasses if subclass.__base__ is kind]
    for kind in reversed(classes):
        if (kind.__qualname__, kind.__module__) == (name, module):
            return kind
    return None
