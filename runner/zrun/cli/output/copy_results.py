"""Names what a job has created in its copy of the code, where the user would not look for it."""

import os
from pathlib import Path
from typing import Final

from zrun.cli.output import console
from zrun.cli.output.verdict_rows import LABEL_WIDTH
from zrun.core.strings.formatting import format_list
from zrun.formats import code_copies

_MOST_NAMED: Final = 8


def describe_results(copy: Path) -> str:
    """Return a text such as "out/, log.txt in /path", or "" if there are none. Raises OSError."""
    results = code_copies.find_results(copy)
    if not results:
        return ""
    record = code_copies.read(copy)
    root = copy / code_copies.TREE if record is None else record.root
    names = [os.path.relpath(path, root) + ("/" if path.is_dir() else "") for path in results]
    return console.escape_control_characters(f"{format_list(names, _MOST_NAMED)} in {root}")


def format_results(copy: Path) -> list[str]:
    """Return the verdict's row, if it needs one. The path is not truncated."""
    try:
        text = describe_results(copy)
    except OSError as error:
        text = f"perhaps some files in {copy}, which cannot be read: {error.strerror}"
    return [f"  {'created':<{LABEL_WIDTH}}{text}"] if text else []


def print_results(copy: Path) -> None:
    """Name them at the end of a command that has no verdict of its own."""
    for line in format_results(copy):
        console.say(f"zrun: the command has {' '.join(line.split(maxsplit=1))}")
