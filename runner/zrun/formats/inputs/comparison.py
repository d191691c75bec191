"""Compares one node's files with the input record.

Nodes may have files of their own under one path, so a node answers for the inputs that it has read itself, and for
those of the node whose place it takes. A file that cannot be read is no edit.
"""

import math
import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import accumulate
from pathlib import Path
from typing import Final

from zrun.core.storage import reads
from zrun.core.strings.commands import quote_command
from zrun.core.strings.formatting import format_list
from zrun.formats.inputs import other_writers, record, versions
from zrun.formats.inputs.contents import KeptContents
from zrun.formats.inputs.record import Entry
from zrun.formats.inputs.versions import InputVersion

_MOST_LISTED_CHARACTERS: Final = 1300
"""A screenful, which also fits into a risk or a notification."""
_MOST_TABLE_BYTES: Final = 1 << 20
"""A larger file is data, so it counts as edited even if another run has rewritten it."""


@dataclass(slots=True)
class InputChanges:
    edited: list[str] = field(default_factory=list)
    deleted: list[str] = field(default_factory=list)
    unreadable: list[str] = field(default_factory=list)
    by_others: list[str] = field(default_factory=list)
    """The changes that are no edits, because an init container or another run of the script has made them."""
    written: set[str] = field(default_factory=set)
    """The files that the job has written, which were not compared."""

    @property
    def files(self) -> list[str]:
        return [*self.edited, *self.deleted]

    def describe(self, job: str, when: str = "") -> str:
        """Name all files, or else a screenful and the command that shows the rest."""
        lengths = accumulate(len(file) + 2 for file in self.files)
        listed = {file for file, length in zip(self.files, lengths, strict=True) if length <= _MOST_LISTED_CHARACTERS}
        parts = []
        for verb, files in (("edited", self.edited), ("deleted", self.deleted)):
            if files:
                count = len(listed.intersection(files))
                names = format_list(files, count) if count else f"{len(files)} of its files"
                parts.append(f"{names} {'was' if len(files) == 1 else 'were'} {verb}")
        text = f"{' and '.join(parts)} {when}".rstrip()
        return text if listed.issuperset(self.files) else f"{text} ({quote_command('describe', job)} shows all)"


def find_changes(
    run_dir: Path, entries: Sequence[Entry], requested: int, *, node: str, place: int, has_late: bool = True
) -> InputChanges:
    """Compare with what the attempt `requested` and its automatic restarts have read. `place` is the node's rank.

    What was first read in mid-training may belong to one launch, like a file with a process id. So only an automatic
    restart compares that, with `has_late`. Likewise, only that restart misses a temporary file of the earlier command.
    """
    kept = KeptContents(run_dir)
    data = {file for entry in entries if entry["event"] == record.DATA for file in entry["files"]}
    written = record.list_written(entries)
    readings: dict[str, list[Entry]] = {}
    places = set()
    ignored = set()
    write_backs: dict[str, list[Entry]] = {}
    starts: dict[int, float] = {}
    for entry in entries:
        if entry["event"] == record.STARTED and entry["requested"] == requested:
            starts.setdefault(entry["attempt"], entry["at"])
        elif entry["event"] == record.READ and entry["requested"] == requested:
            if has_late or not entry.get("is_late"):
                readings.setdefault(entry["file"], []).append(entry)
            places.add(entry["place"])
        elif entry["event"] == record.IGNORED and entry["requested"] == requested:
            ignored.add(entry["file"])
        elif entry["event"] in (record.WRITING, record.WROTE) and entry["requested"] == requested:
            write_backs.setdefault(entry["file"], []).append(entry)

    began_at = min(starts.values(), default=math.inf)
    list_shared = cache(partial(other_writers.list_written_by_siblings, run_dir, began_at))

    def is_by_others(file: str, last: Entry) -> bool:
        if other_writers.is_of_init_container(file, starts.get(last["attempt"], math.inf)):
            return True
        return last["size"] <= _MOST_TABLE_BYTES and file not in write_backs and file in list_shared()

    changes = InputChanges(written=written)
    for file, of_file in sorted(readings.items()):
        expected = _choose_versions(of_file, node, place, places)
        if expected and file in write_backs:
            expected = _add_written_versions(expected, write_backs[file])
        if not expected or file in written or file in ignored:
            continue
        try:
            compare = partial(_differs_from_all, file, expected, kept)
            # One retry is enough to tell that the storage fails. A pause for each file would only delay the restart.
            is_edited = compare() if changes.unreadable else reads.retry(compare)
        except reads.ABSENT:
            is_expected = file not in data and (has_late or not of_file[-1].get("is_of_command"))
            if is_expected and _was_deleted(file, of_file, node) and os.path.realpath(file) not in written:
                changes.deleted.append(file)
        except OSError:
            changes.unreadable.append(file)
        else:
            if is_edited and os.path.realpath(file) not in written:
                is_edit = file.endswith(".py") or not is_by_others(file, of_file[-1])
                (changes.edited if is_edit else changes.by_others).append(file)
    return changes


