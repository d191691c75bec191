"""The storage backend for file systems. Readers hold a lock (zrun.core.storage.read_lock)."""

import contextlib
import os
import stat
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from zrun.core.host import atomic_files, file_system
from zrun.core.host.shared_files import FILE_MODE, make_shared_folder
from zrun.core.storage import moves, read_lock, reads
from zrun.core.storage.path import StoragePath
from zrun.core.storage.protocol import NewFile, OpenFolder, Result

BLOCK: Final = 1 << 20
"""The read size, small enough to stay in the CPU cache until it is hashed."""
_WRITTEN_AT_ONCE: Final = 4 << 20
SENT_AT_ONCE: Final = 16 << 20
"""Writeback is started after this many bytes."""


class LocalFile:
    """A file that is read by descriptor, and so is unaffected by renames."""

    def __init__(self, handle: int) -> None:
        self._handle = handle
        self.bytes = os.fstat(handle).st_size
        self.preferred_read_size = BLOCK
        if hasattr(os, "posix_fadvise"):  # read ahead while digests are computed
            os.posix_fadvise(handle, 0, 0, os.POSIX_FADV_SEQUENTIAL)

    def read_into(self, view: memoryview, at: int) -> int:
        return os.preadv(self._handle, [view], at)


class LocalFolder:
    """An open checkpoint directory. Its descriptor stays valid if the directory is renamed."""

    def __init__(self, descriptor: int, stack: ExitStack) -> None:
        self._descriptor = descriptor
        self._stack = stack
        """Holds a callback that closes each file opened so far."""

    def open(self, name: str) -> LocalFile:
        flags = os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC  # do not block if the file is a FIFO
        handle = os.open(name, flags, dir_fd=self._descriptor)
        self._stack.callback(os.close, handle)
        return LocalFile(handle)

    def close_files(self) -> None:
        self._stack.close()


class NewLocalFile:
    """A file that is being written. It sends its data to the disk as it goes, so as not to fill the page cache."""

    def __init__(self, handle: int) -> None:
        self._handle = handle
        self._size = self._size_at_writeback = 0

    def write(self, view: memoryview) -> None:
        while len(view):
            count = os.write(self._handle, view[:_WRITTEN_AT_ONCE])
            view = view[count:]
            self._size += count
            if self._size - self._size_at_writeback >= SENT_AT_ONCE:
                self._start_writeback()

    def _start_writeback(self) -> None:
        """Start writeback and drop written pages from the page cache, to leave the memory to training."""
        if hasattr(os, "posix_fadvise"):
            os.posix_fadvise(self._handle, 0, self._size, os.POSIX_FADV_DONTNEED)
        self._size_at_writeback = self._size

    def finish(self) -> None:
        os.fsync(self._handle)
        self._start_writeback()


class LocalDisk:
    """Implements Storage for a mounted file system. Operations are not retried."""

    def folders(self, place: StoragePath) -> list[str]:
        return [entry.name for entry in reads.list_folder(_path(place)) if reads.is_folder(entry)]

    def files(self, place: StoragePath) -> dict[str, int]:
        path = _path(place)
        sizes: dict[str, int] = {}
        for entry in reads.list_folder(path):
            with contextlib.suppress(FileNotFoundError):  # deleted concurrently, or a dangling symlink
                status = entry.stat()
                if stat.S_ISREG(status.st_mode):
                    sizes[entry.name] = status.st_size
        return sizes

    def exists(self, place: StoragePath) -> bool:
        return reads.exists(_path(place))

    def read(self, place: StoragePath) -> bytes:
        return _path(place).read_bytes()

    def write(self, place: StoragePath, data: bytes) -> None:
        path = _path(place)
        make_shared_folder(path.parent)
        atomic_files.write_bytes(path, data, mode=FILE_MODE)

    def create(self, place: StoragePath, data: bytes) -> bool:
        """Create a file, or raise FileExistsError. True says that no other process can have created it too."""
        path = _path(place)
        make_shared_folder(path.parent)
        atomic_files.create_exclusive(path, data, mode=FILE_MODE)
        return True

    def remove(self, place: StoragePath) -> bool:
        try:
            _path(place).unlink()
        except FileNotFoundError:
            return False
        return True

    def remove_all(self, folder: StoragePath) -> None:
        moves.remove_files(_path(folder))

    def move(self, source: StoragePath, target: StoragePath) -> None:
        path = _path(target)
        make_shared_folder(path.parent)
        moves.move(_path(source), path)

    @contextlib.contextmanager
    def new_file(self, place: StoragePath, size: int) -> Iterator[NewFile]:  # noqa: ARG002  (an object store wants the size)
        handle = os.open(_path(place), os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, FILE_MODE)
        try:
            yield NewLocalFile(handle)
        finally:
            os.close(handle)

    @contextlib.contextmanager
    def open_checkpoint(self, folder: StoragePath, sizes: Mapping[str, int] | None = None) -> Iterator[OpenFolder]:
        del sizes  # each open file knows its own
        with read_lock.lock_shared(_path(folder)) as folder_descriptor, ExitStack() as stack:
            yield LocalFolder(folder_descriptor, stack)

    def being_read(self, folder: StoragePath) -> bool:
        return read_lock.being_read(_path(folder))

    def total_size_and_mtime(self, place: StoragePath) -> tuple[int, float]:
        """Return the total size and the latest modification time of everything under `place`."""
        path = _path(place)
        size = 0
        modified_at = 0.0
        for entry in (path, *reads.walk(path)):
            with contextlib.suppress(OSError):  # being written or deleted meanwhile
                status = entry.lstat()
                modified_at = max(modified_at, status.st_mtime)
                size += status.st_size if reads.is_file(entry) else 0
        return size, modified_at

    def free_bytes(self, place: StoragePath) -> int:
        return file_system.free_bytes(_path(place))

    def file_system_id(self, place: StoragePath) -> int:
        """Return the device number of the nearest existing ancestor, or 0 if there is none."""
        path = _path(place)
        for folder in (path, *path.parents):
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                return folder.stat().st_dev
        return 0

    def retry(self, act: Callable[[], Result]) -> Result:
        return act()


def _path(place: StoragePath) -> Path:
    assert isinstance(place, Path), f"{place} is not on a disk"
    return place
