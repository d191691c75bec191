"""Keeps "could not read" apart from "is not there".

`os.path.exists` and `zipfile.is_zipfile` answer "no" after any error, and so do `Path.exists` and `Path.glob` in newer
versions of Python. Code that decides what a job resumes from uses the functions here, which raise instead.
"""

import os
import stat
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, TypeVar

from zrun.core.errors import StoreError, UnreadableError

_T = TypeVar("_T")

ABSENT: Final = (FileNotFoundError, NotADirectoryError, IsADirectoryError)
"""The errors with which working storage answers that there is no such file."""
PAUSE_S: Final = 1.0
"""The delay before a retry, in which a network file system may reconnect."""
_ZIP_END: Final = b"PK\x05\x06"
_ZIP_END_BYTES: Final = 22
_ZIP_COMMENT_BYTES: Final = 1 << 16


def retry(operation: Callable[[], _T]) -> _T:
    """Call `operation`, and once more after an error of the storage. Raises OSError."""
    try:
        return operation()
    except ABSENT:
        raise
    except StoreError:  # an object store has had its retries
        raise
    except OSError:
        time.sleep(PAUSE_S)
    return operation()


def read_or_fail_attempt(subject: object, read: Callable[[], _T]) -> _T:
    """Like `retry`, for a read on which a resume depends. Never use it while a job trains.

    Raises:
        UnreadableError: If the storage fails twice. That ends the attempt, and names the `subject`.
        OSError: One of ABSENT.

    """
    try:
        return retry(read)
    except ABSENT:
        raise
    except OSError as error:
        raise UnreadableError(f"{subject} could not be read: {error}") from None


def find_status(path: Path, *, follow_links: bool = True) -> os.stat_result | None:
    """Return None if nothing is at `path`. Raises OSError."""
    try:
        return path.stat(follow_symlinks=follow_links)
    except ABSENT:
        return None


def exists(path: Path, *, follow_links: bool = True) -> bool:
    """Whether anything is at `path`. Raises OSError if the storage cannot tell."""
    return find_status(path, follow_links=follow_links) is not None


def is_folder(path: Path) -> bool:
    """Whether `path` is a folder. Raises OSError if the storage cannot tell."""
    status = find_status(path)
    return status is not None and stat.S_ISDIR(status.st_mode)


def list_folder(folder: Path) -> list[Path]:
    """Return the sorted entries, or none if there is no such folder. Raises OSError."""
    try:
        return sorted(folder.iterdir())
    except ABSENT:
        return []


def is_complete_zip(path: Path) -> bool:
    """Return whether the file has the record that ends a zip archive. Raises OSError.

    torch.save writes such an archive, and that record last. Only a comment of up to 64 KiB may follow it.
    """
    with path.open("rb") as file:
        size = file.seek(0, os.SEEK_END)
        file.seek(max(0, size - _ZIP_END_BYTES - _ZIP_COMMENT_BYTES))
        tail = file.read()
    return 0 <= tail.find(_ZIP_END) <= len(tail) - _ZIP_END_BYTES
