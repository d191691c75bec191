"""Lays out the rows of a verdict, an incident or a message: an indented label, such as `where`, and then its text."""

import textwrap
from collections.abc import Mapping
from typing import Final

from zrun.cli.output.console import one_line

LABEL_WIDTH: Final = 10
LINE_WIDTH: Final = 280
_WRAPPED_LINES: Final = 3


def row(label: str, text: str) -> str:
    return f"  {label:<{LABEL_WIDTH}}{one_line(text, LINE_WIDTH - LABEL_WIDTH - 2)}"


def rows(label: str, texts: list[str]) -> list[str]:
    """Format rows with the label on the first only."""
    return [row("" if index else label, text) for index, text in enumerate(texts)]


def format_message(headline: str, details: Mapping[str, str | None]) -> str:
    """Return a console message as one text: its first line, and a row for each line of the details that are known."""
    lines = [headline]
    for label, text in details.items():
        for index, part in enumerate((text or "").splitlines()):
            lines += wrapped(f"  {'' if index else label:<{LABEL_WIDTH}}", part)
    return "\n".join(lines)


def wrapped(prefix: str, text: str) -> list[str]:
    """Continue a long text on further lines, because its end may hold the explanation."""
    return textwrap.wrap(
        one_line(text, _WRAPPED_LINES * LINE_WIDTH),
        LINE_WIDTH,
        initial_indent=prefix,
        subsequent_indent=" " * (LABEL_WIDTH + 2),
        break_on_hyphens=False,
        max_lines=_WRAPPED_LINES,
        placeholder=" …",
    )
