"""Follows a growing log without repeating or missing lines.

A log that exceeds `logs.max_size` is replaced by a copy without its middle (see gap.py). The read position is therefore
a logical offset, which that does not change. It has a text form, so that a remote client can resume from it.

The removed middle is the file's `Gap`. `to_physical` converts a logical offset to a *physical* one, in the file as it
is now, and `to_logical` converts it back. If the file has become 600 bytes shorter, a line behind the gap with the
logical offset 1000 has the physical offset 400.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from zrun.formats import line_blocks
from zrun.formats.logs.files import Line, parse
from zrun.formats.logs.gap import NO_GAP, Gap, find_gap

_BLOCK = 1 << 15
"""The bytes per read. A log is open only during a read, since a job may have more ranks than can be open at once."""
_SAMPLE = 512
_LARGEST_OFFSET = 1 << 62


@dataclass(frozen=True, slots=True)
class LogPosition:
    """A read position. `offset` is a logical offset, as if the log had never been shortened."""

    offset: int = 0
    inode: int = 0
    gap: Gap = NO_GAP
    """The cached gap of the file with this inode."""

    def text(self) -> str:
        """Encode the position as five numbers with dots between them, which `of` parses."""
        return f"{self.offset}.{self.inode}.{self.gap.at}.{self.gap.end}.{self.gap.bytes}"

    @classmethod
    def of(cls, text: str) -> "LogPosition":
        """Parse the result of `text`. Raises ValueError."""
        offset, inode, *gap = (int(number) for number in text.split("."))
        if len(gap) != 3 or min(offset, inode, *gap) < 0 or max(offset, *gap) > _LARGEST_OFFSET:
            raise ValueError(text)
        return cls(offset, inode, Gap(*gap))

    @property
    def physical_offset(self) -> int:
        return self.gap.to_physical(self.offset)

    def moved_to(self, physical_offset: int) -> "LogPosition":
        return LogPosition(self.gap.to_logical(physical_offset), self.inode, self.gap)


Positions = dict[int, LogPosition]
"""By rank."""


def format_cursor(attempt: int, positions: Positions) -> str:
    """Encode the positions in an attempt's logs as `ATTEMPT,RANK:POSITION,RANK:POSITION,...`."""
    return f"{attempt}," + ",".join(f"{rank}:{position.text()}" for rank, position in positions.items())


def parse_cursor(cursor: str) -> tuple[int, Positions]:
    """Parse the result of `format_cursor`. Raises ValueError."""
    attempt, *parts = cursor.split(",")
    pairs = (part.partition(":") for part in parts if part)
    return int(attempt), {int(rank): LogPosition.of(position) for rank, _, position in pairs}


class FileFollower:
    """Reads a growing file. Each call returns the complete lines added since the previous one."""

    def __init__(
        self, path: Path, *, at_end: bool = False, place: LogPosition | None = None, may_have_gap: bool = True
    ) -> None:
        """Without `may_have_gap`, the file is not searched for one, which would read a quarter of it."""
        self._path = path
        self._may_have_gap = may_have_gap
        self.place = place or LogPosition()
        """Where the next read begins."""
        self._sample = b""
        self._sample_offset = 0
        if at_end:
            self._to_end()

    @property
    def end(self) -> int:
        """The read position as a physical offset in the current file."""
        return self.place.physical_offset

    def read(self, most: int = 4 << 20) -> list[Line]:
        """Return about `most` bytes of lines. A longer line is returned once it is complete."""
        return [parse(raw) for raw in line_blocks.split(self.read_raw(most))]

    def later_lines(self) -> Iterator[tuple[bytes, LogPosition]]:
        """Yield the lines from the position on, each with the position behind it."""
        while block := self.read_raw(_BLOCK):
            offset = self.end - len(block)
            for raw in line_blocks.split(block):
                offset += len(raw) + 1
                yield raw, self.place.moved_to(offset)

    def earlier_lines(self) -> Iterator[tuple[bytes, LogPosition]]:
        """Yield the lines before the position in reverse, each with the position of its start."""
        while block := self.read_raw_backwards(_BLOCK):
            offset = self.end + len(block)
            for raw in reversed(line_blocks.split(block)):
                offset -= len(raw) + 1
                yield raw, self.place.moved_to(offset)

    def read_raw(self, most: int) -> bytes:
        """Return the new complete lines as bytes, and advance the position. A file that cannot be opened has none."""
        with self._open() as handle:
            if handle is None:
                return b""
            block = line_blocks.read_after(handle, self.end, most)
            self.place = self.place.moved_to(self.end + len(block))
            return block

    def read_raw_backwards(self, most: int) -> bytes:
        """Return about `most` bytes of the lines before the position, and move the position to their start."""
        with self._open() as handle:
            if handle is None:
                return b""
            gap = self.place.gap
            # From within the removed range, the marker line comes next.
            is_in_gap = self.end == gap.at < self.place.offset
            end = min(gap.end if is_in_gap else self.end, os.fstat(handle).st_size)
            start, block = line_blocks.read_before(handle, end, most)
            self.place = self.place.moved_to(start)
            return block

    @contextmanager
    def _open(self) -> Iterator[int | None]:
        """Give the file's descriptor, or None if it cannot be opened."""
        with line_blocks.opened_if_possible(self._path) as handle:
            if handle is not None and self._may_have_gap:
                self._update_gap(handle)
            yield handle

    def _update_gap(self, handle: int) -> None:
        """Look for the gap again if the file has been replaced."""
        status = os.fstat(handle)
        # After two replacements the file may have its old inode again. Then its bytes at the former end differ.
        has_other_bytes = os.pread(handle, len(self._sample), self._sample_offset) != self._sample
        if status.st_ino != self.place.inode or has_other_bytes:
            self.place = LogPosition(self.place.offset, status.st_ino, find_gap(handle, status.st_size))
        self._sample_offset = max(0, status.st_size - _SAMPLE)
        self._sample = os.pread(handle, _SAMPLE, self._sample_offset)

    def _to_end(self) -> None:
        """Move the position past the last complete line, so that only later lines are returned."""
        with self._open() as handle:
            if handle is not None:
                self.place = self.place.moved_to(line_blocks.find_line_start(handle, os.fstat(handle).st_size))
