"""The gap in a shortened rank log.

A log that exceeds `logs.max_size` loses its middle, and one marker line takes the place of the removed bytes. That
shifts the *physical* offsets of all later lines. So readers remember *logical* offsets, as if nothing had been removed.
After the gap, the logical offset is the physical offset plus `Gap.bytes`, which the marker line stores as `left_out`.

Say that the bytes from 1000 to 9000 give way to a marker of 200 bytes. That is Gap(at=1000, end=1200, bytes=7800), and
the line at the logical offset 9000 is now at the physical offset 1200.
"""

import json
import os
from dataclasses import dataclass
from typing import Any, Final

_KEY: Final = b'"left_out": '
_WIDTH: Final = 20
"""The number in a marker is padded to this width, because its value depends on the marker's own length."""
_END: Final = b"}\n"
_BLOCK: Final = 1 << 20
_LONGEST_LINE: Final = 8 << 20
_MARGIN: Final = 2 * _LONGEST_LINE
"""The gap begins in the first quarter of a file, give or take a line."""


@dataclass(frozen=True, slots=True)
class Gap:
    """The position and size of a gap. All fields are 0 if there is none."""

    at: int = 0
    """The physical offset of the marker line."""
    end: int = 0
    """The physical offset just after the marker line."""
    bytes: int = 0
    """The difference between logical and physical offsets after the gap."""

    def to_physical(self, offset: int) -> int:
        """Convert a logical offset to a physical one. An offset in the removed range maps to the marker line."""
        if not self.bytes or offset <= self.at:
            return offset
        return offset - self.bytes if offset >= self.end + self.bytes else self.at

    def to_logical(self, offset: int) -> int:
        """Convert a physical offset to a logical one."""
        return offset + self.bytes if self.bytes and offset >= self.end else offset


NO_GAP: Final = Gap()


def gap_line(beside: dict[str, Any], at: int, resumes: int) -> tuple[bytes, Gap]:
    """Return the marker line and the Gap that replace the logical range [at, resumes).

    The marker copies its time, rank and so on from `beside`, the first line after the gap. It leaves out that line's
    "fields", which belong to its message.
    """
    fields = {key: value for key, value in beside.items() if key != "fields"}
    fields["level"] = "warning"
    fields["msg"] = f"[zrun: {resumes - at} bytes of log left out here, logs.max_size]"
    encoded = json.dumps(fields, ensure_ascii=False).encode("utf-8", "backslashreplace")
    head = encoded.removesuffix(b"}") + b", " + _KEY

    size = len(head) + _WIDTH + len(_END)
    shift = resumes - at - size
    return head + str(shift).rjust(_WIDTH).encode() + _END, Gap(at, at + size, shift)


def find_gap(handle: int, size: int) -> Gap:
    """Find the gap in an open log. Script output cannot imitate it, since its quotes are escaped. Raises OSError."""
    at = 0
    overlap = len(_KEY) + _WIDTH + len(_END)
    farthest = size // 4 + _MARGIN
    while at < farthest:
        block = os.pread(handle, _BLOCK + overlap, at)
        if not block:
            break
        key_start = block.find(_KEY)
        if not 0 <= key_start < _BLOCK:  # a marker that begins in the overlap is whole only in the next block
            at += _BLOCK
            continue

        digits_start = key_start + len(_KEY)
        digits_end = digits_start + _WIDTH
        digits = block[digits_start:digits_end]
        if block.startswith(_END, digits_end) and digits.strip().isdigit():
            return _gap_ending_at(handle, at + digits_end + len(_END), int(digits))
        at += key_start + 1  # no marker's number follows this key, so search on behind it
    return Gap()


def _gap_ending_at(handle: int, end: int, shift: int) -> Gap:
    """Return the gap whose marker line ends at the physical offset `end`."""
    search_start = max(0, end - _LONGEST_LINE)
    line_start = os.pread(handle, end - 1 - search_start, search_start).rfind(b"\n") + 1
    return Gap(search_start + line_start, end, shift)
