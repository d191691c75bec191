"""The interface of a checkpoint storage backend.

`LocalDisk` commits a checkpoint by renaming its directory, and `ObjectStore` by the PUT of its manifest.
zrun.core.storage.factory selects between them.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from typing import Final, Protocol, TypeVar

from zrun.core.storage.path import StoragePath

MANIFEST: Final = "manifest.json"
"""The file that makes a directory a checkpoint. Backends lock it for readers and delete it first."""
MAX_OPEN_FILES: Final = 256
"""How many files of a checkpoint a reader keeps open. The usual limit of a process is 1,024."""

Result = TypeVar("Result")


class OpenFile(Protocol):
    """One file of a checkpoint, to be read by several threads at once."""

    @property
    def bytes(self) -> int: ...

    @property
    def preferred_read_size(self) -> int:
        """The preferred read size in bytes."""

    def read_into(self, view: memoryview, at: int) -> int:
        """Read from offset `at` and return the byte count, which is 0 at the end of the file. Raises OSError."""


def read_blocks(file: OpenFile, start: int, end: int) -> Iterator[memoryview]:
    """Yield the bytes [start, end), or up to the file's end. Raises OSError.

    All blocks share one buffer, so each is valid only until the next is read.
    """
    buffer = memoryview(bytearray(min(file.preferred_read_size, max(0, end - start))))
    while start < end and (count := file.read_into(buffer[: end - start], start)):
        yield buffer[:count]
        start += count


class OpenFolder(Protocol):
    """A checkpoint that is open for reading."""

    def open(self, name: str) -> OpenFile:
        """Open a file, which is closed with the directory. Raises OSError."""

    def close_files(self) -> None:
        """Close the files opened so far. A checkpoint can have more than a process may keep open."""


class NewFile(Protocol):
    """A file being written. It is valid only after `finish`."""

    def write(self, view: memoryview) -> None: ...

    def finish(self) -> None:
        """Make it durable. Raises OSError."""


class Storage(Protocol):
    """A storage backend. All methods may raise OSError, after any retries of transient errors."""

    def folders(self, place: StoragePath) -> list[str]:
        """Return the sorted names of the subdirectories, or none if `place` does not exist."""

    def files(self, place: StoragePath) -> dict[str, int]:
        """Return the sizes of the files directly in `place` by name, or none if it does not exist."""

    def exists(self, place: StoragePath) -> bool:
        """Whether a file or a non-empty directory exists."""

    def read(self, place: StoragePath) -> bytes: ...

    def write(self, place: StoragePath, data: bytes) -> None:
        """Replace a file atomically, creating its parent directories."""

    def create(self, place: StoragePath, data: bytes) -> bool:
        """Create a file, or raise FileExistsError. `data` must be unique to the caller.

        Return whether the caller is certainly the only creator. A store without conditional writes can only read `data`
        back to see whose write has won. Another write may still follow, so it returns False.
        """

    def remove(self, place: StoragePath) -> bool:
        """Delete a file and return whether it existed."""

    def remove_all(self, folder: StoragePath) -> None:
        """Delete a directory recursively. An object store deletes the manifest first."""

    def move(self, source: StoragePath, target: StoragePath) -> None:
        """Move a file or directory, atomically if the store supports it."""

    def new_file(self, place: StoragePath, size: int) -> AbstractContextManager[NewFile]:
        """Start writing a file of `size` bytes. A file system raises FileExistsError if it exists."""

    def open_checkpoint(
        self, folder: StoragePath, sizes: Mapping[str, int] | None = None
    ) -> AbstractContextManager[OpenFolder]:
        """Open a checkpoint and, where possible, protect it from pruning. Raises FileNotFoundError if it is gone.

        Given the `sizes` of the files from its manifest, an object store does not list them.
        """

    def being_read(self, folder: StoragePath) -> bool:
        """Whether the checkpoint is known to have a reader."""

    def total_size_and_mtime(self, place: StoragePath) -> tuple[int, float]:
        """Return the total size and the latest modification time of everything under `place`."""

    def free_bytes(self, place: StoragePath) -> int:
        """Return the free space, or -1 if it is unknown or unlimited."""

    def file_system_id(self, place: StoragePath) -> int:
        """Return an id of the file system, which changes if another one is mounted there."""

    def retry(self, act: Callable[[], Result]) -> Result:
        """Call `act`, retrying after transient errors."""
