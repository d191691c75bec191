"""Queries an attempt's rank logs: the tail, the first error, or the lines after a cursor.

Lines returned and bytes read are bounded, regardless of the query and the file sizes.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from zrun.core.errors import NotFoundError, UsageError
from zrun.core.lenient_json import parse_objects
from zrun.core.run_dir import RunFolder
from zrun.core.strings.pattern import Pattern
from zrun.formats.logs import files, merge
from zrun.formats.logs.merge import Filter, Follower

MAX_SCAN_BYTES: Final = 32 << 20
"""Maximum bytes searched per rank."""
LONGEST_MATCH: Final = 4096
"""Maximum characters of a line that are matched against a pattern."""
LONGEST_CURSOR: Final = 60_000


@dataclass(frozen=True, slots=True)
class LogQuery:
    """The parameters of a log request."""

    tail: int = 200
    attempt: int | None = None
    """None = the newest."""
    first_error: bool = False
    follow: bool = False
    """Include a *cursor* in the response: a string that says how far each rank's log has been read."""
    after: str = ""
    """Return only lines after this cursor, including newer attempts unless `attempt` is set."""


def query_logs(folder: RunFolder, query: LogQuery, line_filter: Filter, blamed_ranks: set[int]) -> dict[str, Any]:
    """Return `attempt`, `ranks`, `lines` and optionally `cursor`. `blamed_ranks` are those named in incidents."""
    if query.after:
        return _since(folder, query, line_filter)

    attempt = files.select_attempt(folder, query.attempt)
    ranks = files.ranks(folder, attempt)
    missing = sorted((line_filter.ranks or frozenset()) - set(ranks))
    # A client that follows may name a rank that has not written its log yet.
    if missing and not query.follow:
        raise NotFoundError(f"no log of rank {missing[0]} in attempt {attempt}", f"ranks with logs: {ranks or 'none'}")

    follower = Follower(folder, line_filter, [attempt]) if query.follow else None
    if query.first_error:
        lines = merge.first_error(
            folder,
            [attempt],
            {(attempt, rank) for rank in blamed_ranks},
            line_filter,
            min(query.tail, merge.AFTER_ERROR),
        )
    else:
        lines = merge.last_lines(folder, [attempt], line_filter, query.tail, follower, MAX_SCAN_BYTES)

    cursor_field = {"cursor": follower.cursor} if follower is not None else {}
    return {"attempt": attempt, "ranks": ranks, "lines": lines, **cursor_field}


def _since(folder: RunFolder, query: LogQuery, line_filter: Filter) -> dict[str, Any]:
    try:
        follower = Follower(folder, line_filter, [], query.after, newer=query.attempt is None)
    except ValueError as error:
        raise UsageError("after= is not a valid cursor", "use the cursor from the previous response") from error
    lines = follower.read_new_lines()
    attempt = files.select_attempt(folder, query.attempt)
    return {"attempt": attempt, "ranks": files.ranks(folder, attempt), "lines": lines, "cursor": follower.cursor}


def compile_pattern(text: str | None) -> Pattern | None:
    """Compile a grep pattern. Raises UsageError if it is invalid."""
    if not text:
        return None
    try:
        return Pattern(text)
    except ValueError as error:
        raise UsageError(
            f"grep is not a supported regular expression: {error}",
            "use RE2 syntax: no lookarounds or backreferences",
        ) from error


def read_backwards(path: Path) -> Iterator[dict[str, Any]]:
    """Yield the objects in the last MAX_SCAN_BYTES bytes of a JSON-lines file, newest first. Skips invalid lines."""
    return parse_objects(files.read_backwards(path, most=MAX_SCAN_BYTES))
