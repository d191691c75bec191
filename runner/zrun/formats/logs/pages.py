"""Reads an attempt's logs page by page, from their end or from their start, without repeating or missing a line.

The ranks' lines are merged by time before they are filtered. So wherever a page ends, all ranks have been searched up
to the same moment, and their positions say where the next page begins.
"""

import heapq
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from operator import attrgetter
from pathlib import Path
from typing import Final, NamedTuple

from zrun.core.run_dir import RunFolder
from zrun.formats.logs.files import Line, parse
from zrun.formats.logs.follow import FileFollower, LogPosition, Positions
from zrun.formats.logs.merge import Filter

_AFTER_ALL_TIMESTAMPS: Final = "~"


@dataclass(frozen=True, slots=True)
class Page:
    lines: list[Line]
    """Oldest first."""
    positions: Positions
    """Where the next page begins."""
    has_more: bool
    """There are unread lines, which need not match."""


class _Entry(NamedTuple):
    timestamp: str
    rank: int
    line: Line
    size: int
    position: LogPosition
    """Where the reading goes on after this line."""


def read_page(
    folder: RunFolder, attempt: int, positions: Positions, wanted: Filter, *, count: int, most: int, backwards: bool
) -> Page:
    """Return the next `count` matching lines, or fewer once `most` bytes of any rank's log have been searched."""
    logs = [
        _entries(folder.rank_log(attempt, rank), rank, positions[rank], wanted.earliest_timestamp, backwards=backwards)
        for rank in sorted(positions, reverse=backwards)
    ]
    entries = heapq.merge(*logs, key=attrgetter("timestamp"), reverse=backwards)

    lines: list[Line] = []
    reached = dict(positions)
    searched: Counter[int] = Counter()
    while len(lines) < count and (entry := next(entries, None)) is not None:
        if wanted.accepts_line(entry.line):
            lines.append(entry.line)
        reached[entry.rank] = entry.position
        searched[entry.rank] += entry.size
        if searched[entry.rank] >= most:
            break
    return Page(lines[::-1] if backwards else lines, reached, has_more=next(entries, None) is not None)


def _entries(path: Path, rank: int, start: LogPosition, oldest: str, *, backwards: bool) -> Iterator[_Entry]:
    """Yield a log's lines from `start` on. Backwards, the first line before the timestamp `oldest` ends them."""
    file = FileFollower(path, place=start)
    timestamp = _AFTER_ALL_TIMESTAMPS if backwards else ""
    raw_lines = file.earlier_lines() if backwards else file.later_lines()
    for raw, position in raw_lines:
        line = parse(raw)
        timestamp = str(line.get("ts") or timestamp)  # a line without one stays beside its neighbour
        if backwards and timestamp < oldest:
            return
        yield _Entry(timestamp, rank, line, len(raw) + 1, position)
