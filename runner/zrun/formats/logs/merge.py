"""Merges and filters the logs of several ranks and attempts in time order: the tail, the first error, or live."""

import heapq
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, Protocol

from zrun.core.run_dir import RunFolder
from zrun.formats.logs import files as logs_files
from zrun.formats.logs.files import LEVELS, Line
from zrun.formats.logs.follow import FileFollower, LogPosition, format_cursor, parse_cursor

AFTER_ERROR: Final = 40
"""Lines shown from the first error on, apart from indented ones."""
_LINES_BEFORE_EXIT: Final = 10
"""How many of its last lines are shown of a rank that has failed without logging an error."""
_READ_AT_ONCE: Final = 32 << 20
"""The maximum bytes per read, across all files."""
_SMALLEST_READ: Final = 1 << 16


class Expression(Protocol):
    """A compiled regular expression from `re` or another engine."""

    @property
    def pattern(self) -> str: ...

    def search(self, text: str, /) -> object:
        """Return a match, or None if the text has none."""


@dataclass(frozen=True, slots=True)
class Filter:
    """Selects log lines. None matches everything."""

    ranks: frozenset[int] | None = None
    node: str | None = None
    level: str | None = None
    """The minimum level."""
    earliest_timestamp: str = ""
    """RFC 3339 in UTC. A line's `ts` has the same form, so they compare as text. A line without one passes."""
    grep: Expression | None = None
    stream: str | None = None
    longest_match: int | None = None
    """`grep` searches only this many characters of each line, or all of them with None."""

    def accepts_line(self, line: Line) -> bool:
        """Whether the line passes. `ranks` is not tested here, because it selects whole files."""
        if self.node is not None and line.get("node") != self.node:
            return False
        if self.stream is not None and line.get("stream") != self.stream:
            return False
        if self.level is not None and logs_files.severity(line) < LEVELS[self.level]:
            return False
        if self.earliest_timestamp and str(line.get("ts") or self.earliest_timestamp) < self.earliest_timestamp:
            return False
        return self._matches(line)

    def _matches(self, line: Line) -> bool:
        """Whether `grep` matches the message or, if the script has printed a JSON object, any of its `fields`."""
        if self.grep is None or self.grep.search(str(line.get("msg", ""))[: self.longest_match]):
            return True
        return "fields" in line and bool(self.grep.search(logs_files.full_text(line)[: self.longest_match]))

    def wants_rank(self, rank: int) -> bool:
        return self.ranks is None or rank in self.ranks

    def select_ranks(self, ranks: list[int]) -> list[int]:
        return [rank for rank in ranks if self.wants_rank(rank)]


def all_lines(
    folder: RunFolder, attempts: list[int], wanted: Filter, follower: "Follower | None" = None
) -> Iterator[Line]:
    """Yield the matching lines, ordered by attempt and then by time. Only a block of each log is held at once.

    Lines that `follower` will return are omitted, and so are those that are written after their attempt is reached.
    """
    for attempt in attempts:
        logs = []
        for rank in wanted.select_ranks(logs_files.ranks(folder, attempt)):
            path = folder.rank_log(attempt, rank)
            end = FileFollower(path, at_end=True).place if follower is None else follower.begins_at(attempt, rank)
            logs.append(filter(wanted.accepts_line, _read_until(path, end, wanted.earliest_timestamp)))
        yield from heapq.merge(*logs, key=_timestamp)


def _read_until(path: Path, end: LogPosition, oldest: str) -> Iterator[Line]:
    """Yield a log's lines from the timestamp `oldest` on, up to the position `end`."""
    start = logs_files.find_since(path, oldest, end.physical_offset) if oldest else 0
    if start == end.physical_offset:
        return
    for raw, position in FileFollower(path, place=end.moved_to(start)).later_lines():
        yield logs_files.parse(raw)
        if position.offset >= end.offset:
            return


def last_lines(
    folder: RunFolder, attempts: list[int], wanted: Filter, count: int, follower: "Follower | None" = None
) -> list[Line]:
    """Return the last `count` matching lines, ordered by attempt and then by time.

    Lines that `follower` will return are omitted, so that none is shown twice.
    """
    lines: list[Line] = []
    for attempt in reversed(attempts):
        if len(lines) < count:
            lines = _last_of_attempt(folder, attempt, wanted, count - len(lines), follower) + lines
    return lines


def _last_of_attempt(
    folder: RunFolder, attempt: int, wanted: Filter, count: int, follower: "Follower | None"
) -> list[Line]:
    tails = []
    newest_timestamps: list[str] = []  # a heap of at most `count`
    for rank in wanted.select_ranks(logs_files.ranks(folder, attempt)):
        # A line cannot be among the last if `count` lines of other ranks are newer.
        too_old = newest_timestamps[0] if len(newest_timestamps) == count else ""
        tail = logs_files.tail(
            folder.rank_log(attempt, rank),
            count,
            wanted.accepts_line,
            oldest=max(wanted.earliest_timestamp, too_old),
            end=None if follower is None else follower.begins_at(attempt, rank).physical_offset,
        )
        tails.append(tail)
        for line in tail:
            push = heapq.heappush if len(newest_timestamps) < count else heapq.heappushpop
            push(newest_timestamps, _timestamp(line))
    return merge_by_time(tails)[-count:]


