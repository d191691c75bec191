"""`zrun metrics`: exports every value that a job's ranks have reported, as CSV or JSON Lines."""

import csv
import json
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, Final

import click

from zrun.cli.commands.job_command import job_command
from zrun.cli.output import console
from zrun.client.lookup import Target
from zrun.client.unpacked_bundle import require_whole_run
from zrun.core.errors import Exit, NotFoundError, ZrunError
from zrun.core.strings.formatting import format_timestamp
from zrun.core.strings.text import escape_surrogates
from zrun.formats.metrics.records import Record, Value, list_files, read_records, to_number

_FIXED_COLUMNS: Final = ("time", "attempt", "rank", "step")
_MOST_LISTED: Final = 20


@job_command
@click.option(
    "--format", "kind", type=click.Choice(["csv", "jsonl"]), default="csv", help="The output format (default: csv)."
)
@click.option("--json", "as_json", is_flag=True, help="The same as --format jsonl.")
@click.option("--name", "names", multiple=True, metavar="METRIC", help="Only this metric; repeatable.")
@click.option("--rank", "ranks", multiple=True, type=click.IntRange(min=0), help="Only this rank; repeatable.")
@click.option("--attempt", type=click.IntRange(min=1), help="Only this attempt.")
def metrics(
    target: Target, kind: str, as_json: bool, names: tuple[str, ...], ranks: tuple[int, ...], attempt: int | None
) -> int:
    """Print every value that JOB has reported, one row per report."""
    require_whole_run(target.folder, "metrics")
    if not (files := list_files(target.local_folder())):
        raise NotFoundError(
            f"{target.job} has recorded no metrics",
            "they come from run.report(), Trainer and Lightning; runs of zrun 0.2.0 and older have only their charts",
        )

    def select() -> Iterator[Record]:
        for record in read_records(files):
            if attempt not in (None, record.attempt) or (ranks and record.rank not in ranks):
                continue
            if not names:
                if record.values:
                    yield record
            elif values := {name: value for name, value in record.values.items() if name in names}:
                yield replace(record, values=values)

    try:
        attempts = {attempt} if attempt else set()
        _check_known({"metric": {*names}, "rank": {*ranks}, "attempt": attempts}, read_records(files))
        if as_json or kind == "jsonl":
            _write_json_lines(select())
        else:
            _write_csv(select)
    # A reader such as `head` has left. That is an OSError too, but no failure of the export.
    except BrokenPipeError:
        raise
    except OSError as error:
        raise ZrunError(f"cannot export the metrics of {target.job}: {error}") from error
    return Exit.DONE


def _check_known(wanted: dict[str, set[Any]], records: Iterator[Record]) -> None:
    """Raise NotFoundError unless each wanted metric, rank and attempt occurs. Reads no further than needed."""
    seen: dict[str, set[Any]] = {filter_name: set() for filter_name in wanted}
    # Read on while something is missing. With `--rank 3`, `filter_name` is "rank" until a record of rank 3 has come.
    while filter_name := next(
        (filter_name for filter_name in wanted if not wanted[filter_name] <= seen[filter_name]), None
    ):
        if (record := next(records, None)) is None:
            listed = console.one_line(", ".join(map(str, sorted(seen[filter_name])[:_MOST_LISTED])))
            missing = min(wanted[filter_name] - seen[filter_name])
            raise NotFoundError(
                f"there are no values of {filter_name} {missing!r}", f"{filter_name}s with values: {listed}"
            )
        seen["metric"].update(record.values)
        seen["rank"].add(record.rank)
        seen["attempt"].add(record.attempt)


def _fixed_fields(record: Record) -> list[Any]:
    return [format_timestamp(record.at), record.attempt, record.rank, record.step]


def _write_json_lines(records: Iterator[Record]) -> None:
    for record in records:
        print(json.dumps({**dict(zip(_FIXED_COLUMNS, _fixed_fields(record), strict=True)), "values": record.values}))
    sys.stdout.flush()


def _write_csv(select: Callable[[], Iterator[Record]]) -> None:
    """Write one column for each metric, in two passes over the records.

    The first pass finds the columns. If a running job adds a metric after that, the export ends before the first
    record that has it.
    """
    names = dict.fromkeys(name for record in select() for name in record.values)
    used_titles = {*_FIXED_COLUMNS, *names}
    metric_titles = []
    for name in names:
        title = name
        # A metric may have the name of a fixed column. The metric `step` gets the title `step_`.
        while name in _FIXED_COLUMNS and title in used_titles:
            title += "_"
        metric_titles.append(_text_cell(title))

    console.prepare_for_document()
    writer = csv.writer(sys.stdout, quoting=csv.QUOTE_NONNUMERIC, lineterminator="\n")
    writer.writerow([*_FIXED_COLUMNS, *metric_titles])
    for record in select():
        if not record.values.keys() <= names.keys():
            break
        writer.writerow([*_fixed_fields(record), *(_cell(record.values.get(name)) for name in names)])
    sys.stdout.flush()


def _cell(value: Value) -> Value:
    if not isinstance(value, str):
        return value
    number = to_number(value)
    return _text_cell(value) if number is None else number


def _text_cell(text: str) -> str:
    """Put an apostrophe before text that a spreadsheet might read as a formula, a number or a date."""
    shown = console.escape_control_characters(text) if sys.stdout.isatty() else escape_surrogates(text)
    return shown if not shown or shown[0].isalpha() else f"'{shown}"
