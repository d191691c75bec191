"""`zrun events`: tells what happened to a job, or lists every record with the event that caused it."""

import time
from collections.abc import Callable, Iterable
from typing import Any

import click

from zrun.cli.commands.job_command import job_command
from zrun.cli.output import console
from zrun.cli.output.story import Story, format_fields, record_name
from zrun.client.logs import MAX_REMOTE_LINES, is_over
from zrun.client.lookup import Target
from zrun.formats.logs.follow import FileFollower

_LONGEST = 2000


@job_command
@click.option("-f", "--follow", is_flag=True, help="Stream new events until the job finishes.")
@click.option("--tail", type=click.IntRange(min=0), default=0, help="Show only the last N events (default: 0, all).")
@click.option("--all", "internal", is_flag=True, help="Include zrun's internal records, as --json always does.")
def events(target: Target, follow: bool, tail: int, internal: bool, as_json: bool) -> int:
    """Show what happened to JOB: its states, incidents, decisions and checkpoints."""
    convert: Callable[[dict[str, Any]], Any]
    if as_json:
        convert = dict
    elif internal:
        convert = format_record
    else:
        convert = _story_formatter()
    put: Callable[[Any], None] = console.put_json_line if as_json else console.put_line

    def show(records: Iterable[dict[str, Any]], last: int = 0) -> None:
        """Print the `last` records that have a line, or all of them if `last` is 0."""
        for line in list(filter(None, map(convert, records)))[-last:]:
            put(line)

    if target.folder is None:
        # The run is known only to a coordinator. The default format has no line for some records, so it may need
        # more than `tail` of them.
        limit = min(tail, MAX_REMOTE_LINES) if tail and (as_json or internal) else MAX_REMOTE_LINES
        with target.client() as client:
            show(client.read(target.job, "events", tail=limit)["events"], tail)
        return 0

    follower = FileFollower(target.folder.events)
    show(follower.read(1 << 30), tail)
    while follow:
        # Ask before reading, so that the job's last records are not missed.
        has_ended = is_over(target)
        new_records = follower.read()
        show(new_records)
        if has_ended and not new_records:
            break
        time.sleep(0.2)
    return 0


def _story_formatter() -> Callable[[dict[str, Any]], str]:
    story = Story()

    def format_line(record: dict[str, Any]) -> str:
        text = story.tell(record)
        return text and f"{record.get('ts', '')}  {console.one_line(text, _LONGEST)}"

    return format_line


def format_record(record: dict[str, Any]) -> str:
    """`12:00:01.123  #41 because #40  RankEnded  node=a attempt=1`."""
    timestamp = str(record.get("ts") or record.get("at") or "")
    number = record.get("n")
    because = record.get("because")
    label = f"#{number}" if number is not None else ""
    cause = f"because #{because}" if because and isinstance(because, int) else ""
    parts = (timestamp, f"{label} {cause}".strip(), record_name(record), console.clean(format_fields(record)))
    return "  ".join(part for part in parts if part)
