"""Carries one rank's result or error in a save to the others, so that all go on or all raise the same error."""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.errors import CheckpointError, message_of
from zrun.core.storage.path import StoragePath
from zrun.state.disk.write_errors import DiskFullError, explain_error


class WriteOutcome(NamedTuple):
    """What a function has returned or raised. Ranks exchange JSON, so they receive it as a list of these fields."""

    returned: Any
    error_code: str = ""
    """Empty after a success."""
    message: str = ""
    hint: str = ""
    is_file_limit: bool = False


def outcome_of(act: Callable[[], Any], path: StoragePath) -> WriteOutcome:
    """Run `act`, which writes to `path`."""
    try:
        return WriteOutcome(act())
    except OSError as error:
        return _failed(explain_error(error, path))
    except CheckpointError as error:
        return _failed(error)
    except Exception as error:  # the other ranks are waiting
        return WriteOutcome("", CheckpointError.code, f"{type(error).__name__}: {message_of(error)}")


def _failed(error: CheckpointError) -> WriteOutcome:
    is_file_limit = isinstance(error, DiskFullError) and error.is_file_limit
    return WriteOutcome("", error.code, str(error), error.hint, is_file_limit)


def raise_failures(failures: Mapping[int, WriteOutcome]) -> None:
    """Raise one error for the failures of these ranks, if there are any."""
    if not failures:
        return

    # List ranks with a full disk first: the other failures may be secondary.
    with_full_disk = {rank for rank, failure in failures.items() if failure.error_code == ErrorCode.DISK_FULL}
    ranks = sorted(with_full_disk) + sorted(failures.keys() - with_full_disk)
    message = "; ".join(f"rank {rank}: {failures[rank].message}" for rank in ranks)
    first = failures[ranks[0]]
    kind = DiskFullError if with_full_disk else CheckpointError
    error = kind(message, first.hint, code=first.error_code, failed_ranks=failures)
    if isinstance(error, DiskFullError):
        error.is_file_limit = first.is_file_limit
    raise error
