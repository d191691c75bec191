"""zrun's exceptions, each with a hint and a command-line exit code.

The failure of a rank is represented by a `Failure` value instead (core/diagnosis/failure.py).
"""

from collections.abc import Iterable
from enum import IntEnum
from typing import TypedDict

from zrun.core.diagnosis.error_codes import ErrorCode


class Exit(IntEnum):
    """Exit codes of the command line."""

    DONE = 0
    OWN_FAILURE = 1
    """zrun itself has failed. A job that has failed gives FAILED."""
    WRONG_USE = 2
    UNREACHABLE = 3
    NOT_ALLOWED = 4
    FAILED = 100
    NOT_FINISHED = 101
    """The command has stopped waiting, but the job has not ended."""
    NOT_FOUND = 102
    STOPPED = 103
    TIMED_OUT = 104
    """The job has run out of time, as at its `max_duration`."""
    PREEMPTED = 105
    INTERRUPTED = 130


class OptionConflict(TypedDict):
    """An option beside which a script seems to refuse its resume option."""

    option: str
    restart_args: str
    """Arguments that empty it and resume, or "" if the parser takes no empty value."""


class ZrunError(Exception):
    """An error that the user can fix. `str(error)` says what happened and `hint` what to do.

    Tracebacks show both, because the traceback is all that the user sees of an error in a rank.
    """

    exit_code: Exit = Exit.OWN_FAILURE
    code: str | None = None
    """The ErrorCode of a rank that ends with this error."""
    conflict: OptionConflict | None = None

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint
        if hint:
            self.__notes__ = [f"  {hint}"]  # add_note() needs Python 3.11


class SpecError(ZrunError):
    """job.yaml is invalid. `problems` has one rendered message per error."""

    exit_code = Exit.WRONG_USE

    def __init__(self, message: str, hint: str = "", problems: tuple[str, ...] = ()) -> None:
        super().__init__(message, hint)
        self.problems = problems


class UsageError(ZrunError):
    """The command was used wrongly."""

    exit_code = Exit.WRONG_USE


class UnreachableError(ZrunError):
    """The coordinator does not answer."""

    exit_code = Exit.UNREACHABLE


class NotAllowedError(ZrunError):
    """The token is missing, wrong, or of too small a scope."""

    exit_code = Exit.NOT_ALLOWED


class NotFoundError(ZrunError):
    """No such job, attempt, rank or incident."""

    exit_code = Exit.NOT_FOUND


class ProtocolError(ZrunError):
    """A frame between agent and coordinator that this version does not understand."""


class CheckpointError(ZrunError):
    """A checkpoint that cannot be written, found, verified or loaded.

    Args:
        message: What happened.
        hint: What to do about it.
        code: A more specific ErrorCode than that of the class.
        failed_ranks: The ranks that caused an error that is raised on every rank.
        changed_keys: The `--allow-changed` keys that would accept a mismatched checkpoint.

    """

    code: str = ErrorCode.CHECKPOINT_ERROR

    def __init__(
        self,
        message: str,
        hint: str = "",
        *,
        code: str | None = None,
        failed_ranks: Iterable[int] = (),
        changed_keys: Iterable[str] = (),
    ) -> None:
        super().__init__(message, hint)
        self.code = code or self.code
        self.failed_ranks = sorted(failed_ranks)
        self.changed_keys = sorted(set(changed_keys))


class StoreError(CheckpointError, OSError):
    """An object store rejected a request or is unreachable. File-handling code can treat it as an OSError."""


class DamagedError(CheckpointError):
    """The checkpoint's data does not match its digest."""


class UnreadableError(CheckpointError):
    """The storage did not return something that a resume needs. The attempt ends, but no checkpoint is discarded."""

    def __init__(self, message: str, hint: str = "nothing is lost; try again later") -> None:
        super().__init__(message, hint)


class LoadError(CheckpointError):
    """A device or the script's code has raised while a state was loaded. The checkpoint itself may be intact."""


class BadLossError(ZrunError):
    """Raised in a rank by `data.on_bad_loss` when the loss is not finite or has spiked."""

    code = ErrorCode.BAD_LOSS


class LaunchError(ZrunError):
    """The processes of a job could not be started on this node."""


def message_of(error: BaseException) -> str:
    """Return `str(error)`, or a placeholder if that fails. Use it for exceptions that the script may have defined."""
    try:
        return str(error)
    except BaseException as formatting_error:
        return f"<{type(formatting_error).__name__} in __str__>"


def describe_error(error: BaseException) -> str:
    """Return an error's message, after its class unless it is a CheckpointError, which explains itself."""
    return str(error) if isinstance(error, CheckpointError) else f"{type(error).__name__}: {message_of(error)}"
