"""Protects checkpoints from deletion during a read. Readers lock the manifest shared, deleters exclusively.

The kernel releases a dead reader's lock, so locks never go stale. No file is written, so read-only mounts work. File
systems without locks (some NFS and Lustre mounts) get no protection.
"""

import contextlib
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from zrun.core.host import locks
from zrun.core.storage.protocol import MANIFEST

_TIMEOUT_S: Final = 1.0
"""An exclusive lock lasts microseconds. After this time its holder is presumed stopped, and the read proceeds."""


@contextlib.contextmanager
def lock_shared(folder: Path) -> Iterator[int]:
    """Hold a read lock on `folder` and yield its descriptor, which survives a rename.

    Raises OSError, or FileNotFoundError if the checkpoint is gone.
    """
    folder_fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        manifest_fd = os.open(MANIFEST, os.O_RDONLY | os.O_CLOEXEC, dir_fd=folder_fd)
        try:
            with contextlib.suppress(OSError, locks.NoLocksError):
                locks.lock_within(manifest_fd, fcntl.LOCK_SH, folder, _TIMEOUT_S)
            # A deleter releases its lock only after renaming the directory.
            if not os.path.samestat(folder.stat(), os.fstat(folder_fd)):
                raise FileNotFoundError(f"{folder} was replaced just now")
            yield folder_fd
        finally:
            locks.close(manifest_fd)
    finally:
        os.close(folder_fd)


@contextlib.contextmanager
def lock_exclusive(folder: Path) -> Iterator[bool]:
    """Try to lock `folder` exclusively, and yield False if it has a reader. Does not raise OSError."""
    manifest_fd = _open_for_locking(folder / MANIFEST)
    if manifest_fd is None:
        yield True  # without a manifest there are no readers
        return
    try:
        yield _try_exclusive_lock(manifest_fd)
    finally:
        locks.close(manifest_fd)


def being_read(folder: Path) -> bool:
    """Whether any process holds a read lock."""
    with lock_exclusive(folder) as free:
        return not free


def _open_for_locking(path: Path) -> int | None:
    """Open for writing if permitted, which NFS requires for an exclusive lock."""
    for mode in (os.O_RDWR, os.O_RDONLY):
        with contextlib.suppress(OSError):
            return os.open(path, mode | os.O_CLOEXEC)
    return None


def _try_exclusive_lock(manifest: int) -> bool:
    """Try for the exclusive lock, and return False only if it is held. A file system without locks gives True."""
    try:
        fcntl.flock(manifest, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:
        return True
    return True
