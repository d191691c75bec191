"""Describes a file's content by digests, and tells whether a later change of it is an edit."""

import ast
import warnings
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from zrun.formats.inputs.summary import digest_of

_ROW_SUFFIXES: Final = (".csv", ".tsv", ".jsonl", ".ndjson", ".log", ".out")
"""The formats of tables and logs. `.txt` is none, since a new row there looks like a new sentence of a prompt."""


@dataclass(frozen=True, slots=True)
class InputVersion:
    size: int
    digest: str
    tree: str = ""
    """The digest of a module's syntax tree. Empty for any other file."""


def describe(file: str, content: bytes) -> InputVersion:
    return InputVersion(len(content), digest_of(content), _digest_tree(content) if file.endswith(".py") else "")


def is_edited(file: str, version: InputVersion) -> bool:
    """Compare the file with an earlier version. Raises OSError."""
    with Path(file).open("rb") as stream:
        content = stream.read(-1 if version.tree else version.size + 1)
    if file.endswith(_ROW_SUFFIXES):
        content = content[: version.size]  # new rows are no edit
    if digest_of(content) == version.digest:
        return False
    return not version.tree or _digest_tree(content) != version.tree


def _digest_tree(content: bytes) -> str:
    try:
        # The parser would repeat the warnings that the import has given, as of an invalid escape sequence.
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            return digest_of(ast.dump(ast.parse(content), annotate_fields=False).encode(errors="backslashreplace"))
    except (SyntaxError, ValueError, RecursionError):
        return ""
