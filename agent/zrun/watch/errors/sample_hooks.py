"""Notes which sample of a map-style dataset was being read when an exception came, in the rank or in a worker.

The note is an attribute of the exception, which the error report reads later. torch does not send a worker's exception
to the rank, but an ExceptionWrapper from which it builds a new one. So the attributes are copied along that way.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from operator import length_hint
from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.watch.errors import outages
from zrun.watch.errors.samples import (
    BATCH_ATTRIBUTE,
    SAMPLE_ATTRIBUTE,
    as_numbers,
    batch_of,
    clear_attributes,
    mark,
    sample_of,
)


def install(patches: Patches) -> None:
    patches.around("_utils.fetch._MapDatasetFetcher.fetch", _fetch, optional=True)
    patches.around("ExceptionWrapper.__init__", _wrap, optional=True)
    patches.around("ExceptionWrapper.reraise", _reraise, optional=True)


class _TrackedIndices(list[Any]):
    """A list of indices that remembers how far torch has iterated over it."""

    _unread: Any = None

    def __iter__(self) -> Iterator[Any]:
        self._unread = unread = super().__iter__()
        return unread

    def is_being_read(self) -> bool:
        """Return whether torch is inside its loop over these indices."""
        if self._unread is None:
            return False
        # `__reduce__` reveals an iterator's list, which a finished iterator has dropped.
        _, (iterated_list,), *_ = self._unread.__reduce__()
        return iterated_list is self

    def current(self) -> Any:
        """Return the index that torch is reading. With one of [7, 8, 9] left, that is 8."""
        return self[-1 - length_hint(self._unread)]


def _fetch(original: Callable[..., Any], fetcher: Any, indices: Any) -> Any:
    """Wrap torch's fetch of a batch, and mark an exception with the sample or the batch that was being read.

    A dataset's own `__getitems__` reads the batch as a whole, so it gets the plain list.
    """
    # `auto_collation` is false for `batch_size=None`. `indices` is then a single index.
    batched = getattr(fetcher, "auto_collation", True)
    batch_reader = getattr(getattr(fetcher, "dataset", None), "__getitems__", None) if batched else None
    # Subset has a `__getitems__`, but it loops over the indices.
    one_by_one = batch_reader is None or getattr(batch_reader, "__qualname__", "") == "Subset.__getitems__"
    if batched and one_by_one and type(indices) is list:
        indices = _TrackedIndices(indices)

    try:
        return original(fetcher, indices)
    except Exception as error:
        with suppress(Exception):
            clear_attributes(error)  # they are from a loader inside the dataset
            if not batched:
                mark(error, indices)
            elif isinstance(indices, _TrackedIndices) and indices.is_being_read():
                mark(error, indices.current())
            else:  # no single sample is known, as when `collate_fn` has raised
                vars(error)[BATCH_ATTRIBUTE] = as_numbers(indices)
        raise
    finally:
        if isinstance(indices, _TrackedIndices):
            vars(indices).clear()  # the list and its iterator form a cycle


def _wrap(original: Callable[..., None], wrapper: Any, /, *args: Any, **kwargs: Any) -> None:
    """In a worker, copy zrun's attributes of an exception to torch's ExceptionWrapper, which is pickled with them."""
    original(wrapper, *args, **kwargs)
    error = sys.exc_info()[1]
    vars(wrapper)[SAMPLE_ATTRIBUTE] = None if error is None else sample_of(error)
    vars(wrapper)[BATCH_ATTRIBUTE] = None if error is None else batch_of(error)
    # The worker also says whether an outage has caused the error, because the rank gets only the traceback's text.
    vars(wrapper)[outages.FOUND_IN_WORKER] = None if error is None else outages.find_outage_of(error)


def _reraise(original: Callable[..., None], wrapper: Any) -> None:
    """In the rank, copy the attributes from the wrapper to the exception that torch raises for it."""
    try:
        original(wrapper)
    except Exception as error:
        vars(error)[SAMPLE_ATTRIBUTE] = vars(wrapper).get(SAMPLE_ATTRIBUTE)
        vars(error)[BATCH_ATTRIBUTE] = vars(wrapper).get(BATCH_ATTRIBUTE)
        vars(error)[outages.FOUND_IN_WORKER] = vars(wrapper).get(outages.FOUND_IN_WORKER)
        raise
