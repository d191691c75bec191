"""Reads and follows the ranks' output, from the run directory or a remote coordinator.

`read_logs` first yields the existing lines. To follow a job, it then polls for new ones: locally with a `Follower`,
which remembers its position in each log file, and remotely with a cursor from the coordinator.
"""

import time
from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial
from typing import Any, Final

from zrun.client.lookup import Target
from zrun.core import stdio
from zrun.core.errors import NotFoundError, UnreachableError
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL
from zrun.core.storage import reads
from zrun.decisions.views.schema import IncidentSummary
from zrun.formats.logs import files, merge
from zrun.formats.logs.files import Line
from zrun.formats.logs.merge import Filter, Follower

MAX_REMOTE_LINES: Final = 10_000
"""Maximum number of lines that a coordinator returns per request."""
_POLL_S: Final = 0.1
_REMOTE_POLL_S: Final = 0.5


def read_logs(
    target: Target, wanted: Filter, attempt: str | None, tail: int, *, follow: bool, first_error: bool = False
) -> Iterator[Line]:
    """Yield log lines. `attempt` is a number, `all` or None for the latest. A `tail` of 0 means all lines.

    With `first_error`, the lines of the first error take the place of the last `tail` lines.
    """
    if target.folder is None:
        yield from _from_coordinator(target, wanted, attempt, tail, first_error, follow)
        return

    reads.check_readable(target.folder.root / "logs")
    attempts = _choose_attempts(target.folder, attempt)
    _check_readable(target.folder, attempts, wanted)
    only_attempt = _number(attempt)
    if not follow:  # when following, a rank's log may still appear
        _check_ranks(target.folder, attempts, wanted)
    # The follower starts at the logs' current end. With `newer`, it also picks up attempts that begin later.
    follower = Follower(target.folder, wanted, attempts, newer=only_attempt is None) if follow else None

    if first_error:
        yield from _first_error(target, target.folder, attempts, wanted, follow=follow)
    elif tail:
        # These lines end where the follower begins, so that none is shown twice.
        yield from merge.last_lines(target.folder, attempts, wanted, tail, follower)
    else:
        yield from merge.all_lines(target.folder, attempts, wanted, follower)
    if follower is not None:
        yield from _follow(target, follower.read_new_lines, _POLL_S, only_attempt)


def _first_error(
    target: Target, folder: RunFolder, attempts: list[int], wanted: Filter, *, follow: bool
) -> Iterable[Line]:
    """Return the lines of the first error in these attempts. If none was logged, tell the user what is known."""
    faults = _faults(target, attempts)
    failed_ranks = {(attempt, incident["rank"]) for attempt, incident in faults if incident["rank"] is not None}
    if lines := merge.first_error(folder, attempts, failed_ranks, wanted):
        return lines

    # A rank that was killed or has hung may have logged no error, but its incident names the cause.
    if faults:
        failed_attempt, fault = faults[0]
        if fault["headline"]:
            cause = "".join(filter(str.isprintable, fault["headline"]))
            stdio.say(f"zrun: no matching error was logged; attempt {failed_attempt} ended because of {cause}")
            return []
    if not follow:  # when following, an error may still come
        _report_no_error(folder, attempts)
    return []


def _choose_attempts(folder: RunFolder, attempt: str | None) -> list[int]:
    """Return the attempts whose logs to read. Raises NotFoundError for a number without logs."""
    if attempt is None:
        return files.attempts(folder)[-1:]
    if attempt == "all":
        return files.attempts(folder)
    return [files.select_attempt(folder, int(attempt))]


def _number(attempt: str | None) -> int | None:
    """Return the requested attempt number, or None for the latest or all attempts."""
    return None if attempt in {None, "all"} else int(attempt or 0)


def _check_readable(folder: RunFolder, attempts: list[int], wanted: Filter) -> None:
    """Raise OSError if a requested log cannot be opened. Its readers would take it for an empty one."""
    for attempt in attempts:
        reads.check_readable(folder.attempt_logs(attempt))
        for rank in files.ranks(folder, attempt):
            if wanted.ranks is None or rank in wanted.ranks:
                reads.check_readable(folder.rank_log(attempt, rank))


def _check_ranks(folder: RunFolder, attempts: list[int], wanted: Filter) -> None:
    """Raise NotFoundError if logs exist, but none from the requested ranks."""
    logged_ranks = sorted({rank for attempt in attempts for rank in files.ranks(folder, attempt)})
    if logged_ranks and wanted.ranks is not None and not wanted.ranks & set(logged_ranks):
        requested_text = ", ".join(map(str, sorted(wanted.ranks)[:8]))
        logged_text = (
            ", ".join(map(str, logged_ranks)) if len(logged_ranks) <= 16 else f"{logged_ranks[0]}-{logged_ranks[-1]}"
        )
        raise NotFoundError(f"there are no logs of rank {requested_text}", f"ranks with logs: {logged_text}")


