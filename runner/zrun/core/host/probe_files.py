"""Temporary files that find out how a file system behaves, and leave nothing behind.

Python's own leave files on a mounted bucket. rclone stores an open file again after its deletion, and stores an empty
one only some time after its close. So a file here gets content, is closed, and is deleted last.
"""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


@contextmanager
def named_probe(folder: Path) -> Iterator[tuple[int, Path]]:
    """Yield the descriptor and the path of a new file, which is created with mode 0600. Raises OSError."""
    handle, name = tempfile.mkstemp(prefix=".zrun-probe-", dir=folder)
    try:
        yield handle, Path(name)
    finally:
        with suppress(OSError):
            os.write(handle, b"\n")
        with suppress(OSError):
            os.close(handle)
        with suppress(OSError):
            Path(name).unlink()


@contextmanager
def unnamed_probe(folder: Path) -> Iterator[int]:
    """Yield the descriptor of a new file that not even a kill leaves behind. Raises OSError."""
    try:
        handle = os.open(folder, os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o600)
    except OSError:  # most network file systems lack O_TMPFILE
        handle = None

    if handle is None:
        with named_probe(folder) as (handle, path):
            with suppress(OSError):
                path.unlink()
            yield handle
    else:
        try:
            yield handle
        finally:
            os.close(handle)


def stat_new_file(folder: Path) -> os.stat_result:
    """Return the status that a new file with mode 0600 gets in `folder`. Raises OSError."""
    with unnamed_probe(folder) as handle:
        return os.fstat(handle)


def has_fixed_modes(folder: Path) -> bool:
    """Whether other users get access to a file that is created as private, as on SMB. Raises OSError."""
    return bool(stat_new_file(folder).st_mode & 0o077)
