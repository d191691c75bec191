"""Records how far each attempt has come in its set-up, which here is the part before the first process group.

The records are small files in the run's folder `set-ups`. Their names say all, so that one listing reads them:

    began_2                          attempt 2 has begun, at this file's modification time
    ended_2_1700000000_1700000042    in attempt 2, rank 0's set-up has lasted from the one Unix time to the other
    changed_2_1_DIGEST_NANOSECONDS   in attempt 2, rank 1 has read the file whose path has this digest, and the file
                                     has then changed, with this modification time

Attempt 0 is the set-up that srun's tasks have run before they were one job. Runs of 0.8.0 also have `kept_2_DIGEST`,
which concerned only the attempt that wrote it.

The ranks of a later attempt tell each other more, in a folder such as `set-ups/attempt-2`:

    started        rank 0 has started
    arrived_8      rank 8 has called `init_process_group`
    read_DIGEST    a rank has read a file. The digest covers the path and the content, and the record holds the path.
    kept_DIGEST    the file still had that content when rank 0 got its group
    group          rank 0 has its group, and has written all `kept` records

restart/set_up_files uses the records. A record that cannot be written is left out.
"""

import hashlib
import math
import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from zrun.core.host.procfs import list_or_empty
from zrun.core.run_dir import RunFolder

STARTED: Final = "started"
GROUP: Final = "group"

_FOLDER: Final = "set-ups"
_BEGAN: Final = re.compile(r"began_(\d+)")
_ENDED: Final = re.compile(r"ended_(\d+)_(\d+)_(\d+)")
_CHANGED: Final = re.compile(r"changed_(\d+)_(\d+)_(\w+)_(\d+)")
_READ: Final = "read_"


class SetUp(NamedTuple):
    attempt: int
    began_unix: int
    ended_unix: int


class Change(NamedTuple):
    """The proof that a rank has read a file too early."""

    attempt: int
    rank: int
    path_digest: str
    modified_ns: int


def record_beginning(folder: RunFolder, attempt: int) -> None:
    """Only the first call in an attempt counts."""
    _record(folder.root / _FOLDER / f"began_{attempt}")


def read_beginnings(folder: RunFolder) -> dict[int, int]:
    """Return when each attempt began, in nanoseconds by the file system's clock."""
    beginnings = {}
    for match in _find(folder, _BEGAN):
        with suppress(OSError):
            beginnings[int(match[1])] = (folder.root / _FOLDER / match[0]).stat().st_mtime_ns
    return beginnings


def record_end(folder: RunFolder, attempt: int, began_unix: float, ended_unix: float) -> None:
    _record(folder.root / _FOLDER / f"ended_{attempt}_{math.floor(began_unix)}_{math.ceil(ended_unix)}")


def read(folder: RunFolder) -> list[SetUp]:
    return [SetUp(*map(int, match.groups())) for match in _find(folder, _ENDED)]


def record_change(folder: RunFolder, change: Change) -> bool:
    """Return whether later attempts will find the record."""
    return _record(folder.root / _FOLDER / "_".join(["changed", *map(str, change)]))


def read_changes(folder: RunFolder) -> list[Change]:
    return [Change(int(match[1]), int(match[2]), match[3], int(match[4])) for match in _find(folder, _CHANGED)]


def digest(file: str, content: bytes = b"") -> str:
    return hashlib.sha256(os.fsencode(file) + b"\0" + content).hexdigest()[:16]


def arrived(rank: int) -> str:
    return f"arrived_{rank}"


def kept(file: str, content: bytes) -> str:
    return f"kept_{digest(file, content)}"


class AttemptRecords:
    """The records in the folder of one attempt."""

    def __init__(self, folder: RunFolder, attempt: int) -> None:
        self._folder = folder.root / _FOLDER / f"attempt-{attempt}"

    def add(self, name: str) -> None:
        _record(self._folder / name)

    def names(self) -> set[str]:
        """List the folder. An NFS client would remember that a single name was missing."""
        return {record.name for record in list_or_empty(self._folder)}

    def add_read(self, file: str, content: bytes) -> None:
        _record(self._folder / f"{_READ}{digest(file, content)}", os.fsencode(file))

    def remove_read(self, file: str, content: bytes) -> None:
        with suppress(OSError):
            (self._folder / f"{_READ}{digest(file, content)}").unlink()

    def reads(self) -> dict[str, str]:
        """Return the path of each read, by the digest of the path and the content."""
        paths = {}
        for name in self.names():
            with suppress(OSError):
                if name.startswith(_READ) and (path := (self._folder / name).read_bytes()):
                    paths[name.removeprefix(_READ)] = os.fsdecode(path)
        return paths


def _find(folder: RunFolder, pattern: re.Pattern[str]) -> list[re.Match[str]]:
    matches = (pattern.fullmatch(record.name) for record in list_or_empty(folder.root / _FOLDER))
    return [match for match in matches if match]


def _record(path: Path, content: bytes = b"") -> bool:
    """Create the record, and return whether it exists. One that exists already keeps its modification time."""
    try:
        path.parent.mkdir(0o700, exist_ok=True)
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as record:
            record.write(content)
    except OSError as error:
        return isinstance(error, FileExistsError)
    return True
