"""Shared click options, and parsers for durations and times."""

from collections.abc import Callable
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, Final

import click

from zrun.core.errors import UsageError
from zrun.core.strings.formatting import format_timestamp
from zrun.spec.field_types import units
from zrun.spec.syntax.problem import Wrong

_DURATION_HINT: Final = "for example 90s, 15m, 2h30m or 7d"


def complete_job(_ctx: click.Context, _parameter: click.Parameter, begun: str) -> list[str]:
    """Job ids and names for the shell's completion."""
    from zrun.client import unlisted_runs

    registered, unlisted = unlisted_runs.list_runs()
    known = [*registered, *unlisted]
    words = dict.fromkeys([*(entry.job for entry in known), *(entry.name for entry in known)])
    return [word for word in words if word.startswith(begun)]


FILE: Final = click.Path(path_type=Path, dir_okay=False)
FOLDER: Final = click.Path(path_type=Path, file_okay=False)

job_argument: Final = click.argument("job", required=False, shell_complete=complete_job)
coordinator_option: Final = click.option(
    "--coordinator", metavar="URL", help="Coordinator address (default: ZRUN_COORDINATOR)."
)
json_option: Final = click.option("--json", "as_json", is_flag=True, help="Print JSON to stdout.")
allow_changed_option: Final = click.option(
    "--allow-changed",
    multiple=True,
    metavar="KEY",
    help="Resume even though KEY differs from the checkpoint; repeatable.",
)


def env_file_option(help_text: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    kind = click.Path(path_type=Path)
    return click.option("--env-file", "env_files", multiple=True, type=kind, metavar="FILE", help=help_text)


def parse_label(text: str) -> tuple[str, str]:
    """Split `team=vision` into key and value. Raises UsageError."""
    key, equals, value = text.partition("=")
    if not key or not equals:
        raise UsageError(f"--label {text!r} is not in the form KEY=VALUE", "for example --label team=vision")
    return key, value


def parse_duration(text: str) -> float:
    """A duration as in a job file, but of any length -> seconds. Raises UsageError."""
    try:
        return units.unbounded_duration_s(text)
    except Wrong as wrong:
        raise UsageError(wrong.message, wrong.suggestion or _DURATION_HINT) from None


def parse_age(text: str) -> float:
    """As `parse_duration`, for how long ago something was. Slurm's forms would be ambiguous there."""
    if units.is_slurm_duration(text):
        raise UsageError(f"{text!r} could be a duration, a time of day or a date", f"give units, {_DURATION_HINT}")
    return parse_duration(text)


def parse_since(text: str, now: datetime) -> str:
    """A duration before `now`, or an RFC 3339 time -> RFC 3339 UTC as in the log lines. Raises UsageError."""
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        try:
            moment = now - timedelta(seconds=parse_age(text))
        except (UsageError, OverflowError):
            raise UsageError(
                f"{text!r} is neither a duration nor a time", "for example 10m or 2026-01-31T12:00:00Z"
            ) from None
    if moment.tzinfo is None:
        moment = moment.astimezone()
    return format_timestamp(moment)
