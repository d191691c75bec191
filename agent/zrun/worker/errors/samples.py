"""Marks an exception from a map-style dataset with the index of the sample, in the rank or in a forked worker.

The exception's type and message stay as they are.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from operator import length_hint
from typing import Any, Final

from zrun.core.hooks.patches import Patches
from zrun.worker.rank.context import RankContext

_SAMPLE: Final = "_zrun_sample"
_LONGEST: Final = 100


def sample_of(error: BaseException) -> str | None:
    found: str | None = vars(error).get(_SAMPLE)
    return found


class _Indices(list[Any]):
    """Remembers how far torch has got in it."""

    _unread: Any = None

    def __iter__(self) -> Iterator[Any]:
        self._unread = unread = super().__iter__()
        return unread

    def current(self) -> list[Any]:
        """The index in use, if the loop is not over. A finished iterator has dropped its list."""
        running = self._unread is not None and self._unread.__reduce__()[1][0] is self
        return [self[-1 - length_hint(self._unread)]] if running else []


def _fetch(original: Callable[..., Any], fetcher: Any, indices: Any) -> Any:
    """A dataset's own `__getitems__` reads the batch as a whole, so it gets the plain list and no sample is named."""
    batched = getattr(fetcher, "auto_collation", True)
    reader = getattr(getattr(fetcher, "dataset", None), "__getitems__", None) if batched else None
    one_by_one = reader is None or getattr(reader, "__qualname__", "") == "Subset.__getitems__"
    if batched and one_by_one and type(indices) is list:
        indices = _Indices(indices)
    try:
        return original(fetcher, indices)
    except Exception as error:
        with suppress(Exception):
            for index in indices.current() if isinstance(indices, _Indices) else [] if batched else [indices]:
                vars(error)[_SAMPLE] = str(index)[:_LONGEST]
        raise
    finally:
        if isinstance(indices, _Indices):
            vars(indices).clear()  # the list and its iterator form a cycle


def _wrap(original: Callable[..., None], wrapper: Any, /, *args: Any, **kwargs: Any) -> None:
    """In the worker. The wrapper is pickled with its attributes."""
    original(wrapper, *args, **kwargs)
    if (error := sys.exc_info()[1]) is not None and (sample := sample_of(error)) is not None:
        vars(wrapper)[_SAMPLE] = sample


def _reraise(original: Callable[..., None], wrapper: Any) -> None:
    try:
        original(wrapper)
    except Exception as error:
        if _SAMPLE in vars(wrapper):
            vars(error)[_SAMPLE] = vars(wrapper)[_SAMPLE]
        raise


def install(patches: Patches, _rank: RankContext) -> None:
    patches.around("_utils.fetch._MapDatasetFetcher.fetch", _fetch)
    patches.around("ExceptionWrapper.__init__", _wrap)
    patches.around("ExceptionWrapper.reraise", _reraise)
