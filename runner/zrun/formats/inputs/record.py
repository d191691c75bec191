"""Stores the input record: one append-only file for each node, since appends from several NFS clients can get lost.

Each line is a JSON object with an `event`, its `attempt`, and `requested`, the latest attempt that the user has
requested. Since `format` 2, `rank` names its writer, and is null for a rank's child. What a restart compares:

    started   a rank has compared the node's files with the record `at` a Unix time, and has found those in `edited`.
              Those in `unaccepted` were edited before a requeue. `began_at` is copied from the launch.
    trained   the job has trained with those all the same
    read      a process has read `file`, which had this `size`, `digest`, `tree` and `blocks` (versions.py).
              `place` is its node's rank, and `is_new` says that the file has been made since the job began. `is_late`
              says that it was read after step 1. `is_source` says that it is a source, if rank 0 has read it.
              `is_of_command` says that the command had written it before the launch, whose arguments name it.
    data      these `files` have turned out to be a sample of a data set
    written   the job has written, replaced or deleted `file`
    writing   the process `pid` begins to write back `file`, which it has read
    wrote     it has finished that, and has left this `size` and `digest`
    ignored   `file` is polled, belongs to a data set that rolls, or was written by the command. With a final slash, it
              is a named folder into which the job writes.

Format 2 has added what a launch needs (summary.py). Launches append to one more file, in the run directory itself, with
the attempt 0.

    hashed       the sources in `digests` had those when the attempt began, or were gone if they have null
    result       a rank has written `file`
    output       the training writes to `folder`
    launched     the launch with the number `launch` has taken `samples` of the named files, in this `container`.
                 Its command or batch script `began_at` a Unix time.
    sampled      after that `launch`, a rank has first read the named file `key` `at` a Unix time, with this `sample`
    overwritten  a rank has written the named file `key`
    converted    the entries before it replace the other records of an earlier release
"""

import json
import math
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from zrun.core.host.private_files import append_lines, open_plain
from zrun.core.release import stamp
from zrun.core.storage import reads

NAME: Final = "inputs.jsonl"
FORMAT: Final = 2
"""A line without a `format` has 1."""
STARTED: Final = "started"
TRAINED: Final = "trained"
DATA: Final = "data"
READ: Final = "read"
WRITTEN: Final = "written"
WRITING: Final = "writing"
WROTE: Final = "wrote"
IGNORED: Final = "ignored"
HASHED: Final = "hashed"
RESULT: Final = "result"
OUTPUT: Final = "output"
LAUNCHED: Final = "launched"
SAMPLED: Final = "sampled"
OVERWRITTEN: Final = "overwritten"
CONVERTED: Final = "converted"

Entry = dict[str, Any]


def outside_attempts(event: str, **fields: Any) -> Entry:
    """Return an entry for the launches' file."""
    return {"event": event, "attempt": 0, "requested": 0, "rank": None, "format": FORMAT, **fields}


def is_of_rank_0(entry: Entry) -> bool:
    return bool(entry.get("format", 1) > 1 and entry["rank"] == 0)


def append(folder: Path, entries: Iterable[Entry]) -> None:
    """Add to the file in a node's folder, or in the run directory. Raises OSError."""
    append_lines(folder / NAME, "".join(f"{json.dumps(stamp(entry))}\n" for entry in entries).encode())


def read_from(folder: Path, offset: int, *, for_launch: bool = False) -> tuple[list[Entry], int]:
    """Return one file's entries after the byte `offset`, and the offset of their end. Raises OSError."""
    try:
        with os.fdopen(open_plain(folder / NAME), "rb") as file:
            file.seek(offset)
            content = file.read()
    except reads.ABSENT:
        return [], offset
    complete = content[: content.rfind(b"\n") + 1]
    entries = []
    for line in complete.splitlines():
        if for_launch and line.startswith(b'{"event": "read"') and b'"place": 0' not in line:
            continue
        with suppress(ValueError, TypeError):  # truncated by a crash or a full disk
            entries.append({**json.loads(line), "node": folder.name})
    return entries, offset + len(complete)


def list_folders(run_dir: Path) -> list[Path]:
    """Return those that may have a part of the record. Raises OSError."""
    return [run_dir, *(folder for folder in reads.list_folder(run_dir) if folder.name.startswith("node-"))]


def read_all(run_dir: Path, *, for_launch: bool = False) -> list[Entry]:
    """Return the entries of all files, oldest attempt first. Each has its folder's name as `node`. Raises OSError.

    `for_launch` leaves out the readings of all nodes but the first, which are most of a large job's record.
    """
    entries = (entry for folder in list_folders(run_dir) for entry in read_from(folder, 0, for_launch=for_launch)[0])
    return sorted(entries, key=lambda entry: entry["attempt"])


def find_command_start(entries: Iterable[Entry]) -> float:
    """Return when the command or the batch script of the latest launch began, or infinity if that is unknown."""
    times = [entry["began_at"] for entry in entries if entry["event"] == LAUNCHED and "began_at" in entry]
    return float(times[-1]) if times else math.inf


def list_written(entries: Iterable[Entry]) -> set[str]:
    return {entry["file"] for entry in entries if entry["event"] == WRITTEN}
