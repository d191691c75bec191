"""Describes a file's content by digests, and tells whether a later change of it is an edit."""

import hashlib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from zrun.formats.inputs import meaning, samples
from zrun.formats.inputs.contents import KeptContents
from zrun.formats.inputs.record import Entry

_ROW_SUFFIXES: Final = (".csv", ".tsv", ".jsonl", ".ndjson", ".log", ".out")
"""The formats of tables and logs. `.txt` is none, since a new row there looks like a new sentence of a prompt."""
_MOST_PARSED_BYTES: Final = 1 << 25


@dataclass(frozen=True, slots=True)
class InputVersion:
    size: int
    digest: str
    tree: str = field(default="", compare=False)
    """The digest of its meaning, if its content was not kept."""
    blocks: int = 0
    """For a large or binary file, the number of blocks in the sample that `digest` then holds."""
    node: str = field(default="", compare=False)
    """The folder that may have its content."""

    @classmethod
    def of(cls, entry: Entry) -> "InputVersion":
        return cls(entry["size"], entry["digest"], entry["tree"], entry.get("blocks", 0), entry["node"])


def digest_of(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def is_edited(file: str, version: InputVersion, kept: KeptContents) -> bool:
    """Compare the file with an earlier version. Raises OSError."""
    if version.blocks:
        return samples.read_sample(Path(file), version.size, version.blocks) != version.digest  # it may have grown

    has_meaning = file.endswith(meaning.SUFFIXES)
    with Path(file).open("rb") as stream:
        content = stream.read(version.size + 1)
        if has_meaning and len(content) > version.size:
            content += stream.read(_MOST_PARSED_BYTES)
    if file.endswith(_ROW_SUFFIXES):
        content = content[: version.size]  # new rows are no edit
    if digest_of(content) == version.digest:
        return False

    earlier_meaning = version.tree
    if has_meaning and not earlier_meaning and (earlier := kept.find(version.node, version.digest)) is not None:
        earlier_meaning = meaning.digest_meaning(file, earlier)
    return not earlier_meaning or meaning.digest_meaning(file, content) != earlier_meaning
