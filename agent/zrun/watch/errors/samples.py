"""Keeps on an exception which of a dataset's samples has caused it, for the error report.

Each fact is an attribute of the exception. Its type and message stay as they are.

The hooks on torch's loader mark a sample that raises. If a whole batch fails, finding the sample takes a search, which
is slow and may change the script's objects. So `defer_until_fatal` leaves that search on the exception as a *task*, and
`run_deferred_tasks` runs it once the exception is known to end the script.
"""

import threading
from collections.abc import Callable
from contextlib import suppress
from operator import index as as_index
from typing import Any, Final

from zrun.core.batches.bad_samples import FailedRead

SAMPLE_ATTRIBUTE: Final = "_zrun_sample"
BATCH_ATTRIBUTE: Final = "_zrun_batch"
_TASKS_ATTRIBUTE: Final = "_zrun_postponed"
_READ_ATTRIBUTE: Final = "_zrun_failed_read"

_MAX_SAMPLE_CHARACTERS: Final = 100
_tasks_lock: Final = threading.RLock()
"""The watcher thread may be running the tasks when the main thread comes to its final report."""

replaced: Final[set[str]] = set()
"""The indices of known bad samples that this process has taken out of its batches."""


def mark(error: BaseException, index: Any) -> None:
    """Name `index` as the sample that has raised."""
    # An index such as `tensor(7)` becomes "7". Any other, such as a string key, is shown as it prints.
    numbers = [] if is_batch(index) else as_numbers(index)
    vars(error)[SAMPLE_ATTRIBUTE] = str(numbers[0] if numbers else index)[:_MAX_SAMPLE_CHARACTERS]


def clear_attributes(error: BaseException) -> None:
    for name in (SAMPLE_ATTRIBUTE, BATCH_ATTRIBUTE, _READ_ATTRIBUTE, _TASKS_ATTRIBUTE):
        vars(error).pop(name, None)


def sample_of(error: BaseException) -> str | None:
    sample: str | None = vars(error).get(SAMPLE_ATTRIBUTE)
    return sample


def index_of(error: BaseException) -> int | None:
    """Return the sample of `error`, if its index is a number."""
    sample = sample_of(error)
    return int(sample) if sample is not None and sample.isdecimal() else None


def batch_of(error: BaseException) -> list[int] | None:
    """Return the indices of a batch that has raised as a whole."""
    indices: list[int] | None = vars(error).get(BATCH_ATTRIBUTE)
    return indices


def is_from_dataset(error: BaseException) -> bool:
    """Return whether loading or collating has raised it, and not the loader itself."""
    return sample_of(error) is not None or batch_of(error) is not None


def attach_read(error: BaseException, read: FailedRead) -> None:
    """Add what the coordinator needs to know about the read, to decide whether the sample may be replaced."""
    vars(error)[_READ_ATTRIBUTE] = read


class _DeferredTasks(list[Callable[[BaseException], None]]):
    def __reduce__(self) -> Any:
        return list, ()  # a script may pickle the exception, so the tasks are pickled as an empty list


def defer_until_fatal(error: BaseException, task: Callable[[BaseException], None]) -> None:
    """Have `task(error)` called if the error turns out to be fatal.

    The task is stored on the error, so it must not hold the error itself: that would make a reference cycle.
    """
    vars(error)[_TASKS_ATTRIBUTE] = _DeferredTasks([*vars(error).get(_TASKS_ATTRIBUTE, ()), task])


def has_postponed(errors: list[BaseException]) -> bool:
    return any(vars(error).get(_TASKS_ATTRIBUTE) for error in errors)


def run_deferred_tasks(errors: list[BaseException]) -> None:
    """Run the tasks of a fatal chain of errors. The random state is preserved, since a `finally` may save it."""
    from zrun.watch.objects.global_states import preserve_states

    with _tasks_lock:
        for error in errors:
            for task in vars(error).get(_TASKS_ATTRIBUTE, ()):
                with suppress(BaseException), preserve_states():  # nothing may replace the script's error
                    task(error)
            vars(error).pop(_TASKS_ATTRIBUTE, None)


def describe(errors: list[BaseException]) -> dict[str, Any]:
    """Return the fields of an error report for the first exception of a chain that has a sample."""
    for error in errors:
        if (sample := sample_of(error)) is not None:
            return {"sample": sample, "failed_read": vars(error).get(_READ_ATTRIBUTE)}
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
