"""Finds, awaits and ends the process that writes a rank's copy at a fault after the rank itself has been killed.

The writer holds a POSIX lock on the rank's page. The kernel names the holder of such a lock and releases it when the
holder dies, so no message is needed and none can be stale. The lock is not on the slot, because closing any descriptor
of a file releases it. Standard library only.
"""

import fcntl
import os
import signal
import struct
import time
from collections.abc import Callable
from typing import Final

from zrun.core.host import syscalls
from zrun.core.ipc.snapshots import PAGE, list_snapshot_files

LONGEST_S: Final = 60.0
"""The time allowed for a copy at a fault."""
_DYING_S: Final = 10.0
_POLL_S: Final = 0.01
_FLOCK: Final = struct.Struct("hhqqi4x")
"""struct flock: type, whence, start, length, pid."""


def become_writer(page: str) -> None:
    """Hold the lock until this process exits. Raises OSError."""
    fcntl.lockf(os.open(page, os.O_RDWR), fcntl.LOCK_EX | fcntl.LOCK_NB)


def find_writer(page: str) -> int:
    """Return the pid of the writer, or 0 if there is none."""
    try:
        with open(page, "rb") as file:  # noqa: PTH123 - the path is a string
            found = fcntl.fcntl(file, fcntl.F_GETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
    except OSError:
        return 0
    kind, _, _, _, pid = _FLOCK.unpack(found)
    return 0 if kind == fcntl.F_UNLCK else int(pid)


def end_writer(page: str) -> None:
    """Kill the writer, if any, and wait until it can write no more."""
    if pid := find_writer(page):
        syscalls.send_signal(pid, signal.SIGKILL, lambda: find_writer(page) == pid)
        _wait(page, time.monotonic() + _DYING_S, lambda: None)


def await_writers(folder: str, waiting: Callable[[], None], within_s: float = LONGEST_S) -> None:
    """Return once nothing writes to the files in a shim's /proc/PID/fd. A late writer is killed before it seals."""
    until = time.monotonic() + within_s
    for page in (kinds[PAGE] for kinds in list_snapshot_files(folder).values() if PAGE in kinds):
        _wait(page, until, waiting)
        end_writer(page)


def _wait(page: str, until: float, waiting: Callable[[], None]) -> None:
    while find_writer(page) and time.monotonic() < until:
        waiting()
        time.sleep(_POLL_S)
