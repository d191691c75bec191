"""Formats timestamps, byte counts, lists and sets of ranks for logs, JSON output and messages."""

from collections.abc import Iterable, Sequence
from datetime import datetime, timezone


def format_timestamp(moment: datetime | float, *, timespec: str = "milliseconds") -> str:
    """Format a datetime or Unix time in UTC: `2026-01-31T12:00:00.000Z`. A naive datetime is local time."""
    if not isinstance(moment, datetime):
        moment = datetime.fromtimestamp(moment, timezone.utc)
    return moment.astimezone(timezone.utc).isoformat(timespec=timespec).replace("+00:00", "Z")


def current_timestamp(*, timespec: str = "milliseconds") -> str:
    """Return the current time in the form of `format_timestamp`."""
    return format_timestamp(datetime.now(timezone.utc), timespec=timespec)


def format_size(count: float) -> str:
    """Format a byte count in the largest binary unit that fits: `512 B`, `1.4 MiB`."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if count < 1024:
            return f"{count:.0f} {unit}" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1024
    return f"{count:.1f} TiB"


def format_list(items: Sequence[object], most: int) -> str:
    """List the first `most` items and count the rest: `a, b and 3 more`."""
    return ", ".join(map(str, items[:most])) + (f" and {len(items) - most} more" if len(items) > most else "")


def format_ranks(ranks: Iterable[int]) -> str:
    """Format ranks as sorted ranges without duplicates: `rank 3`, `ranks 0-2, 5`."""
    numbers = sorted(set(ranks))
    spans: list[list[int]] = []
    for number in numbers:
        if spans and number == spans[-1][1] + 1:
            spans[-1][1] = number
        else:
            spans.append([number, number])
    text = ", ".join(str(first) if first == last else f"{first}-{last}" for first, last in spans)
    return f"{'rank' if len(numbers) == 1 else 'ranks'} {text}"


def format_ranks_with(ranks: Iterable[int], singular: str, plural: str) -> str:
    """Format ranks as the subject of a verb: `rank 3 is`, `ranks 0-2 are`."""
    numbers = set(ranks)
    return f"{format_ranks(numbers)} {singular if len(numbers) == 1 else plural}"


def format_duration(seconds: float | None) -> str:
    """`0.4s`, `12s`, `3m 20s`, `2h 05m`, `3d 04h`; `-` for unknown."""
    if seconds is None:
        return "-"
    if seconds < 10:
        return f"{seconds:.1f}s"
    whole = int(seconds)
    if whole < 60:
        return f"{whole}s"
    if whole < 3600:
        return f"{whole // 60}m {whole % 60:02d}s"
    if whole < 86400:
        return f"{whole // 3600}h {whole % 3600 // 60:02d}m"
    return f"{whole // 86400}d {whole % 86400 // 3600:02d}h"


def truncate(text: str, most: int) -> str:
    """Return at most `most` characters, of which the last is an ellipsis if some were cut."""
    return text if len(text) <= most else f"{text[: most - 1]}…"
