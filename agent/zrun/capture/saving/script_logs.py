"""Flushes the log and metrics files that a captured script keeps open, so that a killed rank leaves no gap in them.

A resumed job does not repeat the steps whose rows were still buffered. Files are therefore flushed at the end of each
step and phase, and by the watcher thread while the training thread is blocked.

To find the files, this module wraps `open`. An audit hook would not do: it gets the path but not the file object, and
finding that would take a scan of the whole heap. A script can tell the wrapper from the built-in function, so no job
gets it without `checkpoint.capture_loop`.
"""

import functools
import io
import os
import stat
import threading
import weakref
from collections.abc import Callable
from typing import Any

from zrun.core.guard import Guard
from zrun.core.hooks import dynamo
from zrun.core.hooks.patches import acquire
from zrun.restart.script_saves import hooks
from zrun.watch.process.file_events import FileEvent, Operation
from zrun.watch.rank.context import RankContext

_installed: "list[ScriptLogs]" = []


class ScriptLogs:
    """Tracks regular files that are open for writing text or for appending. Binary saves are left alone."""

    def __init__(self) -> None:
        self._buffers: dict[int, weakref.ref[Any]] = {}
        """The binary buffer of each tracked file, by its descriptor."""
        self.lock = threading.RLock()
        """Held during a flush, so that a forked child does not inherit a locked file."""

    def track_opened_file(self, file: Any) -> None:
        is_text = isinstance(file, io.TextIOWrapper)
        buffer = file.buffer if is_text else file
        if not isinstance(buffer, io.BufferedWriter | io.BufferedRandom):
            return  # it is read-only or unbuffered, so there is nothing to flush
        may_be_log = is_text or "a" in buffer.mode
        if not may_be_log:
            return

        # Pipes and terminals are left out, since flushing one may block until someone reads it.
        if stat.S_ISREG(os.fstat(buffer.fileno()).st_mode):
            if is_text:
                # Only the binary buffer may be flushed from another thread, so all text must go straight to it.
                file.reconfigure(write_through=True)
            self._buffers[buffer.fileno()] = weakref.ref(buffer)
            hooks.report(FileEvent(Operation.LOG_OPENED, str(buffer.name), buffer=buffer))

    def buffers(self) -> list[Any]:
        alive = (reference() for reference in list(self._buffers.values()))
        return [buffer for buffer in alive if buffer is not None and not buffer.closed]

    def poll(self, at_boundary: bool) -> None:
        """Flush the files. The training thread (`at_boundary`) waits for the lock, and the watcher skips its turn."""
        if not self._buffers or not self.lock.acquire(blocking=at_boundary):
            return
        try:
            for reference in list(self._buffers.values()):
                try:
                    if (buffer := reference()) is not None and not buffer.closed:
                        buffer.flush()
                except (OSError, ValueError, RuntimeError):
                    pass  # closed or in use; after a write error, the script's own flush raises it again
        finally:
            self.lock.release()


class _Open:
    """Replaces `open`. Like a built-in function, it does not become a method when a class stores it."""

    def __init__(self, rank: RankContext, logs: ScriptLogs, original: Callable[..., Any]) -> None:
        self._open = original
        self._opened = dynamo.hide_from_compiler(Guard("flushing of log files", rank.warn).wrap(logs.track_opened_file))
        functools.update_wrapper(self, self._open)
        self.__module__ = "builtins"

    @dynamo.never_compile_frame
    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        try:
            file = self._open(*args, **kwargs)
        except BaseException as error:
            if error.__traceback__ is not None:
                error.__traceback__ = error.__traceback__.tb_next  # hide this frame
            raise
        self._opened(file)
        return file

    def __reduce__(self) -> str:
        """Pickle this object by name, as `builtins.open`."""
        return "open"


def open_buffers() -> list[Any]:
    """Return the binary buffers of the files that are open now."""
    return [buffer for logs in _installed for buffer in logs.buffers()]


def install(rank: RankContext) -> None:
    if (patches := acquire("log-flushing")) is None:
        return
    logs = ScriptLogs()
    _installed[:] = [logs]
    patches.replace("open", functools.partial(_Open, rank, logs))
    os.register_at_fork(before=logs.lock.acquire, after_in_parent=logs.lock.release, after_in_child=logs.lock.release)
    rank.step_pollers.append(logs.poll)
