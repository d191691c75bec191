"""Prints an error whole. Its useful part often comes last, as do the parameters that DDP has found unused."""

import textwrap
from typing import Final

from zrun.cli.output.console import one_line

_MAX_LENGTH: Final = 8000
_COMPARED_LENGTH: Final = 40


def complete_error(sentence: str, message: str | None) -> str | None:
    """Return the sentence with the whole `message`, if it ends with that or with its cut-off start."""
    if not message or not message.strip():
        return None
    if sentence.endswith(message):
        return sentence

    start = message.partition("\n")[0][:_COMPARED_LENGTH]
    if start and start in sentence and sentence.endswith("…"):
        return sentence[: sentence.index(start)] + message
    return None


def wrap_error(
    prefix: str, text: str, *, indent: int, width: int, max_lines: int | None = None, job: str = ""
) -> list[str]:
    """Wrap an error, keeping its own line breaks. Beyond `max_lines`, refer to `job`'s incidents for the middle."""
    margin = " " * indent
    lines: list[str] = []
    for paragraph in text.splitlines():
        lines += textwrap.wrap(
            one_line(paragraph, _MAX_LENGTH),
            width,
            initial_indent=margin if lines else prefix,
            subsequent_indent=margin,
            break_on_hyphens=False,
        )
    if max_lines is None or len(lines) <= max_lines:
        return lines

    first_count = max_lines // 2
    last_count = max_lines - first_count - 1
    return [*lines[:first_count], f"{margin}… [see `zrun incidents {job}`]", *lines[-last_count:]]
