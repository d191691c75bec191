"""Marks an exception from a map-style dataset with the index of the sample, in the rank or in a forked worker.

The exception's type and message stay as they are.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from operator import index as as_index
from operator import length_hint
from typing import Any, Final

from zrun.core.batches.bad_samples import FailedRead
from zrun.core.hooks.patches import Patches
from zrun.worker.rank.context import RankContext

_SAMPLE: Final = "_zrun_sample"
_READ: Final = "_zrun_failed_read"
_UNHOOKED: Final = "_zrun_from_unhooked_worker"
_LONGEST: Final = 100
_FEWEST_FOR_MISFIT: Final = 3
"""Of two samples that do not fit together, either may be the odd one."""

replaced: Final[set[str]] = set()
"""The quarantined indices that this process has taken out of its batches."""


def sample_of(error: BaseException) -> str | None:
    found: str | None = vars(error).get(_SAMPLE)
    return found


def index_of(error: BaseException) -> int | None:
    """Return the sample of `error`, if its index is a number."""
    sample = sample_of(error)
    return int(sample) if sample is not None and sample.isdecimal() else None


def is_from_unhooked_worker(error: BaseException) -> bool:
    """Return whether a worker raised it that was not forked, and so could not name the sample."""
    return bool(vars(error).get(_UNHOOKED))


def attach_read(error: BaseException, read: FailedRead) -> None:
    vars(error)[_READ] = read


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
        return list(map(as_index, values)) if all(getattr(one, "is_cpu", True) for one in values) else []
    except TypeError:
        return []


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


def _fetch(may_reread: bool, original: Callable[..., Any], fetcher: Any, indices: Any) -> Any:
    """A dataset's own `__getitems__` reads the batch as a whole, so it gets the plain list."""
    batched = getattr(fetcher, "auto_collation", True)
    reader = getattr(getattr(fetcher, "dataset", None), "__getitems__", None) if batched else None
    one_by_one = reader is None or getattr(reader, "__qualname__", "") == "Subset.__getitems__"
    if batched and one_by_one and type(indices) is list:
        indices = _Indices(indices)
    try:
        return original(fetcher, indices)
    except Exception as error:
        with suppress(Exception):
            if not batched:
                _mark(error, indices)
            elif isinstance(indices, _Indices) and (current := indices.current()):
                _mark(error, current[0])
            elif may_reread:
                search(fetcher, as_numbers(indices), error, original)
        raise
    finally:
        if isinstance(indices, _Indices):
            vars(indices).clear()  # the list and its iterator form a cycle


def _mark(error: BaseException, index: Any) -> None:
    numbers = [] if is_batch(index) else as_numbers(index)
    vars(error)[_SAMPLE] = str(numbers[0] if numbers else index)[:_LONGEST]


def search(fetcher: Any, batch: list[int], error: Exception, fetch: Callable[..., Any] | None = None) -> None:
    """Find the sample that has made a whole batch raise, by reading each alone, and then in pairs.

    No sample is named if all of them fail. The global generators are left as they were, since the script may catch the
    error and go on.
    """
    from zrun.data.seeding import preserve_states

    def fails(indices: list[int]) -> bool:
        try:
            (fetch or type(fetcher).fetch)(fetcher, indices if fetcher.auto_collation else indices[0])
        except Exception as again:
            if type(again) is not type(error):
                raise
            return True
        return False

    with preserve_states(), suppress(Exception):  # another error makes the search inconclusive
        failing = [index for index in batch if fails([index])]
        if not failing and fetcher.auto_collation:
            failing = _find_misfit(batch, fails)
        if failing and (len(failing) < len(batch) or len(batch) == 1):
            _mark(error, failing[0])


def _find_misfit(batch: list[int], fails: Callable[[list[int]], bool]) -> list[int]:
    """Return the one sample that cannot be collated with the others, such as a grey image among colour ones."""
    if len(set(batch)) < _FEWEST_FOR_MISFIT:
        return []
    first, *others = dict.fromkeys(batch)
    clashing = [index for index in others if fails([first, index])]
    suspects = [first] if clashing == others else clashing
    if len(suspects) != 1 or fails([index for index in batch if index not in suspects]):
        return []
    return suspects


def _wrap(original: Callable[..., None], wrapper: Any, /, *args: Any, **kwargs: Any) -> None:
    """In the worker. The wrapper is pickled with its attributes."""
    original(wrapper, *args, **kwargs)
    error = sys.exc_info()[1]
    vars(wrapper)[_SAMPLE] = None if error is None else sample_of(error)


def _reraise(original: Callable[..., None], wrapper: Any) -> None:
    try:
        original(wrapper)
    except Exception as error:
        vars(error)[_SAMPLE] = vars(wrapper).get(_SAMPLE)
        vars(error)[_UNHOOKED] = _SAMPLE not in vars(wrapper)
        raise


def install(patches: Patches, rank: RankContext) -> None:
    patches.around("_utils.fetch._MapDatasetFetcher.fetch", partial(_fetch, not rank.settings.observe))
    patches.around("ExceptionWrapper.__init__", _wrap)
    patches.around("ExceptionWrapper.reraise", _reraise)
