"""Terminal output: data goes to stdout and messages to stderr, with colour only on a terminal."""

import codecs
import io
import json
import os
import re
import sys
from collections.abc import Sequence
from typing import Any, Final, TextIO

from zrun.core import env, stdio
from zrun.core.strings.formatting import format_duration as format_duration  # noqa: PLC0414 - the commands use it from here
from zrun.core.strings.formatting import format_size, truncate

_CODES: Final = {"red": "31", "green": "32", "yellow": "33", "cyan": "36", "dim": "2", "bold": "1"}
_COLOUR: Final = re.compile(r"(\x1b\[[0-9;]*m)")
_REDRAW: Final = re.compile(r"\x1b\[(?:[0-9;]*[A-HK]|\?25[hl])")
"""Sequences with which progress bars move or hide the cursor, and erase a line. They mean nothing in a log."""
_UNSAFE: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]+")
"""Characters that move the cursor, change the text direction or cannot be encoded."""
_LONGEST: Final = 280


def supports_colour(stream: TextIO) -> bool:
    """Whether the stream is a colour terminal and NO_COLOR is unset."""
    return stream.isatty() and not env.get("NO_COLOR") and env.get("TERM") != "dumb"


def paint(text: str, style: str, stream: TextIO) -> str:
    return f"\x1b[{_CODES[style]}m{text}\x1b[0m" if supports_colour(stream) else text


def escape_control_characters(text: str) -> str:
    """Escape control characters in a job's output. Colour codes are kept only if stdout supports them."""
    keeps_colours = supports_colour(sys.stdout)
    # The pattern has a group, so plain texts and colour codes alternate in `parts`.
    parts = _COLOUR.split(text)
    texts = [_UNSAFE.sub(lambda match: match[0].encode("unicode_escape").decode(), part) for part in parts[::2]]
    colours = [part if keeps_colours else "" for part in parts[1::2]]
    joined = "".join(plain + colour for plain, colour in zip(texts, [*colours, ""], strict=True))
    # End with a reset, so that a colour which the job has left on does not run into the next line.
    return f"{joined}\x1b[0m" if keeps_colours and colours else joined


def render_line(line: str) -> str:
    """Return a line as a terminal would finally show it, with only the last update of a progress bar."""
    return escape_control_characters(_REDRAW.sub("", line).rstrip("\r").rpartition("\r")[2])


def render_rank_line(rank: object, line: str) -> str:
    """Return `[rank 1] text`, without the prefix that torch gives the same rank's traceback."""
    return f"[rank {rank}] {render_line(line.removeprefix(f'[rank{rank}]: '))}"


def one_line(text: str, most: int = _LONGEST) -> str:
    """Collapse whitespace, escape control characters and truncate to `most` characters."""
    # The first cut bounds the work on a huge text. It leaves room for the colours and spaces that are removed.
    plain = _REDRAW.sub("", _COLOUR.sub("", text[: 8 * most]))
    return truncate(escape_control_characters(" ".join(plain.split())), most)


def prepare_streams() -> None:
    """Open closed standard streams (`>&-`) on /dev/null, and escape unencodable output instead of failing."""
    for descriptor, name in enumerate(("stdin", "stdout", "stderr")):
        stream = getattr(sys, name)
        is_output = descriptor != 0
        if stream is None:
            # This takes the lowest free descriptor. Otherwise the next opened file would get it, and the output too.
            handle = os.open(os.devnull, os.O_RDWR)
            setattr(sys, name, os.fdopen(handle, "w" if is_output else "r", closefd=False))
        elif is_output and getattr(stream, "errors", "") in {"strict", "surrogateescape"}:
            stream.reconfigure(errors="backslashreplace")


def prepare_for_document() -> None:
    """Make stdout UTF-8 without escapes, which would change a name for the program that reads it."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(encoding="utf-8", errors="surrogateescape")


def say(text: str, style: str | None = None) -> None:
    """Print a message to stderr. Ignores write errors."""
    stdio.say(paint(text, style, sys.stderr) if style else text)


def put(text: str) -> None:
    """Print data to stdout. A broken pipe is ignored and does not affect the exit code."""
    try:
        put_line(text)
    except BrokenPipeError:
        stdio.silence_broken()


def put_line(text: str) -> None:
    """Print one line of a stream. Raises BrokenPipeError so that the caller stops producing lines."""
    print(text, flush=True)


def put_document(text: str) -> None:
    """Print the contents of a file, such as a job file or a batch script."""
    prepare_for_document()
    put(text)


def put_json(value: Any) -> None:
    put(_format_json(value, indent=2))


def put_json_line(value: Any) -> None:
    put_line(_format_json(value))


def _format_json(value: Any, indent: int | None = None) -> str:
    """JSON must be UTF-8. On any other stream, keep to ASCII with JSON's escapes, which differ from Python's."""
    is_utf8 = codecs.lookup(sys.stdout.encoding or "utf-8").name == "utf-8"
    return json.dumps(value, indent=indent, ensure_ascii=not is_utf8, default=str)


def table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Format rows as aligned columns, without truncation."""
    widths = [max(len(row[column]) for row in [head, *rows]) for column in range(len(head))]
    lines = ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)) for row in [head, *rows]]
    return "\n".join(line.rstrip() for line in lines)


def size(count: float | None) -> str:
    """`512 B`, `1.4 MiB`; `-` for unknown."""
    return "-" if count is None else format_size(count)


STATE_STYLE: Final = {
    "SUCCEEDED": "green",
    "RUNNING": "green",
    "FAILED": "red",
    **dict.fromkeys(("RECOVERING", "SUSPENDED", "STOPPING", "STOPPED", "PREEMPTED", "INTERRUPTED"), "yellow"),
    "UNKNOWN": "yellow",
    **dict.fromkeys(("PENDING", "SETUP", "STARTING"), "cyan"),
}
