"""launch-NODE.json: ties a launch's run directory to the command that has made the launch.

In `zrun bash stages.sh`, the shell script is the *command*, and each torchrun line in it is a *launch*, with a run
directory of its own. When the command is run again, zrun *passes over*, or skips, the launches that had finished.

Each node runs its own copy of the command, and so keeps its own record. The first node decides which launches to pass
over. The other nodes use their records to find their command's launches, and follow those decisions.

When the command ends, its exit status is written beside the record, to launch-NODE.status.
*Format 1* is the record of releases up to 0.4.0, which is still read but no longer written.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from zrun.core.host import atomic_files
from zrun.core.host.procfs import read_or_empty
from zrun.core.run_dir import RunFolder
from zrun.migrations.launch_records import Word
from zrun.spec.identity.values import Identity

FIRST_NODE: Final = "first"
"""Stands for NODE in the file names of the first node."""


class LaunchRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """One launch of a command.

    Attributes:
        number: How many launches the command had made before this one. That may change when the command is run again.
        caller: The command's settings, words and variables, as digests salted with the run's id. None in format 1.
        variables: The variables that the command and its launcher had set for the ranks. None marks an unset one.
        withheld: The names of the variables that are left out, because they look like credentials.
        saved: The paths of the launch's checkpoints and its framework's output. None until the launch has succeeded.
        results: By path, the size and a digest of each other file that its ranks had written when it succeeded.
        passes_seen: How often this node, if it is not the first, has followed a decision to pass the launch over.
        words: In format 1, the launch's words.
        key: In format 1, what stood for those words in command.json.
        changing_variables: In format 1, the variables that command.json left out.
        release: The record's stamp (core/release.py).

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
    release: str = ""

    def write(self, path: Path) -> None:
        with suppress(OSError):  # the next command then starts this launch over, and says so
            atomic_files.write_bytes(path, msgspec.json.encode(self))


def locate(folder: RunFolder, node: str, old_command: str = "") -> Path:
    """Return the record's path. In format 1 that was launch-DIGEST-NODE.json, with `old_command` as the digest."""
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
