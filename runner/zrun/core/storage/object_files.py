"""Reads objects through cached ranges and writes them as multipart uploads."""

import contextlib
import threading
from collections import OrderedDict
from collections.abc import Callable, Mapping
from typing import Any, Final

from zrun.core.storage.errors import convert_error
from zrun.core.storage.path import ObjectPath, StoragePath

WINDOW: Final = 8 << 20
"""The read size. Even a small request takes tens of milliseconds."""
_WINDOWS_KEPT: Final = 4
PART: Final = 16 << 20
"""The upload part size."""
_MOST_PARTS: Final = 9000
"""S3 allows 10,000 parts per object."""

Range = Callable[[StoragePath, int, int], bytes]
"""A function of (object, start, end) that fetches the bytes [start, end) from the store."""


def part_size(size: int) -> int:
    """Return the size of an upload's parts, which grows for an object that would otherwise need too many."""
    # Negating twice rounds the division up.
    return max(PART, -(-size // _MOST_PARTS))


class ObjectFile:
    """An open object. Small reads use cached windows, and large ones go directly to the store."""

    def __init__(self, place: StoragePath, size: int, fetch: Range) -> None:
        self._place = place
        self.bytes = size
        self._fetch = fetch
        self.preferred_read_size = WINDOW
        self._windows: OrderedDict[int, bytes] = OrderedDict()
        """The cached pieces of WINDOW bytes, by their offset, the least recently used first."""
        self._lock = threading.Lock()

    def read_into(self, view: memoryview, at: int) -> int:
        """Read from offset `at`, and return the byte count. A small read stops at the end of its window."""
        count = min(len(view), self.bytes - at)
        if count <= 0:
            return 0
        if count >= WINDOW // 2:
            data = self._fetch(self._place, at, at + count)
        else:
            window_start = at // WINDOW * WINDOW
            data = self._window(window_start)[at - window_start :][:count]
        view[: len(data)] = data
        return len(data)

    def _window(self, start: int) -> bytes:
        with self._lock:  # concurrent readers share one fetch
            if start not in self._windows:
                self._windows[start] = self._fetch(self._place, start, min(start + WINDOW, self.bytes))
                while len(self._windows) > _WINDOWS_KEPT:
                    self._windows.popitem(last=False)
            self._windows.move_to_end(start)
            return self._windows[start]


class ObjectFolder:
    """An open checkpoint prefix. `sizes` has its files' sizes from a listing."""

    def __init__(self, folder: StoragePath, sizes: Mapping[str, int], fetch: Range) -> None:
        self._folder = folder
        self._sizes = sizes
        self._fetch = fetch

    def open(self, name: str) -> ObjectFile:
        if name not in self._sizes:
            raise FileNotFoundError(f"{self._folder / name} does not exist")
        return ObjectFile(self._folder / name, self._sizes[name], self._fetch)

    def close_files(self) -> None:
        """An open object holds no resource."""


class NewObject:
    """An upload, which becomes visible only through `finish`."""

    def __init__(self, client: Any, place: ObjectPath, size: int) -> None:
        self._place = place
        block = part_size(size)
        try:
            self._file: Any = client.open(place.key, "wb", block_size=block)
        except Exception as error:  # exception types vary by client
            raise convert_error(error, place) from error

    def write(self, view: memoryview) -> None:
        try:
            for at in range(0, len(view), PART):
                self._file.write(view[at : at + PART])
        except Exception as error:  # exception types vary by client
            raise convert_error(error, self._place) from error

    def finish(self) -> None:
        try:
            self._file.close()
        except Exception as error:  # exception types vary by client
            raise convert_error(error, self._place) from error
        self._file = None

    def discard(self) -> None:
        """Abort the upload unless it has finished."""
        file = self._file
        self._file = None
        if file is None:
            return
        with contextlib.suppress(Exception):  # `abort_uploads` removes any remaining parts later
            file.discard()
        file.closed = True  # otherwise garbage collection would complete the upload
