"""Connects a rank's failure to a leak or a shortage that explains it.

A rank that runs out of memory, files or /dev/shm fails at an arbitrary line, often with a misleading error. So
`blame_growth` compares the error with the symptoms of each resource that was near its limit (growth/).

For example, a loader worker that has used up its open files makes the rank raise "received 0 items of ancdata". The
failure then gets the limit and the leak that led to it, a `Growth`, and no longer names the batch as a suspect.
"""

import re
from dataclasses import replace
from typing import Any, Final, TypedDict

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.diagnosis.growth import Growth, Resource

_NO_MEMORY: Final = r"MemoryError|(?:can't|cannot|unable to) allocate|bad_alloc|out of memory|failed to map segment"
_SHM_NO_SPACE: Final = r"(?:/dev/shm|</torch_|shared memory).*no space left"
_WORKER_BUS_ERROR: Final = r"DataLoader worker.*bus error|insufficient shared memory"
"""torch blames shared memory for every bus error in a worker, but a truncated mapped file causes them too."""
_SMALL_SHM_BYTES: Final = 1 << 30
_SYMPTOMS: Final = {
    Resource.OPEN_FILES: r"too many open files|\bEMFILE\b|received 0 items of ancdata",
    Resource.SHM: rf"bus error|SIGBUS|{_SHM_NO_SPACE}|{_WORKER_BUS_ERROR}",
    Resource.HOST_MEMORY: _NO_MEMORY,
    Resource.ADDRESS_SPACE: rf"{_NO_MEMORY}|can't start new thread",
    Resource.MAPPINGS: rf"{_NO_MEMORY}|can't start new thread",
}
_KILLED: Final = re.compile(r"SIGKILL|killed by signal: Killed|exited unexpectedly")
"""A kill that the kernel has not counted as an OOM kill may still be for memory: by Slurm, earlyoom or systemd-oomd."""
_DISGUISED: Final = frozenset({Resource.OPEN_FILES, Resource.SHM, Resource.ADDRESS_SPACE, Resource.MAPPINGS})
"""A lack of these resources can look like any error, or like a hang if a loader worker cannot send its batch."""


class Shortages(TypedDict, total=False):
    """What the agent knew about a rank's resources when it failed. Error reports carry it, so it is plain data."""

    suspects: list[dict[str, Any]]
    """The fields of each Growth that was near its limit."""
    open_files_limit: int
    shm_bytes: int
    """The size of /dev/shm."""
    workers_bytes: int
    """The most host memory that the rank's loader workers have held."""


def blame_growth(failure: Failure, shortages: Shortages) -> Failure:
    """Add the shortages that explain the failure. If there is one, remove the blame on the data that was being read."""
    if (limit := shortages.get("open_files_limit")) and _lacks(Resource.OPEN_FILES, failure):
        failure = replace(_without_data_blame(failure), open_files_limit=limit)
    if (size := shortages.get("shm_bytes")) and _is_caused_by_shm(failure, size):
        failure = replace(_without_data_blame(failure), measurements={**failure.measurements, "shm_bytes": size})
    if held := shortages.get("workers_bytes"):  # only a measurement, which leaves the blame as it is
        failure = replace(failure, measurements={**failure.measurements, "workers_bytes": held})

    suspects = map(Growth.from_dict, shortages.get("suspects", ()))
    growth = next((suspect for suspect in suspects if _explains(suspect, failure)), None)
    return failure if growth is None else replace(_without_data_blame(failure), growth=growth)


def _without_data_blame(failure: Failure) -> Failure:
    """Remove the fields that blame a batch, a sample or the storage from which they were read."""
    return replace(failure, batch=None, sample=None, failed_read=None, outage=None)


def _is_caused_by_shm(failure: Failure, shm_bytes: int) -> bool:
    """Whether a lack of space in /dev/shm explains the failure. The roomier it is, the fewer symptoms count."""
    if _is_shm_full(failure):
        symptoms = _SYMPTOMS[Resource.SHM]  # any bus error counts
    elif shm_bytes <= _SMALL_SHM_BYTES:  # such as Docker's default of 64 MiB, which may have been full a moment ago
        symptoms = f"{_SHM_NO_SPACE}|{_WORKER_BUS_ERROR}"
    else:
        symptoms = _SHM_NO_SPACE
    return bool(re.search(symptoms, _text_of(failure), re.IGNORECASE))


def _is_shm_full(failure: Failure) -> bool:
    """Whether /dev/shm was among the file systems that were found full at the failure."""
    return any(disk.startswith("/dev/shm ") for disk in failure.full_disks)  # noqa: S108


def _lacks(resource: Resource, failure: Failure) -> bool:
    """Whether the failure itself says that this resource, or one with the same symptom, has run out."""
    if resource is Resource.GPU_MEMORY:
        return failure.code == ErrorCode.DEVICE_OOM
    if failure.code == ErrorCode.DEVICE_OOM:
        return False  # its text, "out of memory", would match the symptoms of host memory
    if failure.kind is FailureKind.OOM and resource is Resource.HOST_MEMORY:
        return True
    if resource is Resource.SHM and _is_shm_full(failure):
        return True
    return bool(re.search(_SYMPTOMS[resource], _text_of(failure), re.IGNORECASE))


def _explains(growth: Growth, failure: Failure) -> bool:
    """Whether this growth can have caused the failure. It is `exhausted` if it has reached its limit."""
    if failure.kind in {FailureKind.PREEMPTED, FailureKind.EARLY}:  # EARLY is an exit with code 0
        return False
    if growth.exhausted and growth.resource in _DISGUISED:
        return True

    # The remaining checks look at how the rank died, which says nothing if zrun has ended it, as after a hang.
    if failure.kind is FailureKind.ENDED_BY_US:
        return False
    if growth.exhausted and growth.resource is Resource.HOST_MEMORY and _KILLED.search(_text_of(failure)):
        return True
    return _lacks(growth.resource, failure)


def _text_of(failure: Failure) -> str:
    """Return the text to search for symptoms: the exception, or else the signal and the end of the rank's output."""
    parts = [failure.exception, failure.message] if failure.exception else [failure.signal, *failure.last_lines[-8:]]
    return " ".join(filter(None, parts))
