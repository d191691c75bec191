"""File locks, and what to tell the user on a file system that has none.

NFS implements flock as a byte-range lock: a shared lock needs a file opened for reading, an exclusive lock a file
opened for writing, and a lock on a directory is not seen by other machines.
"""

import errno
import fcntl
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core.errors import UsageError

ADVICE: Final = "mount it with locks (NFS: `local_lock=none`, Lustre: `flock`), or use --run-dir"
_UNSUPPORTED: Final = frozenset({errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP, 524})
"""524 is the kernel's internal ENOTSUPP, which some cluster file systems return."""


class NoLocksError(UsageError):
    """The file system does not support locks."""


def lock(handle: int, operation: int, path: Path) -> None:
    """flock, with `path` for the message. Raises NoLocksError, or BlockingIOError for a held lock with LOCK_NB."""
    try:
        fcntl.flock(handle, operation)
    except OSError as error:
        if error.errno in _UNSUPPORTED:
            raise NoLocksError(f"the file system of {path} has no file locks ({error.strerror})", ADVICE) from error
        raise


def lock_within(handle: int, operation: int, path: Path, seconds: float) -> None:
    """Like `lock`, but raises BlockingIOError once the holder has kept the lock for `seconds`."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        with suppress(BlockingIOError):
            return lock(handle, operation | fcntl.LOCK_NB, path)
        time.sleep(0.005)
    return lock(handle, operation | fcntl.LOCK_NB, path)


def close(handle: int) -> None:
    """Close a file that was opened only to be locked. That releases the lock even if it fails.

    rclone lets an existing file be opened for writing, and refuses it only at the close.
    """
    with suppress(OSError):
        os.close(handle)
