"""`zrun logs`: filters and prints the ranks' output, from the run directory or a remote coordinator."""

import re
import sys
from datetime import UTC, datetime
from typing import Final

import click

from zrun.cli.commands.job_command import whole_job_command
from zrun.cli.options import parse_since
from zrun.cli.output import console
from zrun.client import slurm_record
from zrun.client.logs import read_logs
from zrun.client.lookup import Target
from zrun.core.errors import UsageError
from zrun.core.strings.number_lists import parse_numbers
from zrun.formats.logs import files
from zrun.formats.logs.files import Line
from zrun.formats.logs.merge import Filter

LEVELS: Final = tuple(files.LEVELS)


@whole_job_command
@click.option("-f", "--follow", is_flag=True, help="Stream new lines until the job, or --attempt N, finishes.")
@click.option("--rank", metavar="R[,R]", help="Show only these ranks, for example 0,2 or 0-7.")
@click.option("--node", metavar="N", help="Show only the ranks on this node.")
@click.option("--attempt", metavar="N", help="Attempt number, or `all` (default: the latest).")
@click.option("--first-error", is_flag=True, help="Show the attempt's first error and that rank's subsequent output.")
@click.option("--level", type=click.Choice(LEVELS, case_sensitive=False), help="Minimum log level.")
@click.option("--since", "since_", metavar="T", help="Show lines newer than a duration (10m) or a timestamp.")
@click.option(
    "--tail",
    type=click.IntRange(min=0),
    default=1000,
    show_default=True,
    help="Show only the last N lines; 0 shows all.",
)
@click.option("--grep", metavar="RE", help="Show lines that match this regular expression.")
@click.option("--stream", type=click.Choice(["stdout", "stderr"]), help="Show only this output stream.")
def logs(
    target: Target,
    follow: bool,
    rank: str | None,
    node: str | None,
    attempt: str | None,
    first_error: bool,
    level: str | None,
    since_: str | None,
    tail: int,
    grep: str | None,
    stream: str | None,
    as_json: bool,
) -> int:
    """Show the output of JOB's ranks (default: the last 1000 lines of the latest attempt)."""
    line_filter = Filter(
        frozenset(parse_numbers(rank, "rank")) if rank else None,
        node,
        level,
        parse_since(since_, datetime.now(UTC)) if since_ else "",
        _pattern(grep),
        stream,
    )
    if attempt is not None and attempt != "all" and not attempt.isdecimal():
        raise UsageError(f"invalid attempt {attempt!r}", "use a number starting at 1, or `all`")
    # A run that waits for Slurm prints nothing, perhaps for hours, so say what it is waiting for.
    if follow and slurm_record.read(target.folder) and "slurm_job" in (status := target.status()):
        console.say(f"zrun: {status['reason']}")
    show = console.put_json_line if as_json else show_line
    for line in read_logs(target, line_filter, attempt, tail, follow=follow, first_error=first_error):
        show(line)
    return 0


def _pattern(grep: str | None) -> re.Pattern[str] | None:
    try:
        return re.compile(grep) if grep else None
    except re.error as error:
        raise UsageError(f"--grep {grep!r} is not a valid regular expression: {error}") from error


def show_line(line: Line) -> None:
    """`[rank 0] text`; errors red on a terminal."""
    text = console.render_rank_line(line.get("rank", "?"), files.full_text(line))
    is_error = files.severity(line) >= files.LEVELS["error"]
    console.put_line(console.paint(text, "red", sys.stdout) if is_error else text)
