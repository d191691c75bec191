"""Reads a file of lines in blocks of whole lines, forwards or backwards. A failed read raises OSError.

An unterminated last line is still being written, and is never returned.
"""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from zrun.core.host.private_files import open_plain

_BLOCK: Final = 1 << 16
_PROBE: Final = 1 << 12
"""The bytes per read in the search for the start of a line."""


@contextmanager
def opened(path: Path) -> Iterator[int]:
    """Give the descriptor of a regular file."""
    handle = open_plain(path)
    try:
        yield handle
    finally:
        os.close(handle)


@contextmanager
def opened_if_possible(path: Path) -> Iterator[int | None]:
    """Like `opened`, but give None for a file that cannot be opened, such as a log that does not exist yet."""
    with ExitStack() as stack:
        handle = None
        with suppress(OSError):
            handle = stack.enter_context(opened(path))
        yield handle


def find_line_start(handle: int, offset: int, lowest: int = 0) -> int:
    """Return the offset after the last newline before `offset`, or `lowest` if there is none from there on."""
    while offset > lowest:
        start = max(lowest, offset - _PROBE)
        newline = os.pread(handle, offset - start, start).rfind(b"\n")
        if newline >= 0:
            return start + newline + 1
        offset = start
    return lowest


def read_after(handle: int, start: int, size: int) -> bytes:
    """Return about `size` bytes of the lines from `start` on, or one line if that is longer."""
    pieces = [os.pread(handle, size, start)]
    while pieces[-1] and b"\n" not in pieces[-1]:
        start += len(pieces[-1])
        pieces.append(os.pread(handle, size, start))
    return _without_unterminated(b"".join(pieces))


def read_before(handle: int, end: int, size: int, lowest: int = 0) -> tuple[int, bytes]:
    """Return the offset and the bytes of the lines that reach into the `size` bytes before `end`."""
    start = find_line_start(handle, end - size, lowest)
    return start, _without_unterminated(os.pread(handle, end - start, start))


def read_backwards(handle: int, end: int | None = None, most: int | None = None) -> Iterator[tuple[int, bytes]]:
    """Yield the blocks of a file, or of its first `end` bytes, with their offsets, the last block first.

    With `most`, only the lines within that many bytes of the end are read.
    """
    size = os.fstat(handle).st_size
    end = size if end is None else min(size, end)
    lowest = 0 if most is None else max(0, end - most)
    end = find_line_start(handle, end, lowest)
    while end > lowest:
        end, block = read_before(handle, end, _BLOCK, lowest)
        # The line at `lowest` may have begun before it.
        cut = block.find(b"\n") + 1 if end == lowest > 0 else 0
        yield end + cut, block[cut:]


def split(block: bytes) -> list[bytes]:
    """Return a block's lines without their newlines."""
    return block.split(b"\n")[:-1]


def _without_unterminated(data: bytes) -> bytes:
    return data[: data.rfind(b"\n") + 1]
