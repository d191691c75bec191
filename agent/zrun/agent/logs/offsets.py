"""Records how much of a rank's output has been converted, so that a restarted agent resumes without duplicates.

One small file per rank is rewritten in place after each append. It also holds the log's size, so that lines which a
crashed agent appended but did not record can be truncated.
"""

import os
import struct
from dataclasses import dataclass
from pathlib import Path
from typing import Final

_LOG: Final = struct.Struct("<QQ")
"""Inode and size of the log at the time of the record."""
_STREAM: Final = struct.Struct("<QQ?64s")
"""The fields of a Position. The file holds one _LOG, and then one _STREAM for each stream."""
STREAMS: Final = ("stdout", "stderr")


@dataclass(frozen=True, slots=True)
class Position:
    """A position in a stream: everything before `offset` is converted, and the next line has this step and batch."""

    offset: int = 0
    step: int | None = None
    batch: str | None = None
    is_truncating_line: bool = False
    """Whether the rest of an overlong line is being dropped."""

    def packed(self) -> bytes:
        return _STREAM.pack(self.offset, self.step or 0, self.is_truncating_line, (self.batch or "").encode()[:64])


class OffsetFile:
    """One rank's offset file. After a disk error the previous record remains, and is still consistent."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._fd: int | None = None
        self._log_inode_and_size = (0, 0)
        self._positions = dict.fromkeys(STREAMS, Position())
        self._load()

    def position(self, stream: str) -> Position:
        return self._positions[stream]

    def committed_log_size(self, inode: int) -> int | None:
        """Return the last recorded size of the log, or None if the record is for another inode."""
        recorded_inode, size = self._log_inode_and_size
        return size if recorded_inode == inode else None

    def record_log(self, inode: int, size: int) -> None:
        """Record that the log was replaced, or got a line that came from neither stream."""
        self._log_inode_and_size = (inode, size)
        self._save()

    def advance(self, stream: str, position: Position, log: tuple[int, int]) -> bool:
        """Record a new position, with the `log`'s inode and size.

        Return False if the record could not be written. The caller must then keep the raw output.
        """
        self._positions[stream] = position
        self._log_inode_and_size = log
        return self._save()

    def close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None

    def remove(self) -> None:
        """Delete the file. Raises OSError."""
        self.close()
        self._path.unlink(missing_ok=True)

    def _save(self) -> bool:
        parts = [_LOG.pack(*self._log_inode_and_size), *(position.packed() for position in self._positions.values())]
        try:
            if self._fd is None:
                self._fd = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
            os.pwrite(self._fd, b"".join(parts), 0)
        except OSError:
            return False
        return True

    def _load(self) -> None:
        # Without a readable and complete record, as at the rank's first start, both streams begin at offset 0.
        try:
            data = self._path.read_bytes()
        except OSError:
            return
        if len(data) != _LOG.size + _STREAM.size * len(STREAMS):
            return

        inode, size = _LOG.unpack_from(data)
        self._log_inode_and_size = (inode, size)
        for number, stream in enumerate(STREAMS):
            offset, step, is_truncating_line, batch = _STREAM.unpack_from(data, _LOG.size + number * _STREAM.size)
            self._positions[stream] = Position(
                offset, step or None, batch.rstrip(b"\0").decode("utf-8", "replace") or None, is_truncating_line
            )
