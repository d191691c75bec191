"""Tells an exit that a command has chosen from one that reports an error. Only the first kind is passed on."""

from collections.abc import Sequence
from typing import Final

_USAGE_STATUS: Final = 2


def is_chosen(errors: Sequence[BaseException], status: int, *, has_stepped: bool) -> bool:
    """Return whether the exit at the end of this chain of exceptions was made outside any exception handler.

    An exception that only carries the status is an exit itself, as click's and Typer's are. And parsers refuse a
    command line from within their own handlers, with the status that is the convention for that.
    """
    if not isinstance(errors[-1], SystemExit):
        return False
    if status == _USAGE_STATUS and not has_stepped:
        return True
    return all(isinstance(error, SystemExit) or getattr(error, "exit_code", None) == status for error in errors)
