"""Stores the input record: one append-only file for each node, since appends from several NFS clients can get lost.

Each line is a JSON object with an `event` and its `attempt`, and with `requested`, the latest attempt that the user has
requested. The events:

    started   a rank has compared the node's files with the record `at` a Unix time, and has found those in `edited`
    read      a process has read `file`, which had this `size`, `digest` and `tree`. `place` is its node's rank, and
              `is_new` says that the file has been made since the job began. `is_late` says that it was read after
              step 1, and may be left out.
    written   the job has written, replaced or deleted `file`
    writing   the process `pid` begins to write back `file`, which it has read
    wrote     it has finished that, and has left this `size` and `digest`
    ignored   `file` has turned out to hold data, or to be polled
"""

import json
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from zrun.core.host.private_files import append_lines
from zrun.core.release import stamp
from zrun.core.storage import reads

NAME: Final = "inputs.jsonl"
STARTED: Final = "started"
READ: Final = "read"
WRITTEN: Final = "written"
WRITING: Final = "writing"
WROTE: Final = "wrote"
IGNORED: Final = "ignored"

Entry = dict[str, Any]


def append(node_dir: Path, entries: Iterable[Entry]) -> None:
    """Raises OSError."""
    append_lines(node_dir / NAME, "".join(f"{json.dumps(stamp(entry))}\n" for entry in entries).encode())


def read_from(node_dir: Path, offset: int) -> tuple[list[Entry], int]:
    """Return a node's entries after the byte `offset`, and the offset of their end. Raises OSError."""
    try:
        with (node_dir / NAME).open("rb") as file:
            file.seek(offset)
            content = file.read()
    except reads.ABSENT:
        return [], offset
    complete = content[: content.rfind(b"\n") + 1]
    entries = []
    for line in complete.splitlines():
        with suppress(ValueError):  # truncated by a crash or a full disk
            entries.append({**json.loads(line), "node": node_dir.name})
    return entries, offset + len(complete)


def read_all(run_dir: Path) -> list[Entry]:
    """Return the entries of all nodes, oldest attempt first. Each has its folder's name as `node`. Raises OSError."""
    nodes = [folder for folder in reads.list_folder(run_dir) if folder.name.startswith("node-")]
    return sorted((entry for node in nodes for entry in read_from(node, 0)[0]), key=lambda entry: entry["attempt"])


def list_written(entries: Iterable[Entry]) -> set[str]:
    return {entry["file"] for entry in entries if entry["event"] == WRITTEN}
