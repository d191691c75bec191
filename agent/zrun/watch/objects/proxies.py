"""Recognizes a weak proxy whose object is gone. It holds nothing, so a search of the script's objects passes over it.

An earlier training of the process leaves such proxies behind: each of Lightning's optimizers has one to its strategy.
Almost any use of one raises ReferenceError, even `isinstance`.
"""

import weakref
from typing import Any


def is_dead_proxy(value: Any) -> bool:
    if not issubclass(type(value), weakref.ProxyTypes):
        return False
    try:
        _ = value.__class__
    except ReferenceError:
        return True
    return False
