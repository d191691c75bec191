"""Reads and writes the files of `--env-file`, in the format of python-dotenv."""

import io
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from zrun.core.errors import UsageError


def read_env_files(paths: Sequence[Path], caller: Mapping[str, str]) -> dict[str, str]:
    """Return the variables of all files; later ones win. Raises UsageError, which never quotes a value.

    A `${NAME}` in a value refers to an earlier line or file, or else to `caller`, the environment of the user's shell.
    """
    values: dict[str, str] = {}
    for path in paths:
        values |= _read(path, {**caller, **values})
    return values


def format_env_file(values: Mapping[str, str]) -> str:
    """Return the text of a file that has exactly these values."""
    escaped = {name: re.sub(r"['\\]", r"\\\g<0>", value) for name, value in values.items()}
    return "".join(f"{name}='{value}'\n" for name, value in escaped.items())


def _read(path: Path, known: Mapping[str, str]) -> dict[str, str]:
    from dotenv.parser import parse_stream
    from dotenv.variables import parse_variables

    try:
        text = path.read_text("utf-8-sig")
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is not UTF-8"
        raise UsageError(f"--env-file {path} cannot be read: {reason}") from None

    values: dict[str, str] = {}
    for entry in parse_stream(io.StringIO(text)):
        source = entry.original.string
        name = entry.key
        value = entry.value
        if name is None and not entry.error:
            continue  # a comment, or only blank lines
        if name is None or value is None or "\0" in value or not re.fullmatch(r"[A-Za-z_]\w*", name, re.ASCII):
            # An entry's text begins with the blank lines before it.
            line = entry.original.line + source[: len(source) - len(source.lstrip())].count("\n")
            raise UsageError(f"{path}:{line}: expected NAME=VALUE")

        is_single_quoted = source.partition("=")[2].lstrip().startswith("'")
        if not is_single_quoted:
            value = "".join(part.resolve({**known, **values}) for part in parse_variables(value))
        values[name] = value
    return values
