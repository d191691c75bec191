"""Tells an exit that a command has chosen from one that reports an error. Only the first kind is passed on."""

from collections.abc import Sequence
from typing import Final

_USAGE_STATUS: Final = 2


def is_chosen(errors: Sequence[BaseException], status: int, *, has_stepped: bool) -> bool:
    """Return whether a chain of exceptions, root first, ends in a deliberate exit with `status`.

    A plain `sys.exit(3)` is deliberate. The same call inside `except ValueError` reports that error, and so is a fault.
    Two exits from an `except` clause still count as deliberate:

    - The handled exception only carries the status, as those of click and Typer do.
    - The status is 2, and no step was taken. That is how parsers such as argparse refuse a command line.
    """
    if not isinstance(errors[-1], SystemExit):
        return False
    if status == _USAGE_STATUS and not has_stepped:
        return True
    return all(isinstance(error, SystemExit) or getattr(error, "exit_code", None) == status for error in errors)
