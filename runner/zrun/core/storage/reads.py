"""Keeps "could not read" apart from "is not there".

`os.path.exists` and `zipfile.is_zipfile` answer "no" after any error. So do `Path.glob` and `Path.rglob` since Python
3.13, and `Path.exists`, `is_file`, `is_dir` and `is_symlink` since 3.14. Code that decides what a job resumes from, or
what may be deleted or replaced, uses the functions here, which raise instead.
"""

import errno
import os
import stat
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final, TypeVar

from zrun.core.errors import StoreError, UnreadableError

_T = TypeVar("_T")

ABSENT: Final = (FileNotFoundError, NotADirectoryError, IsADirectoryError)
"""The errors with which working storage answers that there is no such file."""
PAUSE_S: Final = 1.0
"""The delay before a retry, in which a network file system may reconnect."""
_is_retrying: Final = ContextVar("is_retrying", default=False)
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


@contextmanager
def retrying_lookups() -> Iterator[None]:
    """Have the functions below ask once more if the storage fails. Use it around code that cannot run twice."""
    token = _is_retrying.set(True)
    try:
        yield
    finally:
        _is_retrying.reset(token)


def _look_up(operation: Callable[[], _T]) -> _T:
    try:
        return operation()
    except OSError as error:
        # These errors are answers about the path, so the pause would only slow the caller down.
        is_answer = isinstance(error, (*ABSENT, PermissionError)) or error.errno in {errno.ELOOP, errno.ENAMETOOLONG}
        if is_answer or not _is_retrying.get():
            raise
    time.sleep(PAUSE_S)
    return operation()


def find_status(path: Path, *, follow_links: bool = True) -> os.stat_result | None:
    """Return None if nothing is at `path`. Raises OSError."""
    try:
        return _look_up(lambda: path.stat(follow_symlinks=follow_links))
    except (*ABSENT, ValueError):  # the latter for a name that no file can have
        return None
    except OSError as error:
        if error.errno == errno.ELOOP:  # like a dangling link, a loop of links leads to nothing
            return None
        raise


def exists(path: Path, *, follow_links: bool = True) -> bool:
    """Whether anything is at `path`. Raises OSError if the storage cannot tell."""
    return find_status(path, follow_links=follow_links) is not None


def may_exist(path: Path) -> bool:
    """Return False only if the storage says that nothing is at `path`."""
    try:
        return exists(path)
    except OSError:
        return True


def is_folder(path: Path) -> bool:
    """Whether `path` is a folder. Raises OSError if the storage cannot tell."""
    status = find_status(path)
    return status is not None and stat.S_ISDIR(status.st_mode)


def is_file(path: Path) -> bool:
    """Whether `path` is a regular file. Raises OSError if the storage cannot tell."""
    status = find_status(path)
    return status is not None and stat.S_ISREG(status.st_mode)


def is_link(path: Path) -> bool:
    """Whether `path` is a symbolic link. Raises OSError if the storage cannot tell."""
    status = find_status(path, follow_links=False)
    return status is not None and stat.S_ISLNK(status.st_mode)


def check_readable(path: Path) -> None:
    """Raise OSError unless the file or folder can be opened, or is known not to exist."""
    with suppress(*ABSENT):
        os.close(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC))


def list_folder(folder: Path) -> list[Path]:
    """Return the sorted entries, or none if there is no such folder. Raises OSError."""
    try:
        return _look_up(lambda: sorted(folder.iterdir()))
    except ABSENT:
        return []


def glob(folder: Path, pattern: str) -> Iterator[Path]:
    """Like `Path.glob` for a pattern without a final `**`. Raises OSError, except for a folder that is forbidden."""
    name, _, rest = pattern.partition("/")
    if name == "**":
        matches = [folder, *(path for path in walk(folder) if is_folder(path) and not is_link(path))]
    elif any(wildcard in name for wildcard in "*?["):
        matches = [folder / entry.name for entry in _scan(folder) if fnmatchcase(entry.name, name)]
    else:
        try:
            matches = [folder / name] if exists(folder / name, follow_links=False) else []
        except PermissionError:
            matches = []

    for path in matches:
        yield from glob(path, rest) if rest else [path]


def walk(folder: Path) -> Iterator[Path]:
    """Like `Path.rglob("*")`, which enters no link. Raises OSError, except for a folder that is forbidden."""
    entries = _scan(folder)
    yield from (folder / entry.name for entry in entries)
    for entry in entries:
        if entry.is_dir(follow_symlinks=False):
            yield from walk(folder / entry.name)


def _scan(folder: Path) -> list[os.DirEntry[str]]:
    try:
        with _look_up(lambda: os.scandir(folder)) as entries:
            return list(entries)
    except (*ABSENT, PermissionError):  # a search comes across `lost+found`, and the runs of other users
        return []
    except OSError as error:
        if error.errno == errno.ELOOP:
            return []
        raise


def is_complete_zip(path: Path) -> bool:
    """Return whether the file has the record that ends a zip archive. Raises OSError.

    torch.save writes such an archive, and that record last. Only a comment of up to 64 KiB may follow it.
    """
    with path.open("rb") as file:
        size = file.seek(0, os.SEEK_END)
        file.seek(max(0, size - _ZIP_END_BYTES - _ZIP_COMMENT_BYTES))
        tail = file.read()
    return 0 <= tail.find(_ZIP_END) <= len(tail) - _ZIP_END_BYTES
