"""`zrun events`: tells what happened to a job, or lists every record with the event that caused it."""

import time
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import click

from zrun.cli.commands.job_command import job_command
from zrun.cli.output import console
from zrun.cli.output.story import Story, format_fields, record_name
from zrun.client.logs import MAX_REMOTE_LINES, is_over
from zrun.client.lookup import Target
from zrun.core.errors import UnreachableError
from zrun.core.storage import reads
from zrun.formats.logs import files
from zrun.formats.logs.follow import FileFollower

_MAX_LINE_LENGTH = 2000
_REMOTE_POLL_S = 0.5
_READ_AT_ONCE = 1 << 18
_CONTEXT_LINES = 100
"""The lines that are read before a tail, because a state's line omits what the lines before it have said."""

_Converter = Callable[[dict[str, Any]], Any]
"""Returns what to print for a record, or something false."""


@job_command
@click.option("-f", "--follow", is_flag=True, help="Stream new events until the job finishes.")
@click.option("--tail", type=click.IntRange(min=0), default=0, help="Show only the last N events (default: 0, all).")
@click.option("--all", "internal", is_flag=True, help="Include zrun's internal records, as --json always does.")
def events(target: Target, follow: bool, tail: int, internal: bool, as_json: bool) -> int:
    """Show what happened to JOB: its states, incidents, decisions and checkpoints."""

    def make_converter() -> _Converter:
        if as_json:
            return dict
        return format_record if internal else _story_formatter()

    convert = make_converter()
    put: Callable[[Any], None] = console.put_json_line if as_json else console.put_line

    def show(records: Iterable[dict[str, Any]], last: int = 0) -> None:
        """Print the `last` records that have a line, or all of them if `last` is 0."""
        for line in list(filter(None, map(convert, records)))[-last:]:
            put(line)

    if target.folder is None:
        # The run is known only to a coordinator. Fetching `tail` records is enough if each gets a line, as with --json
        # and --all. Following needs more: all records of the last event, to tell which ones are new.
        limit = min(tail, MAX_REMOTE_LINES) if tail and (as_json or internal) and not follow else MAX_REMOTE_LINES
        with target.client() as client:
            records = client.read(target.job, "events", tail=limit)["events"]
        show(records, tail)
        if follow:
            for new_records in _follow_coordinator(target, records):
                show(new_records)
        return 0

    reads.check_readable(target.folder.events)
    follower = FileFollower(target.folder.events, at_end=bool(tail), may_have_gap=False)
    if tail:
        show(_read_last_records(target.folder.events, follower.end, tail + _CONTEXT_LINES, make_converter), tail)
    else:
        while records := follower.read(_READ_AT_ONCE):
            show(records)
    while follow:
        # Ask before reading, so that the job's last records are not missed.
        has_ended = is_over(target)
        new_records = follower.read()
        show(new_records)
        if has_ended and not new_records:
            break
        time.sleep(0.2)
    return 0


def _read_last_records(
    path: Path, end: int, count: int, make_converter: Callable[[], _Converter]
) -> list[dict[str, Any]]:
    """Return enough of the last records before the offset `end` for `count` lines, oldest first."""
    # A record that has no line by itself has none after others either. One that has may still repeat its predecessor.
    candidates = (record for record in map(files.parse, files.read_backwards(path, end)) if make_converter()(record))
    newest_first: list[dict[str, Any]] = []
    while more := list(islice(candidates, max(count, len(newest_first)))):
        newest_first += more
        if sum(map(bool, map(make_converter(), reversed(newest_first)))) >= count:
            break
    return newest_first[::-1]


def _follow_coordinator(target: Target, known_records: list[dict[str, Any]]) -> Iterator[list[dict[str, Any]]]:
    """Yield the records that come after `known_records`, until the job has finished."""
    with target.client() as client:
        while True:
            has_ended = is_over(target)
            time.sleep(_REMOTE_POLL_S)

            # The last event is read again, because decisions and remarks may have been added under its number.
            last_record = known_records[-1] if known_records else {}
            # An event's record has its number as `n`. A decision's has the number of the event behind it as `because`.
            last_number = last_record.get("n") or last_record.get("because") or 1
            try:
                records = client.read(target.job, "events", tail=MAX_REMOTE_LINES, after=last_number - 1)["events"]
            except UnreachableError:  # event numbers stay valid across a coordinator restart
                records = []

            if new_records := [record for record in records if record not in known_records]:
                known_records = records
                yield new_records
            elif has_ended:
                return


def _story_formatter() -> Callable[[dict[str, Any]], str]:
    story = Story()

    def format_line(record: dict[str, Any]) -> str:
        text = story.format_record(record)
        return text and f"{record.get('ts', '')}  {console.one_line(text, _MAX_LINE_LENGTH)}"

    return format_line


def format_record(record: dict[str, Any]) -> str:
    """`12:00:01.123  #41 because #40  RankEnded  node=a attempt=1`."""
    timestamp = str(record.get("ts") or record.get("at") or "")
    number = record.get("n")
    because = record.get("because")
    label = f"#{number}" if number is not None else ""
    cause = f"because #{because}" if because and isinstance(because, int) else ""
    parts = (
        timestamp,
        f"{label} {cause}".strip(),
        record_name(record),
        console.escape_control_characters(format_fields(record)),
    )
    return "  ".join(part for part in parts if part)
