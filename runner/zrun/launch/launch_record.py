"""Recognizes a launch when the command above it is given again.

Tools and shell scripts put things into a launch that differ each time: a port, a temporary file, a folder named after
the time. Two launches of one command are the same if only such words differ, and if they have the same place among the
command's launches. Each node keeps its record in the launch's run directory.
"""

import hashlib
import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import Final

import msgspec

from zrun.core.host import atomic_files
from zrun.core.host.procfs import read_or_empty
from zrun.core.run_dir import RunFolder

_LARGEST_SETTINGS_FILE: Final = 1 << 20
_SHORTEST_ID: Final = 3
"""A shorter id of a Slurm job would be found in ordinary arguments."""
_ADDRESS: Final = re.compile(r"(\w+://)?[\w.\[\]:-]*[\w\]]:\d{4,5}/?")
_PORT_OPTION: Final = re.compile(r"(^|[-_.])port$", re.IGNORECASE)
_TIME: Final = re.compile(r"20\d\d[-_./]?[01]\d[-_./]?[0-3]\d|(?<!\d)[12]\d{9}(?!\d)|\d\d[-_:]\d\d[-_:]\d\d")


class Kind(StrEnum):
    """Why a word may differ the next time."""

    FIXED = "fixed"
    INPUT = "input"
    """A port, or a file that the command has just written. The launch's results do not depend on the word."""
    PLACE = "place"
    """A new folder, or a name with a time or an allocation in it. Later stages may look for the results there."""


class Word(msgspec.Struct, frozen=True, array_like=True):
    digest: str
    kind: Kind


class LaunchRecord(msgspec.Struct, frozen=True):
    """One launch of a command. It holds digests, because arguments may be secret.

    Attributes:
        command: Identifies the command above the launch.
        command_files: The contents of the files that the command names. Its temporary files are made from them.
        number: How many launches the command had made before.
        repetition: How many of those had exactly the same words.
        key: Stands for the launch's arguments wherever runs are compared. A recognized launch keeps the earlier key.
        changing_variables: The variables that have a new path or time in each command, and so do not count.
        saved: The files that the launch has left, once it has succeeded.
        passes_seen: On a further node, how many of the first node's decisions to pass the launch over it has followed.

    """

    command: str
    command_files: str
    words: list[Word]
    number: int
    repetition: int
    key: str
    changing_variables: list[str] = []
    saved: list[str] | None = None
    passes_seen: int = 0

    def is_same_launch(self, earlier: "LaunchRecord") -> bool:
        if self.command != earlier.command or len(self.words) != len(earlier.words):
            return False
        if not (kinds := self._differing_kinds(earlier)):
            return self.repetition == earlier.repetition
        has_same_origin = (self.number, self.command_files) == (earlier.number, earlier.command_files)
        return has_same_origin and Kind.FIXED not in kinds

    def has_same_results(self, earlier: "LaunchRecord") -> bool:
        """Whether later stages will look for this launch's results where the earlier one has left them."""
        return self._differing_kinds(earlier) <= {Kind.INPUT}

    def _differing_kinds(self, earlier: "LaunchRecord") -> set[Kind]:
        pairs = zip(self.words, earlier.words, strict=True)
        return {word.kind for pair in pairs if pair[0].digest != pair[1].digest for word in pair}

    def path(self, folder: RunFolder, node: str) -> Path:
        return folder.root / f"launch-{self.command}-{node}.json"

    def write(self, path: Path) -> None:
        with suppress(OSError):  # the next command then starts this launch over, and says so
            atomic_files.write_bytes(path, msgspec.json.encode(self))


def read(path: Path) -> LaunchRecord | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=LaunchRecord)
    except (OSError, msgspec.DecodeError):
        return None


def read_status(path: Path) -> int | None:
    """Return the exit status of the command that last reached this launch, or None if it has not ended by itself."""
    status = read_or_empty(path.with_suffix(".status"))
    return int(status) if status.isdecimal() else None


def digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:16]


def digest_files(words: list[str], workdir: Path) -> str:
    """Return a digest of the small files that a command line names."""
    contents = []
    for word in words:
        with suppress(OSError, ValueError):
            file = workdir / word.rpartition("=")[2]
            if file.is_file() and file.stat().st_size <= _LARGEST_SETTINGS_FILE:
                contents.append(hashlib.sha256(file.read_bytes()).hexdigest())
    return digest(contents)


def describe(words: list[str], since: float, allocation: str) -> list[Word]:
    """Classify a launch's words. Its command began at `since`, in the Slurm job `allocation` if any."""
    return [
        Word(digest(word), _classify(word.rpartition("=")[2], word.rpartition("=")[0] or before, since, allocation))
        for before, word in zip(["", *words], words, strict=False)
    ]


def changing_variables(variables: Mapping[str, str], since: float, allocation: str) -> Iterator[str]:
    return (name for name, value in variables.items() if _classify(value, name, since, allocation) is not Kind.FIXED)


def _classify(value: str, option: str, since: float, allocation: str) -> Kind:
    if _ADDRESS.fullmatch(value) or (value.isdecimal() and _PORT_OPTION.search(option)):
        return Kind.INPUT
    with suppress(OSError, ValueError):
        if (stat := Path(value).stat()).st_mtime >= since and value:
            return Kind.INPUT if Path(value).is_file() and stat.st_size else Kind.PLACE
    names_allocation = len(allocation) >= _SHORTEST_ID and allocation in re.findall(r"\d+", value)
    return Kind.PLACE if _TIME.search(value) or names_allocation else Kind.FIXED
