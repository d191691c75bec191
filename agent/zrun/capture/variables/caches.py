"""Reads and refills a function under `functools.lru_cache`, which has no interface for its entries.

The garbage collector can see them. An unbounded cache refers to a dict of its entries. A bounded one lists each key and
its result first among its referents.
"""

import gc
from collections.abc import Iterable
from typing import Any, Final

Call = tuple[Any, ...]
"""A call's positional arguments. If it has keywords too, `...` follows, and then each name and value."""
_OF_CACHE: Final = frozenset({"_lru_cache_wrapper", "_lru_list_elem"})


def is_cache(kind: type) -> bool:
    return (kind.__module__, kind.__name__) == ("functools", "_lru_cache_wrapper")


def entries_of(cache: Any) -> list[tuple[Call, Any]]:
    """Return each call with its result, in the order in which they would be evicted."""
    referents = [
        referent
        for referent in gc.get_referents(cache)
        if not (type(referent) is type and referent.__name__ in _OF_CACHE)
    ]
    if cache.cache_info().maxsize is None:
        table = next(referent for referent in referents if type(referent) is dict and referent is not vars(cache))
        pairs = list(table.items())
    else:
        listed = referents[: 2 * cache.cache_info().currsize]
        pairs = list(zip(listed[::2], listed[1::2], strict=True))
    return [(_call_of(key), result) for key, result in pairs]


def _call_of(key: Any) -> Call:
    """Convert a cache's key, in which a bare `object()` separates the positional arguments from the keywords."""
    parts = key if type(key) is tuple else (key,)
    return tuple(... if type(part) is object else part for part in parts)


def repeat(cache: Any, calls: Iterable[Call]) -> None:
    """Make these calls, so that the cache has their entries in this order."""
    for call in calls:
        count = next((position for position, part in enumerate(call) if part is ...), len(call))
        named = call[count + 1 :]
        cache(*call[:count], **dict(zip(named[::2], named[1::2], strict=True)))