def _report_no_error(folder: RunFolder, attempts: list[int]) -> None:
    """Report that no error was found. Suggests other attempts, since the error often preceded a restart."""
    if len(attempts) == 1:
        others = "; use `--attempt all` to search every attempt" if len(files.attempts(folder)) > 1 else ""
        stdio.say(f"zrun: no error found in attempt {attempts[0]}{others}")
    else:
        stdio.say("zrun: no error found in any attempt" if attempts else "zrun: no logs yet")


def _faults(target: Target, attempts: list[int]) -> list[tuple[int, IncidentSummary]]:
    """Return each of these attempts that an incident ended, with that incident."""
    faults = [incident for incident in target.status()["incidents"] if not incident["suspicion"]]
    # An incident that names no attempt has 0 there, and is taken to match each one.
    return [(attempt, incident) for attempt in attempts for incident in faults if incident["attempt"] in {0, attempt}]


def _follow(
    target: Target, read_new: Callable[[], list[Line]], poll_s: float, only_attempt: int | None
) -> Iterator[Line]:
    """Yield new lines until the job, or `only_attempt` if given, has finished and its logs are drained."""
    checked_at = 0.0
    over = False
    while True:
        now = time.monotonic()
        # The end is checked before reading, so that lines written in between are not missed.
        if now - checked_at >= 1.0:
            checked_at = now
            over = is_over(target) if only_attempt is None else is_over(target, only_attempt)

        lines = read_new()
        yield from lines
        if over and not lines:
            return
        if not lines:
            time.sleep(poll_s)


def is_over(target: Target, attempt: int | None = None) -> bool:
    """Whether the job has finished or was interrupted, or the given attempt has ended."""
    try:
        status = target.status()
    except UnreachableError:
        return False  # the coordinator may only be restarting
    ended = attempt is not None and any(
        entry["attempt"] > attempt or (entry["attempt"] == attempt and entry["ended_at_s"] is not None)
        for entry in status["attempts"]
    )
    return ended or status["state"] in FINAL or not status["live"]


def _from_coordinator(
    target: Target, wanted: Filter, attempt: str | None, tail: int, first_error: bool, follow: bool
) -> Iterator[Line]:
    """Read logs through the coordinator when the run directory is not on this machine."""
    filters = {
        "node": wanted.node,
        "level": wanted.level,
        "since": wanted.earliest_timestamp or None,
        "stream": wanted.stream,
        "rank": ",".join(map(str, sorted(wanted.ranks))) if wanted.ranks else None,
        "grep": wanted.grep.pattern if wanted.grep else None,
    }
    options: dict[str, str] = {}
    if first_error:
        options["first_error"] = "true"
    if follow:
        options["follow"] = "true"
    only_attempt = _number(attempt)
    with target.client(timeout_s=30.0) as client:
        request = partial(client.read, target.job, "logs", attempt=only_attempt or attempt, **filters, **options)
        if tail or first_error:
            answer = _last_lines(request, tail or MAX_REMOTE_LINES)
            yield from answer["lines"]
            cursor = answer.get("cursor")
        else:
            cursor = yield from _all_lines(request)

        if not follow or cursor is None:
            return

        def read_new() -> list[Line]:
            nonlocal cursor
            try:
                page = client.read(target.job, "logs", **filters, after=cursor)
            except UnreachableError:  # the cursor stays valid across a coordinator restart
                return []
            cursor = page["cursor"]
            lines: list[Line] = page["lines"]
            return [line for line in lines if only_attempt is None or line.get("attempt", only_attempt) == only_attempt]

        yield from _follow(target, read_new, _REMOTE_POLL_S, only_attempt)


def _last_lines(request: Callable[..., Any], count: int) -> dict[str, Any]:
    """Return the answer with the last `count` lines, however many requests the search for them takes."""
    answer: dict[str, Any] = request(tail=min(count, MAX_REMOTE_LINES))
    page = answer
    while "next_page" in page and (missing := count - len(answer["lines"])) > 0:
        page = request(tail=min(missing, MAX_REMOTE_LINES), page=page["next_page"])
        answer["lines"] = page["lines"] + answer["lines"]
    return answer


def _all_lines(request: Callable[..., Any]) -> Generator[Line, None, str | None]:
    """Yield the lines from their start, and return the cursor at their end, if one was requested."""
    options = {"tail": MAX_REMOTE_LINES, "from_start": "true"}
    page = request(**options)
    yield from page["lines"]
    while "next_page" in page:
        page = request(**options, page=page["next_page"])
        yield from page["lines"]
    cursor: str | None = page.get("cursor")
    return cursor
