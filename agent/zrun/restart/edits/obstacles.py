"""Decides whether a restart can run the launched text of all its edited files. In any doubt, it cannot."""

import os
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from zrun.core.storage import reads
from zrun.restart.edits import copies, record
from zrun.restart.edits.comparison import InputChanges
from zrun.restart.edits.record import Entry
from zrun.restart.edits.versions import ROW_SUFFIXES

_AGREE_WITHIN_S: Final = 120.0
_POLL_S: Final = 0.2
_SAMPLE_BYTES: Final = 1 << 16


class NotServableError(Exception):
    """Its text, if any, gives the reason as a clause for the user."""


def choose_digests(changes: InputChanges, entries: Sequence[Entry], requested: int) -> dict[str, str]:
    """Return the digest of each edited file's launched text. Raises NotServableError."""
    if changes.deleted or changes.unreadable or not all(file.endswith(".py") for file in changes.edited):
        raise NotServableError
    for entry in entries:
        if entry["requested"] == requested and entry["event"] == record.USED and entry["file"] in changes.edited:
            raise NotServableError(describe_use(entry["file"]))
        if entry["requested"] == requested and entry["event"] == record.RAN:
            raise NotServableError(describe_program(entry["program"]))
        # Such a file is not compared, but may have been edited together with the modules.
        is_rewritten = entry["event"] == record.READ and not entry["is_new"] and entry["file"] in changes.written
        if is_rewritten and os.path.lexists(entry["file"]):
            raise NotServableError(f"zrun cannot tell that of {Path(entry['file']).name}, which the job rewrites")
    _check_opened_files([entry for entry in entries if entry["requested"] == requested], changes)

    digests = {}
    for file in changes.edited:
        versions = changes.expected[file]
        if len(versions) != 1:
            raise NotServableError(f"the nodes have run different versions of {Path(file).name}")
        digests[file] = next(iter(versions)).digest
    return digests


def _check_opened_files(entries: Sequence[Entry], changes: InputChanges) -> None:
    """A change of a text file that is no input stops no restart alone, but may belong to the edit of the modules."""
    launched_at = min((entry["at"] for entry in entries if entry["event"] == record.STARTED), default=0.0)
    opened = {entry["file"] for entry in entries if entry["event"] == record.OPENED}
    for file in sorted(opened - changes.written - changes.expected.keys()):
        with suppress(*reads.ABSENT):
            if not file.endswith(ROW_SUFFIXES) and Path(file).stat().st_ctime > launched_at and _is_text(file):
                raise NotServableError(f"{Path(file).name} has changed too")


def _is_text(file: str) -> bool:
    """A binary file may be a checkpoint, which native code writes out of zrun's sight."""
    with Path(file).open("rb") as stream:
        return b"\0" not in stream.read(_SAMPLE_BYTES)


def describe_use(file: str) -> str:
    return f"the job reads, copies or loads {Path(file).name} by its path"


def describe_program(program: str) -> str:
    return f"the job starts {program}, which might run the edit"


def load_texts(folder: Path, digests: dict[str, str]) -> dict[str, bytes]:
    """Raises NotServableError."""
    texts = {}
    for file, digest in digests.items():
        if (content := copies.load(folder, digest)) is None:
            raise NotServableError(f"zrun has no readable copy of {Path(file).name}")
        texts[file] = content
    return texts


def await_other_nodes(node_dir: Path, offer: Entry, size: int, entries: Sequence[Entry]) -> None:
    """Wait until each of the `size` nodes is known to run the launched text. `offer` says so for this one.

    A node that cannot read the record would run the edit unawares. Raises NotServableError if some node does not run
    the launched text, and OSError if that stays unknown.
    """
    if not any(entry["node"] != node_dir.name for entry in entries):
        raise NotServableError("the nodes may not share the run directory")
    record.append(node_dir, [offer])
    deadline = time.monotonic() + _AGREE_WITHIN_S
    while time.monotonic() < deadline:
        answers = [
            entry
            for entry in reads.retry(partial(record.read_all, node_dir.parent))
            if entry["attempt"] == offer["attempt"] and entry["event"] in (record.OFFERED, record.STARTED)
        ]
        if any(entry["event"] == record.STARTED and not entry["runs_launched"] for entry in answers):
            raise NotServableError("another node takes its files as they are")
        if len({entry["place"] for entry in answers}) >= size:
            return
        time.sleep(_POLL_S * size**0.5)
    raise TimeoutError("not every node has compared its files")
