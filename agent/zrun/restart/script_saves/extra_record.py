"""The record of an extra save: a checkpoint that a program has written only because zrun asked for it.

The program or the user may later change what is at its path. The record has two ways to notice that. The *stamp*
describes one file, and is cheap enough for every lookup. The *inventory* lists all, and is checked before a deletion.
A copy of the project changes the times in both. The next attempt then recognizes the save by its *digest*.
"""

import os
from pathlib import Path
from typing import Any, NamedTuple

from zrun.core.storage import reads
from zrun.formats.checkpoint import deletion
from zrun.formats.checkpoint.deletion import SavedState, Successor
from zrun.formats.script_saves.kept_files import files_of
from zrun.formats.script_saves.ledger import Entry
from zrun.restart.script_saves.digest import Digest, is_copy, is_same_second
from zrun.restart.script_saves.inventory import WHOLE, Inventory, describe_difference, take_inventory


class ExtraRecord(NamedTuple):
    """What the ledger, the job's log of saves, has of one extra save."""

    path: str
    step: int
    series: str | None
    """Names the training that it belongs to. Only a newer checkpoint of the same series can replace it."""
    requested: bool
    """Whether the user has asked for this save. A newer checkpoint then does not replace it."""
    stamp: list[Any] | None
    """The name, size and time of its largest file, by which it is recognized. None if remote or another rank's."""
    facts: dict[str, Any]
    """Whatever the program's adapter wants to remember."""
    files: Inventory | None
    """The size and time of every file, if they could be listed."""
    digest: Digest | None = None

    @classmethod
    def from_entry(cls, entry: Entry) -> "ExtraRecord":
        return cls(
            path=entry["path"],
            step=entry["step"],
            series=entry["series"],
            requested=entry["requested"],
            stamp=entry["stamp"],
            facts=entry["facts"],
            files=entry.get("files"),
            digest=entry.get("digest"),
        )

    def inventory(self) -> Inventory | None:
        if self.files:
            return self.files
        if not self.stamp:
            return None
        # Releases up to 0.4.0 have recorded only the stamp. That is enough if the save is a single file, whose name
        # relative to `path` is WHOLE ("."). A folder has no inventory then, so it cannot pass the check for a deletion.
        largest_file, size, modified_ns = self.stamp
        return {WHOLE: [size, modified_ns]} if largest_file == WHOLE else None

    def fits_stamp(self) -> bool:
        """Return whether this save still seems to be at its path. It looks at one file at most."""
        if self.stamp is None:
            return "://" in self.path or os.path.lexists(self.path)  # a remote save is assumed to be there
        largest_file, size, modified_ns = self.stamp
        try:
            status = reads.retry(Path(self.path, largest_file).lstat)
        except OSError:
            return False
        return bool(status.st_size == size and status.st_mtime_ns == modified_ns)

    def after_copy(self) -> "ExtraRecord":
        """Return the record with the files' present times, if only a copy has changed those. Raises OSError."""
        if self.stamp is None:
            return self
        largest_file, size, modified_ns = self.stamp
        status = Path(self.path, largest_file).lstat()
        if status.st_size != size or status.st_mtime_ns == modified_ns:
            return self
        if not is_copy(Path(self.path), self.digest, modified_ns, status.st_mtime_ns):
            return self

        files = self.inventory()
        present_files = take_inventory(self.path)
        if files is not None and _is_copied_whole(files, present_files):
            files = present_files
        return self._replace(stamp=[largest_file, size, status.st_mtime_ns], files=files)

    def find_reason_to_keep(self, newer_step: int, changes: str = "") -> str:
        """Return why a save of `newer_step` does not replace this one, or "". `changes` are those to its files."""
        state = SavedState(self.step, is_requested=self.requested, changes=changes)
        return deletion.find_reason_to_keep(state, Successor(newer_step))


def _is_copied_whole(before: Inventory, now: Inventory) -> bool:
    """Whether the names and sizes are the same, and all files have kept their times or none. An edit changes some."""
    if {name: facts[:1] for name, facts in before.items()} != {name: facts[:1] for name, facts in now.items()}:
        return False
    return len({is_same_second(facts[1], now[name][1]) for name, facts in before.items() if facts}) == 1


def find_rewritten(entries: list[Entry], event: str) -> set[str]:
    """Return the paths of the extra saves, recorded as `event`, to which the program has written afterwards."""
    newest: dict[str, Entry] = {}
    rewritten = set()
    for entry in entries:
        if entry["event"] == event:
            newest[entry["path"]] = entry
            rewritten.discard(entry["path"])
        elif newest and entry["event"] in ("written", "moved", "saving"):
            path = Path(entry.get("target") or entry["path"])
            for name in newest.keys() & map(str, (path, *path.parents)):
                # Within an attempt, only the entries of one rank are in order.
                if entry["attempt"] > newest[name]["attempt"] or entry["rank"] == newest[name]["rank"]:
                    rewritten.add(name)
    return rewritten


def describe_changes(name: str, records: list[ExtraRecord]) -> str:
    """Return "" only if the path `name` holds exactly the files that one of the `records` lists for it."""
    inventories = [record.inventory() for record in records if record.path == name]
    recorded_inventories = [inventory for inventory in inventories if inventory is not None]
    if not recorded_inventories:
        return "zrun has no list of the files that it had saved there"
    try:
        current_inventory = reads.retry(lambda: take_inventory(name))
    except OSError as error:
        return f"its files cannot be checked: {error}"
    if current_inventory in recorded_inventories:
        return ""
    return f"it is not as zrun had it saved: {describe_difference(recorded_inventories[-1], current_inventory)}"


def stamp_of(checkpoint: Path) -> list[Any]:
    statuses = {path: path.lstat() for path in files_of(checkpoint)}
    if not statuses:
        raise FileNotFoundError(f"{checkpoint} is empty")
    largest = max(statuses, key=lambda path: statuses[path].st_size)
    return [str(largest.relative_to(checkpoint)), statuses[largest].st_size, statuses[largest].st_mtime_ns]
