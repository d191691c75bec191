"""Appends to a file in the run directory again and again, with few requests to a file server."""

import os
import weakref
from contextlib import suppress
from pathlib import Path


class Appender:
    """Keeps the file open between appends, and hands each to the server as a `close` would. Use it from one thread.

    Close it once the appends pause, because some mounts of a bucket upload only closed files.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._descriptor = -1
        self._closer: weakref.finalize[[int], Appender] | None = None
        self._inode = self._size = 0
        self._is_at_line_start = True

    @property
    def is_open(self) -> bool:
        return self._closer is not None

    def open(self) -> int:
        """Return the file's size. Reopens it if someone else has changed or deleted it. Raises OSError."""
        if self.is_open:
            with suppress(OSError):
                status = self._path.lstat()
                if (status.st_ino, status.st_size) == (self._inode, self._size):
                    return self._size
            self.close()

        flags = os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW | os.O_CLOEXEC  # a job may have put a link there
        descriptor = os.open(self._path, flags, 0o600)
        try:
            status = os.fstat(descriptor)
            self._is_at_line_start = not status.st_size or os.pread(descriptor, 1, status.st_size - 1) == b"\n"
        except OSError:
            os.close(descriptor)
            raise
        self._descriptor = descriptor
        self._closer = weakref.finalize(self, os.close, descriptor)
        self._inode = status.st_ino
        self._size = status.st_size
        return self._size

    def append(self, content: bytes) -> int:
        """Append to the opened file, and return its new size. Raises OSError."""
        try:
            rest = content
            while rest:  # a nearly full disk gives a short write, and the error only on the next call
                rest = rest[os.write(self._descriptor, rest) :]
            # NFS and FUSE send their buffered data, and report its errors, whenever a descriptor is closed:
            # see `flush` in https://docs.kernel.org/filesystems/vfs.html#struct-file-operations
            os.close(os.dup(self._descriptor))
        except OSError:
            self.close()
            raise
        self._size += len(content)
        self._is_at_line_start = content.endswith(b"\n")
        return self._size

    def append_lines(self, lines: bytes) -> int:
        """Open the file, end its last line if a kill has cut that off, and append. Raises OSError."""
        self.open()
        return self.append(lines if self._is_at_line_start else b"\n" + lines)

    def close(self) -> None:
        closer = self._closer
        self._closer = None
        if closer is not None:
            with suppress(OSError):  # each append has reported its own error
                closer()
