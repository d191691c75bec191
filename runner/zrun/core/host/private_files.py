"""Creates files and directories with mode 0600 and 0700, without changing the umask that ranks inherit.

Jobs can write to their run directory, and its reader may have more privileges than they do. `open_plain` therefore does
not follow symlinks or block on FIFOs.
"""

import errno
import os
import stat
from contextlib import suppress
from pathlib import Path


def make_folder(folder: Path, *, mode: int = 0o700) -> None:
    """Create a directory and its missing parents with `mode`. Existing ones are unchanged. Raises OSError."""
    missing: list[Path] = []
    ancestor = folder
    while not ancestor.exists():
        missing.append(ancestor)
        ancestor = ancestor.parent
    for path in reversed(missing):
        path.mkdir(mode=mode, exist_ok=True)
    if not missing and not folder.is_dir():
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(folder))


def make_unversioned_folder(folder: Path) -> None:
    """Create a directory that git ignores, because it will hold a token and expanded variables. Raises OSError."""
    make_folder(folder)
    if not (folder / ".gitignore").exists():
        write_text(folder / ".gitignore", "*\n")


def open_plain(path: Path) -> int:
    """Open a regular file for reading and return its descriptor. Raises OSError for any other kind of file."""
    handle = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    if not stat.S_ISREG(os.fstat(handle).st_mode):
        os.close(handle)
        raise FileNotFoundError(f"{path} is not a regular file")
    return handle


def read_plain(path: Path) -> str:
    """Return the text of a regular file. Raises OSError."""
    with os.fdopen(open_plain(path), encoding="utf-8", errors="replace") as file:
        return file.read()


def open_append(path: Path) -> int:
    """Open a file for appending, creating it with mode 0600. Raises OSError."""
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)


def append_lines(path: Path, lines: bytes) -> int:
    """Append lines, normally in one write(2), so that a kill cuts off at most one of them.

    If the file ends in such a partial line, a newline is added first. Returns the file's new size. Raises OSError.
    """
    flags = os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW | os.O_CLOEXEC  # a job may have put a link there
    handle = os.open(path, flags, 0o600)
    try:
        size = os.fstat(handle).st_size
        ends_in_partial_line = size > 0 and os.pread(handle, 1, size - 1) != b"\n"
        text = b"\n" + lines if ends_in_partial_line else lines
        size += len(text)
        while text:  # a nearly full disk gives a short write, and the error only on the next call
            text = text[os.write(handle, text) :]
    finally:
        os.close(handle)
    return size


def identify_file(descriptor: int) -> tuple[int, int] | None:
    """Return (device, inode), or None if closed. Detects a descriptor that the script has closed and reused."""
    try:
        status = os.fstat(descriptor)
    except OSError:
        return None
    return status.st_dev, status.st_ino


class KeptFile:
    """A descriptor that a rank keeps while the script runs. The script may close it, and reuse its number."""

    def __init__(self, descriptor: int = -1) -> None:
        self.descriptor = descriptor
        self._identity = identify_file(descriptor)

    def is_open(self) -> bool:
        """Return whether the descriptor still refers to the same file."""
        return self._identity is not None and identify_file(self.descriptor) == self._identity

    def close(self) -> None:
        """Close the descriptor, unless the script has closed it, and perhaps reused its number for another file."""
        if self.is_open():
            with suppress(OSError):
                os.close(self.descriptor)
        self._identity = None


def write_text(path: Path, text: str) -> None:
    """Overwrite a file non-atomically. It must have no concurrent readers. Raises OSError."""
    handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    with os.fdopen(handle, "w", encoding="utf-8", errors="backslashreplace") as file:
        file.write(text)
