"""Examines the stack to tell whose code opens a file. Call it from the listener."""

import sys
from collections.abc import Iterator
from types import FrameType
from typing import Final

from zrun.restart.inputs.selection import absolute
from zrun.watch.process import own_modules

_OPENERS: Final = ("zrun.", "torch._dynamo.", "pathlib")
"""The modules whose frames lie between the code that opens a file and the listener."""
_HOOKS: Final = (
    "zrun.restart.inputs.",
    "zrun.watch.process.file_stream",
    "zrun.core.hooks.",
    "zrun.core.guard",
    "zrun.capture.",
)
"""Those of them that open a file for the script, and not for zrun."""


def _list_frames() -> Iterator[tuple[str, FrameType]]:
    """Yield each frame with the name of its module, the innermost first."""
    frame: FrameType | None = sys._getframe(1)  # noqa: SLF001
    while frame is not None:
        yield str(frame.f_globals.get("__name__")), frame
        frame = frame.f_back


def find_opener() -> str | None:
    """Return the name of the module whose code opens the file."""
    return next((module for module, _ in _list_frames() if not module.startswith(_OPENERS)), None)


def find_site() -> int:
    """Return a number that identifies the line which opens the file, together with the lines that have called it."""
    # zrun's own wrappers come and go.
    lines = [(module, frame.f_lineno) for module, frame in _list_frames() if not module.startswith(_OPENERS)]
    return hash(tuple(lines))


def is_library() -> bool:
    """Whether an installed package opens the file. The standard library, such as `codecs`, acts for its caller."""
    for module, frame in _list_frames():
        file = frame.f_globals.get("__file__")
        if not module.startswith(_OPENERS):
            if isinstance(file, str) and own_modules.is_user_file(absolute(file)):
                return False
            if module.partition(".")[0] not in sys.stdlib_module_names:
                return isinstance(file, str)  # code without a file, as of `python -c`, is the user's
    return False


def is_zrun() -> bool:
    """Whether zrun reads the file for itself, such as the manifest of another run's checkpoint."""
    for module, _ in _list_frames():
        if not module.startswith(_OPENERS):
            return False
        if module.startswith("zrun.") and not module.startswith(_HOOKS):
            return True
    return False
