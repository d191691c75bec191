"""Finds the line to which an error report points: the innermost one in the user's own code, as in `train.py:42`."""

import sys
from collections.abc import Iterator
from pathlib import Path
from types import TracebackType
from typing import Final

import zrun.core
from zrun.core.diagnosis import user_code
from zrun.core.diagnosis.user_code import UserCode
from zrun.core.errors import message_of
from zrun.watch.errors import remote

_ZRUN_DIRS: Final = tuple(
    user_code.folder(Path(package).parent) for package in (*zrun.core.__path__, str(Path(__file__).parents[1]))
)
"""The folders of the package `zrun`. A source checkout has two: one with `core`, and one with this file's `watch`."""


def where(errors: list[BaseException]) -> str | None:
    """Return file:line for a chain of exceptions: the innermost user frame of the first exception that has one."""
    for error in errors:
        frames = [*_frames(error.__traceback__), *_remote_frames(error)]
        # A file with a syntax error has never run, so it is not in the traceback.
        if isinstance(error, SyntaxError) and error.filename:
            frames.append((error.filename, error.lineno or 0))
        if location := user_line(frames):
            return location

    # No frame is the user's, so point at the innermost library frame.
    non_zrun_frames = [frame for frame in _frames(errors[0].__traceback__) if not frame[0].startswith(_ZRUN_DIRS)]
    return _format_location(non_zrun_frames[-1]) if non_zrun_frames else None


def user_line(frames: list[tuple[str, int]]) -> str | None:
    """Return file:line of the innermost user frame. `frames` are ordered outermost first."""
    script = getattr(sys.modules.get("__main__"), "__file__", None)
    classifier = UserCode((user_code.folder(Path(script).parent),) if script else (), _ZRUN_DIRS)
    frame = classifier.innermost(frames)
    return None if frame is None else _format_location(frame)


def _frames(trace: TracebackType | None) -> Iterator[tuple[str, int]]:
    while trace is not None:
        yield trace.tb_frame.f_code.co_filename, trace.tb_lineno
        trace = trace.tb_next


def _remote_frames(error: BaseException) -> list[tuple[str, int]]:
    """Return the frames of another process in which the error was first raised. They arrive only as text."""
    # A process pool puts its worker's traceback into the `__cause__`.
    if error.__cause__ is not None and remote.carries_text(error.__cause__):
        return remote.frames_in(message_of(error.__cause__))
    # A DataLoader and mp.spawn put it into the error's own message.
    failure = remote.reraised_failure(error)
    return failure.frames if failure else []


def _format_location(place: tuple[str, int]) -> str:
    try:
        return user_code.format_location(place, Path.cwd())
    except OSError:  # the working directory was removed
        return f"{place[0]}:{place[1]}"
