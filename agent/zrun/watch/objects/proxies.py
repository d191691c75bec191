"""Recognizes a weak proxy whose object is gone. It holds nothing, so a search of the script's objects passes over it.

An earlier training of the process leaves such proxies behind: each of Lightning's optimizers has one to its strategy.
Almost any use of one raises ReferenceError, even `isinstance`.
"""

import weakref
from contextlib import suppress
from typing import Any


def is_dead_proxy(value: Any) -> bool:
    kind: Any = type(value)
    if not issubclass(kind, weakref.ProxyTypes):
        return False
    # A proxy first checks that its object exists. Python then rejects a name that is no string, so the object's own
    # `__getattribute__` never runs. It might load a lazy object, or raise.
    with suppress(TypeError):
        try:
            kind.__getattribute__(value, None)
        except ReferenceError:
            return True
    return False
