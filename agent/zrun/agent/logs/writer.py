"""Writes a rank's JSON log and enforces its size cap by dropping the middle.

With a cap of 120 MB, a log that reaches 80 MB is shortened to its first 10 MB, a line that marks the *gap*, and its
last 30 MB. Shortening it again widens the same gap.

The OffsetFile records the log's size after each append. A restarted agent cuts off anything beyond that size, because
it will convert the same output again.
"""

import contextlib
import errno
import json
import os
from datetime import datetime
from pathlib import Path
from typing import Any, Final

from zrun.agent.logs.offsets import OffsetFile
from zrun.core.host.private_files import make_folder, open_append
from zrun.formats.logs.gap import Gap, find_gap, gap_line

SMALLEST_CAP: Final = 1 << 16
LARGEST_PIECE: Final = 8 << 20
"""The most bytes that are read at once, and so the furthest that a search for the end of a line goes."""
_PARTS_AT_ONCE: Final = os.sysconf("SC_IOV_MAX")
_NO_KERNEL_COPY: Final = {errno.EXDEV, errno.ENOSYS, errno.EOPNOTSUPP, errno.EINVAL, errno.EBADF}


class LogFile:
    """An append-only log that is replaced by its head, a gap marker and its tail when it nears the cap.

    It shrinks from two thirds of the cap to one third, so the file and its copy together fit. The copy is a new file,
    so readers of the old one can finish.
    """

    def __init__(self, path: Path, cap_bytes: int, offsets: OffsetFile) -> None:
        self._path = path
        self.cap = max(cap_bytes, SMALLEST_CAP)
        self._offsets = offsets
        self._fd: int | None = None
        self._inode = self._size = 0
        self._gap = Gap()
        self.newest = 0.0
        """Unix time of the newest line. Timestamps never decrease, which allows binary search."""

    @property
    def identity(self) -> tuple[int, int]:
        """The inode and size, for the offset file."""
        return self._inode, self._size

    def open(self) -> None:
        """Open the file unless it is already open, or a new one if it was deleted. Raises OSError."""
        if self._fd is not None and not os.fstat(self._fd).st_nlink:
            self.close()
        if self._fd is None:
            self._open()

    def append(self, parts: list[bytes]) -> None:
        """Append complete lines. On OSError, none of them has been written."""
        self.open()
        size = sum(map(len, parts))
        if self._size and self._size + size > self.cap * 2 // 3:
            self._try_shorten()

        assert self._fd is not None
        try:
            for first in range(0, len(parts), _PARTS_AT_ONCE):
                _write(self._fd, parts[first : first + _PARTS_AT_ONCE])
        except OSError:
            os.ftruncate(self._fd, self._size)
            raise
        self._size += size

    def close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None

    def _open(self, gap: Gap | None = None) -> None:
        """Open the file and repair what a crashed agent has left. Without `gap`, search the file for its gap."""
        make_folder(self._path.parent)
        self._fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        status = os.fstat(self._fd)
        self._inode = status.st_ino
        self._size = status.st_size

        recorded_size = self._offsets.committed_log_size(self._inode)
        if recorded_size is not None and recorded_size < self._size:
            self._cut_at(recorded_size)  # unrecorded lines from a crashed agent are converted again

        last_piece = os.pread(self._fd, LARGEST_PIECE, max(0, self._size - LARGEST_PIECE))
        torn_bytes = len(last_piece) - (last_piece.rfind(b"\n") + 1)
        # The torn line can be cut off only if its start is known: after a newline, or at the start of the file.
        has_line_start = torn_bytes < len(last_piece) or len(last_piece) == self._size
        if torn_bytes and has_line_start:  # an agent died in the middle of a line
            self._cut_at(self._size - torn_bytes)

        if recorded_size is None:  # a new log, or the copy that `_shorten` has just made
            self._offsets.record_log(*self.identity)
        self._gap = find_gap(self._fd, self._size) if gap is None else gap
        self.newest = max(self.newest, _time_of(last_piece[: len(last_piece) - torn_bytes]))

    def _cut_at(self, size: int) -> None:
        assert self._fd is not None
        os.ftruncate(self._fd, size)
        self._size = size

    def _try_shorten(self) -> None:
        temporary = self._path.with_name(f".{self._path.name}.tmp")
        try:
            self._shorten(temporary)
        except OSError:  # no space for the copy; retried on the next append
            with contextlib.suppress(OSError):
                temporary.unlink(missing_ok=True)

    def _shorten(self, temporary: Path) -> None:
        """Replace the log by its first lines, up to 1/12 of the cap, a gap marker, and its last ones, up to 1/4."""
        assert self._fd is not None
        head_end = self._line_end(self.cap // 12)
        tail_start = max(0, self._size - self.cap // 4)
        # The head must not reach into the marker of an earlier gap.
        head_end = min(head_end, self._gap.at) if self._gap.bytes else head_end
        newline = os.pread(self._fd, LARGEST_PIECE, tail_start).find(b"\n")
        tail_start = tail_start + newline + 1 if newline >= 0 else self._size
        if head_end >= tail_start:
            return  # nothing lies between head and tail, as when a small log gets one huge append

        # Adding the earlier gap's bytes gives the offset that the tail would have in the whole log.
        marker_line, gap = gap_line(self._line_after_gap(tail_start), head_end, tail_start + self._gap.bytes)
        temporary.unlink(missing_ok=True)
        into = open_append(temporary)
        try:
            _copy(self._fd, 0, head_end, into)
            os.write(into, marker_line)
            _copy(self._fd, tail_start, self._size, into)
        finally:
            os.close(into)

        temporary.replace(self._path)
        self.close()
        self._open(gap)

    def _line_end(self, at: int) -> int:
        """Return the last line end at or before `at`, or 0 if none is within LARGEST_PIECE."""
        assert self._fd is not None
        window = min(at, LARGEST_PIECE)
        newline = os.pread(self._fd, window, at - window).rfind(b"\n")
        return at - window + newline + 1 if newline >= 0 else 0

    def _line_after_gap(self, tail: int) -> dict[str, Any]:
        """Return the first line after the gap, which supplies the gap marker's rank, step and time."""
        assert self._fd is not None
        after = os.pread(self._fd, LARGEST_PIECE, tail)
        try:
            line: dict[str, Any] = json.loads(after[: after.find(b"\n") + 1])
        except ValueError:
            return {}
        return line


def _write(fd: int, parts: list[bytes]) -> None:
    """Write all parts, joining them only after a partial write."""
    done = os.writev(fd, parts)
    if done < sum(map(len, parts)):
        left = memoryview(b"".join(parts))[done:]
        while left:
            left = left[os.write(fd, left) :]


def _copy(source: int, begin: int, end: int, into: int) -> None:
    """Copy a byte range, inside the kernel where possible. Raises OSError."""
    in_kernel = True
    while begin < end:
        if in_kernel:
            try:
                done = os.sendfile(into, source, begin, min(1 << 30, end - begin))
            except OSError as error:
                if error.errno not in _NO_KERNEL_COPY:
                    raise
                in_kernel = False
                continue
        else:
            done = os.write(into, os.pread(source, min(LARGEST_PIECE, end - begin), begin))
        if not done:
            return
        begin += done


def _time_of(end: bytes) -> float:
    """Unix time of the last line; 0 if there is none."""
    last = end[end.rfind(b"\n", 0, -1) + 1 :]
    try:
        return datetime.fromisoformat(json.loads(last)["ts"]).timestamp()
    except (ValueError, KeyError, TypeError):
        return 0.0
