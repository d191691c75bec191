"""Reads and refills a function under `functools.lru_cache`, which has no interface for its entries.

The entries are found with `gc.get_referents`, which lists the objects that the cache refers to.
"""

import gc
from collections.abc import Iterable
from typing import Any, Final

Call = tuple[Any, ...]
"""The arguments of one call. `f(1, 2)` is `(1, 2)`, and `f(1, size=3)` is `(1, ..., "size", 3)`, with an Ellipsis."""
_CACHE_CLASSES: Final = frozenset({"_lru_cache_wrapper", "_lru_list_elem"})
"""The classes that implement the cache. They appear among its referents, but are no entries."""


def is_cache(kind: type) -> bool:
    return (kind.__module__, kind.__name__) == ("functools", "_lru_cache_wrapper")


def entries_of(cache: Any) -> list[tuple[Call, Any]]:
    """Return each call with its result, in the order in which they would be evicted."""
    referents = [
        referent
        for referent in gc.get_referents(cache)
        if not (type(referent) is type and referent.__name__ in _CACHE_CLASSES)
    ]
    if cache.cache_info().maxsize is None:
        # An unbounded cache keeps its entries in a dict. Its other dict has its attributes.
        table = next(referent for referent in referents if type(referent) is dict and referent is not vars(cache))
        pairs = list(table.items())
    else:
        # A bounded cache's referents begin with key, result, key, result, and so on.
        listed = referents[: 2 * cache.cache_info().currsize]
        pairs = list(zip(listed[::2], listed[1::2], strict=True))
    return [(_call_of(key), result) for key, result in pairs]


def _call_of(key: Any) -> Call:
    """Convert a cache's key, in which a bare `object()` separates the positional arguments from the keywords."""
    # functools uses a single int or str argument as the key itself, without a tuple.
    parts = key if type(key) is tuple else (key,)
    return tuple(... if type(part) is object else part for part in parts)


def replay_calls(cache: Any, calls: Iterable[Call]) -> None:
    """Make these calls, so that the cache has their entries in this order."""
    for call in calls:
        separator_at = next((position for position, part in enumerate(call) if part is ...), len(call))
        keywords = call[separator_at + 1 :]
        cache(*call[:separator_at], **dict(zip(keywords[::2], keywords[1::2], strict=True)))