def find_changes_of_first_node(run_dir: Path, entries: Sequence[Entry], *, has_late: bool) -> InputChanges:
    """Compare the files on this machine with those that the job's first node has last read, and all nodes share."""
    readings = [entry for entry in entries if entry["event"] == record.READ and entry["place"] == 0]
    if not readings:
        return InputChanges()
    last = readings[-1]
    changes = find_changes(run_dir, entries, last["requested"], node=last["node"], place=0, has_late=has_late)
    if changes.edited:
        with suppress(OSError):  # a launch's `entries` lack the readings of the other nodes
            stored = (entry for entry in record.read_all(run_dir) if entry["requested"] == last["requested"])
            per_node = _list_per_node(stored)
            changes.edited = [file for file in changes.edited if file not in per_node]
    return changes


def _list_per_node(entries: Iterable[Entry]) -> set[str]:
    """Return the files of which the nodes of one attempt have first read different versions, such as local shards."""
    digests: dict[tuple[str, int], dict[str, str]] = {}
    for entry in entries:
        if entry["event"] == record.READ:
            digests.setdefault((entry["file"], entry["attempt"]), {}).setdefault(entry["node"], entry["digest"])
    return {file for (file, _), by_node in digests.items() if len(set(by_node.values())) > 1}


def list_untrained(entries: Sequence[Entry]) -> set[int]:
    """Return the attempts that a requeue has begun with edited files, and that have not trained with those."""
    begun = {entry["requested"] for entry in entries if entry["event"] == record.STARTED and entry.get("unaccepted")}
    return begun - {entry["requested"] for entry in entries if entry["event"] == record.TRAINED}


def is_just_written(file: str, began_at: float) -> bool:
    """Whether the file is no module, and has been written since a command or its batch script `began_at`."""
    try:
        return not file.endswith(".py") and Path(file).stat().st_mtime > began_at
    except OSError:
        return False


def _differs_from_all(file: str, expected: set[InputVersion], kept: KeptContents) -> bool:
    return all(versions.is_edited(file, version, kept) for version in expected)


def _choose_versions(readings: Sequence[Entry], node: str, place: int, places: set[int]) -> set[InputVersion]:
    """Return the versions that the node's file may have, or none if the record does not tell.

    In one attempt, a node's first reading counts, since a worker may import a module long after an edit. A later
    attempt has passed the comparison, so its reading replaces that: its set-up may have generated the file again.
    """
    by_node: dict[str, Entry] = {}
    for entry in readings:
        if entry["node"] not in by_node or entry["attempt"] > by_node[entry["node"]]["attempt"]:
            by_node[entry["node"]] = entry
    if own := by_node.get(node):
        return {
            InputVersion.of(entry) for entry in by_node.values() if entry is own or entry["attempt"] > own["attempt"]
        }

    readers = {entry["place"] for entry in readings}
    if (place not in readers and readers != places) or _list_per_node(readings):
        return set()
    last_attempt = max(entry["attempt"] for entry in by_node.values())
    return {InputVersion.of(entry) for entry in by_node.values() if entry["attempt"] == last_attempt}


def _add_written_versions(read: set[InputVersion], write_backs: Sequence[Entry]) -> set[InputVersion]:
    """Add what each process of the latest attempt has last written. Return none if one of them has not finished."""
    attempt = max(entry["attempt"] for entry in write_backs)
    last = {(entry["node"], entry["pid"]): entry for entry in write_backs if entry["attempt"] == attempt}
    if any(entry["event"] == record.WRITING for entry in last.values()):
        return set()
    return read | set(map(InputVersion.of, last.values()))


def _was_deleted(file: str, readings: Sequence[Entry], node: str) -> bool:
    if all(entry["is_new"] or entry.get("is_late") or entry.get("blocks") for entry in readings):
        return False  # such as a temporary file of native code, a part of a checkpoint, or data that is used up
    # A new node may have its copy of the code in another folder.
    return any(entry["node"] == node for entry in readings) or os.path.isdir(Path(file).parent)  # noqa: PTH112
