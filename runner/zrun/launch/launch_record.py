"""What a launch's run directory holds about the command above it. Each node keeps its own record there.

The first node recognizes a launch by command.json. A further node only finds the launches of its command, to follow the
first node's decisions to pass them over.

The record is launch-NODE.json. When the command ends, its exit status is written beside it, to launch-NODE.status.
*Format 1* is the record of releases up to 0.4.0, which is only read.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from zrun.core.host import atomic_files
from zrun.core.host.procfs import read_or_empty
from zrun.core.run_dir import RunFolder
from zrun.launch.identity.old_records import Word
from zrun.launch.identity.values import Identity

FIRST_NODE: Final = "first"


class LaunchRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """One launch of a command.

    Attributes:
        number: How many launches the command had made before. It identifies no launch.
        caller: The command's identity, as digests salted with the run's id. None in format 1.
        variables: The variables that the command and its launcher had set for the ranks, or with None, had unset.
        withheld: The names of the variables that are left out, because they look like credentials.
        saved: The files that the launch has left, once it has succeeded.
        results: The size and a digest of each other file that its ranks had written by then.
        passes_seen: On a further node, how many of the first node's decisions to pass the launch over it has followed.
        words: In format 1, the launch's words.
        key: In format 1, what stood for those words in command.json.
        changing_variables: In format 1, the variables that command.json left out.

    """

    number: int
    caller: Identity | None = None
    variables: dict[str, str | None] = {}
    withheld: list[str] = []
    saved: list[str] | None = None
    results: dict[str, tuple[int, str]] = {}
    passes_seen: int = 0
    words: list[Word] = []
    key: str = ""
    changing_variables: list[str] = []

    def write(self, path: Path) -> None:
        with suppress(OSError):  # the next command then starts this launch over, and says so
            atomic_files.write_bytes(path, msgspec.json.encode(self))


def locate(folder: RunFolder, node: str, old_command: str = "") -> Path:
    """Return the record's path. Format 1 had a digest of the command in it."""
    return folder.root / f"launch-{'-'.join(filter(None, (old_command, node)))}.json"


def read(path: Path) -> LaunchRecord | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=LaunchRecord)
    except (OSError, msgspec.DecodeError):
        return None


def read_status(path: Path) -> int | None:
    """Return the exit status of the command that last reached this launch, or None if it has not ended by itself."""
    status = read_or_empty(path.with_suffix(".status"))
    return int(status) if status.isdecimal() else None
