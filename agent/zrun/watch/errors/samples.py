"""Marks an exception from a map-style dataset with the index of the sample, in the rank or in a forked worker.

The exception's type and message stay as they are. Work that is slow, or that changes the script's objects, is left on
the exception with `postpone`. It is done by `investigate`, once the exception is known to end the script.

A *mark* is an attribute of the exception. From a loader's worker, it reaches the report in four steps:

    _fetch      in the worker   marks the sample that was being read, or else the whole batch
    _wrap       in the worker   copies the marks to the ExceptionWrapper that torch sends to the rank
    _reraise    in the rank     copies them to the new exception that torch raises there
    describe    in the rank     turns them into fields of the report
"""

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from operator import index as as_index
from operator import length_hint
from typing import Any, Final

from zrun.core.batches.bad_samples import FailedRead
from zrun.core.hooks.patches import Patches
from zrun.watch.errors import outages

# The marks, which are the names of attributes.
_SAMPLE: Final = "_zrun_sample"
_BATCH: Final = "_zrun_batch"
_POSTPONED: Final = "_zrun_postponed"
_READ: Final = "_zrun_failed_read"
_UNHOOKED: Final = "_zrun_from_unhooked_worker"

_MAX_SAMPLE_CHARACTERS: Final = 100
_investigating: Final = threading.RLock()
"""The watcher thread may be investigating when the main thread comes to its final report."""

replaced: Final[set[str]] = set()
"""The indices of known bad samples that this process has taken out of its batches."""


def sample_of(error: BaseException) -> str | None:
    sample: str | None = vars(error).get(_SAMPLE)
    return sample


def index_of(error: BaseException) -> int | None:
    """Return the sample of `error`, if its index is a number."""
    sample = sample_of(error)
    return int(sample) if sample is not None and sample.isdecimal() else None


def batch_of(error: BaseException) -> list[int] | None:
    """Return the indices of a batch that has raised as a whole."""
    indices: list[int] | None = vars(error).get(_BATCH)
    return indices


def is_from_dataset(error: BaseException) -> bool:
    """Return whether loading or collating has raised it, and not the loader itself."""
    return sample_of(error) is not None or batch_of(error) is not None


def is_from_unhooked_worker(error: BaseException) -> bool:
    """Return whether a worker raised it that was not forked, and so could not name the sample."""
    return bool(vars(error).get(_UNHOOKED))


def attach_read(error: BaseException, read: FailedRead) -> None:
    vars(error)[_READ] = read


class _Postponed(list[Callable[[BaseException], None]]):
    def __reduce__(self) -> Any:
        return list, ()  # a script may pickle the exception


def postpone(error: BaseException, task: Callable[[BaseException], None]) -> None:
    """Have `task(error)` called if the error turns out to be fatal. The task must not refer to the error."""
    vars(error)[_POSTPONED] = _Postponed([*vars(error).get(_POSTPONED, ()), task])


def has_postponed(errors: list[BaseException]) -> bool:
    return any(vars(error).get(_POSTPONED) for error in errors)


def investigate(errors: list[BaseException]) -> None:
    """Run the postponed tasks of a fatal chain. The global generators are kept, since a `finally` may save them."""
    from zrun.watch.objects.global_states import preserve_states

    with _investigating:
        for error in errors:
            for task in vars(error).get(_POSTPONED, ()):
                with suppress(BaseException), preserve_states():  # nothing may replace the script's error
                    task(error)
            vars(error).pop(_POSTPONED, None)


def describe(errors: list[BaseException]) -> dict[str, Any]:
    """Return the fields of an error report for the first exception of a chain that has a sample."""
    for error in errors:
        if (sample := sample_of(error)) is not None:
            return {"sample": sample, "failed_read": vars(error).get(_READ)}
    return {}


def is_batch(indices: Any) -> bool:
    """Return whether a sampler has yielded several indices, and not one."""
    return isinstance(indices, list | range) or getattr(indices, "ndim", 0) == 1


def as_numbers(indices: Any) -> list[int]:
    """Return what a sampler has yielded as a list, or an empty one unless it is whole numbers in host memory."""
    values = list(indices) if is_batch(indices) else [indices]
    try:
        return list(map(as_index, values)) if all(getattr(index, "is_cpu", True) for index in values) else []
    except TypeError:
        return []


class _Indices(list[Any]):
    """A list of indices that remembers how far torch has iterated over it."""

    _unread: Any = None

    def __iter__(self) -> Iterator[Any]:
        self._unread = unread = super().__iter__()
        return unread

    def current(self) -> list[Any]:
        """Return the index that torch is reading, as a list of one, or [] outside its loop.

        `__reduce__` reveals an iterator's list, which a finished iterator has dropped. `length_hint` counts the indices
        that remain: with one of [7, 8, 9] left, torch is reading 8.
        """
        running = self._unread is not None and self._unread.__reduce__()[1][0] is self
        return [self[-1 - length_hint(self._unread)]] if running else []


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
        indices = _Indices(indices)

    try:
        return original(fetcher, indices)
    except Exception as error:
        with suppress(Exception):
            for inherited in (_SAMPLE, _BATCH, _READ, _POSTPONED):  # from a loader inside the dataset
                vars(error).pop(inherited, None)
            if not batched:
                mark(error, indices)
            elif isinstance(indices, _Indices) and (current := indices.current()):
                mark(error, current[0])
            else:
                vars(error)[_BATCH] = as_numbers(indices)
        raise
    finally:
        if isinstance(indices, _Indices):
            vars(indices).clear()  # the list and its iterator form a cycle


def mark(error: BaseException, index: Any) -> None:
    """Name `index` as the sample that has raised."""
    numbers = [] if is_batch(index) else as_numbers(index)
    vars(error)[_SAMPLE] = str(numbers[0] if numbers else index)[:_MAX_SAMPLE_CHARACTERS]


def _wrap(original: Callable[..., None], wrapper: Any, /, *args: Any, **kwargs: Any) -> None:
    """In a worker, copy an exception's marks to torch's ExceptionWrapper, which is pickled with its attributes."""
    original(wrapper, *args, **kwargs)
    error = sys.exc_info()[1]
    vars(wrapper)[_SAMPLE] = None if error is None else sample_of(error)
    vars(wrapper)[_BATCH] = None if error is None else batch_of(error)
    vars(wrapper)[outages.FOUND_IN_WORKER] = None if error is None else outages.find_outage_of(error)


def _reraise(original: Callable[..., None], wrapper: Any) -> None:
    """In the rank, copy the marks from the wrapper to the exception that torch raises for it."""
    try:
        original(wrapper)
    except Exception as error:
        vars(error)[_SAMPLE] = vars(wrapper).get(_SAMPLE)
        vars(error)[_BATCH] = vars(wrapper).get(_BATCH)
        vars(error)[outages.FOUND_IN_WORKER] = vars(wrapper).get(outages.FOUND_IN_WORKER)
        # `_wrap` always sets this attribute, so a worker whose wrapper lacks it does not have zrun's hooks.
        vars(error)[_UNHOOKED] = _SAMPLE not in vars(wrapper)
        raise


def install(patches: Patches) -> None:
    patches.around("_utils.fetch._MapDatasetFetcher.fetch", _fetch)
    patches.around("ExceptionWrapper.__init__", _wrap)
    patches.around("ExceptionWrapper.reraise", _reraise)
