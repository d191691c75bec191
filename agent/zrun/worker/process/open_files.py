"""Flushes a failed script's open files.

Python does this during teardown, but zrun does not wait for a failed rank whose exit is blocked. Files are not closed,
because exit handlers may still write to them.
"""

import contextlib
import gc
import io
import os
import stat
import threading
from typing import Any, Final

_BUFFERED: Final = frozenset({io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom})


def start_flush() -> threading.Thread:
    """Flush on a new thread, because a file system may not respond. Raises RuntimeError at the thread limit."""
    thread = threading.Thread(target=_flush_all, name="zrun-open-files", daemon=True)
    thread.start()
    return thread


def _flush_all() -> None:
    # Avoid isinstance, which reads __class__ and makes some lazy torch objects import large modules.
    files: list[Any] = [one for one in gc.get_objects() if type(one) in _BUFFERED]
    for file in files:
        with contextlib.suppress(Exception):  # closed, or a full disk
            if stat.S_ISREG(os.fstat(file.fileno()).st_mode):  # a pipe or socket could block
                file.flush()
