"""Queries the rank logs of one attempt or all: a page of lines, the first error, or the lines after a cursor.

Lines returned and bytes read are bounded, regardless of the query and the file sizes.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from zrun.core.errors import NotFoundError, UsageError
from zrun.core.lenient_json import parse_objects
from zrun.core.run_dir import RunFolder
from zrun.core.strings.pattern import Pattern
from zrun.formats.logs import files, merge
from zrun.formats.logs.follow import FileFollower, LogPosition, Positions, format_cursor, parse_cursor
from zrun.formats.logs.merge import Filter, Follower
from zrun.formats.logs.pages import read_page

MAX_SCAN_BYTES: Final = 32 << 20
"""Maximum bytes searched per rank and request."""
LONGEST_MATCH: Final = 4096
"""Maximum characters of a line that are matched against a pattern."""
LONGEST_CURSOR: Final = 60_000
MAX_ATTEMPTS: Final = 10
"""Maximum attempts searched per page."""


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
    from_start: bool = False
    """Read the first `tail` lines instead of the last."""
    page: str = ""
    """Go on in the same direction from this `next_page` of an earlier response."""
    all_attempts: bool = False


def query_logs(folder: RunFolder, query: LogQuery, line_filter: Filter, blamed: set[tuple[int, int]]) -> dict[str, Any]:
    """Return the fields of a LogLines response, except `job`. `blamed` has each root cause's (attempt, rank)."""
    if query.after:
        return _since(folder, query, line_filter)
    if query.page:
        try:
            attempt, positions = parse_cursor(query.page)
        except ValueError as error:
            raise UsageError("page= is not valid", "use `next_page` from the previous response") from error
        return _pages(folder, files.select_attempt(folder, attempt), positions, query, line_filter)

    attempt = files.select_attempt(folder, query.attempt)
    attempts = (files.attempts(folder) if query.all_attempts else []) or [attempt]
    ranks = sorted({rank for number in attempts for rank in files.ranks(folder, number)}) if line_filter.ranks else []
    missing = sorted((line_filter.ranks or frozenset()) - set(ranks))
    # A client that follows may name a rank that has not written its log yet.
    if missing and not query.follow:
        where = "any attempt" if query.all_attempts else f"attempt {attempt}"
        raise NotFoundError(f"no log of rank {missing[0]} in {where}", f"ranks with logs: {ranks or 'none'}")

    if query.from_start and not query.first_error:
        return _pages(folder, attempts[0], {}, query, line_filter)

    # The lines end where the cursor begins, so that none is returned twice.
    ends = _ends(folder, attempt, line_filter)
    cursor_field = {"cursor": format_cursor(attempt, ends)} if query.follow else {}
    if not query.first_error:
        return _pages(folder, attempt, ends, query, line_filter) | cursor_field

    lines = merge.first_error(folder, attempts, blamed, line_filter, min(query.tail, merge.AFTER_ERROR))
    return {"attempt": attempt, "ranks": files.ranks(folder, attempt), "lines": lines[: query.tail], **cursor_field}


def _ends(folder: RunFolder, attempt: int, line_filter: Filter) -> Positions:
    ranks = line_filter.select_ranks(files.ranks(folder, attempt))
    return {rank: FileFollower(folder.rank_log(attempt, rank), at_end=True).place for rank in ranks}


def _pages(folder: RunFolder, attempt: int, known: Positions, query: LogQuery, line_filter: Filter) -> dict[str, Any]:
    """Read from `known` on. With `all_attempts`, go on into the next attempts in that direction."""
    answer = _page(folder, attempt, known, query, line_filter)
    attempts = files.attempts(folder) if query.all_attempts else []
    later = [number for number in attempts if number > attempt]
    earlier = [number for number in reversed(attempts) if number < attempt]

    for searched, number in enumerate(later if query.from_start else earlier, 1):
        if "next_page" in answer:
            break
        start = {} if query.from_start else _ends(folder, number, line_filter)
        lines = answer["lines"]
        missing = query.tail - len(lines)
        if not missing or searched == MAX_ATTEMPTS:
            return answer | {"next_page": format_cursor(number, start), "stopped_early": missing > 0}
        answer = _page(folder, number, start, replace(query, tail=missing), line_filter)
        answer["lines"] = lines + answer["lines"] if query.from_start else answer["lines"] + lines
    return answer


def _page(folder: RunFolder, attempt: int, known: Positions, query: LogQuery, line_filter: Filter) -> dict[str, Any]:
    ranks = files.ranks(folder, attempt)
    # A log that has appeared since the previous page is at its start.
    positions = {rank: known.get(rank, LogPosition()) for rank in line_filter.select_ranks(ranks)}
    page = read_page(
        folder, attempt, positions, line_filter, count=query.tail, most=MAX_SCAN_BYTES, backwards=not query.from_start
    )

    answer: dict[str, Any] = {"attempt": attempt, "ranks": ranks, "lines": page.lines}
    reached = format_cursor(attempt, page.positions)
    if page.has_more:
        answer |= {"next_page": reached, "stopped_early": len(page.lines) < query.tail}
    if query.follow and query.from_start:
        answer["cursor"] = reached
    return answer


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