def first_error(
    folder: RunFolder, attempts: list[int], named: set[tuple[int, int]], wanted: Filter, count: int = AFTER_ERROR
) -> list[Line]:
    """Return the matching lines from the first error on. `named` holds the (attempt, rank) of each root cause.

    A rank that was killed or hung has logged no error, and its peers' errors are only consequences. Its last lines are
    returned instead, which end with zrun's account of its exit.
    """
    for attempt in attempts:
        ranks = wanted.select_ranks(logs_files.ranks(folder, attempt))
        cause_ranks = [rank for rank in ranks if (attempt, rank) in named]
        log_of = partial(folder.rank_log, attempt)

        lines = _from_earliest_error(map(log_of, cause_ranks), count, wanted)
        if cause_ranks and not lines:
            # Search again without the filter, to tell a rank without errors from one whose errors are filtered out.
            has_any_error = bool(_from_earliest_error(map(log_of, cause_ranks), 1, Filter()))
            if not has_any_error:
                lines = logs_files.tail(log_of(cause_ranks[0]), min(count, _LINES_BEFORE_EXIT), wanted.accepts_line)
        if not lines:  # no root cause is known or has a matching line, so any rank's error will do
            lines = _from_earliest_error(map(log_of, ranks), count, wanted)
        if lines:
            return lines
    return []


def _from_earliest_error(logs: Iterable[Path], count: int, wanted: Filter) -> list[Line]:
    """Return the lines from the first error on, of the one log in which that error is the earliest."""
    excerpts = [lines for log in logs if (lines := logs_files.from_first_error(log, count, wanted.accepts_line))]
    earliest = min(excerpts, key=lambda lines: _timestamp(lines[0])) if excerpts else []
    return [line for line in earliest if wanted.accepts_line(line)]


def merge_by_time(parts: Iterable[list[Line]]) -> list[Line]:
    return list(heapq.merge(*parts, key=_timestamp))


def _timestamp(line: Line) -> str:
    return str(line.get("ts", ""))


class Follower:
    """Follows all logs of a run, including new ranks and attempts. An attempt's lines precede the next one's.

    It keeps a FileFollower for each attempt and rank. `read_new_lines` adds one for each log that has appeared.
    """

    def __init__(
        self, folder: RunFolder, wanted: Filter, attempts: list[int], cursor: str = "", *, newer: bool = True
    ) -> None:
        """Start at `cursor`, or else at the current end of the logs of `attempts`.

        With `newer`, later attempts are followed too. Raises ValueError for an invalid cursor.
        """
        self._folder = folder
        self._wanted = wanted
        self._follows_newer = newer
        self._files: dict[int, dict[int, FileFollower]] = {}
        if cursor:
            self._resume(cursor)
            return
        for attempt in attempts:
            self._files[attempt] = {
                rank: FileFollower(folder.rank_log(attempt, rank), at_end=True)
                for rank in wanted.select_ranks(logs_files.ranks(folder, attempt))
            }

    def begins_at(self, attempt: int, rank: int) -> LogPosition:
        """Return the position from which this file is followed."""
        file = self._files.get(attempt, {}).get(rank)
        return file.place if file is not None else LogPosition()

    def read_new_lines(self) -> list[Line]:
        """Return the new lines in time order."""
        newest = max(self._files, default=0)
        lines: list[Line] = []
        for attempt in logs_files.attempts(self._folder):
            if attempt < newest:
                continue  # its lines would come after those of a later attempt
            if attempt > newest and not self._follows_newer:
                continue

            files = self._files.setdefault(attempt, {})
            for rank in self._wanted.select_ranks(logs_files.ranks(self._folder, attempt)):
                files.setdefault(rank, FileFollower(self._folder.rank_log(attempt, rank)))
            # The files share the budget of one read.
            bytes_per_file = max(_SMALLEST_READ, _READ_AT_ONCE // max(1, len(files)))
            lines += merge_by_time(
                [list(filter(self._wanted.accepts_line, file.read(bytes_per_file))) for file in files.values()]
            )
        return lines

    @property
    def cursor(self) -> str:
        """The read position as text, from which a new instance can resume."""
        newest = max(self._files, default=0)
        return format_cursor(newest, {rank: file.place for rank, file in self._files.get(newest, {}).items()})

    def _resume(self, cursor: str) -> None:
        attempt, positions = parse_cursor(cursor)
        self._files[attempt] = {
            rank: FileFollower(self._folder.rank_log(attempt, rank), place=position)
            for rank, position in positions.items()
        }
