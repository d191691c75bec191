"""Stores the *originals*: the script's files as they were before a restart that zrun may have to end.

The ranks keep each original just before they replace, empty or delete the file. If zrun then ends the restart,
restart_undo.py puts the originals back. If the restart goes on, the ranks delete them.

One restart may take several attempts, as when zrun tries the values for a resume option. They share a folder, which is
named after the first:

    RUN_DIR/originals/before-attempt-2/records/KEY.json   an `Original`; the first process to create it wins
                                       copies/            the contents
                                       node-*/            each node's use of the budget, and a ledger of its writes
"""

import fcntl
import hashlib
import json
import os
import secrets
import shutil
import stat
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Final

from zrun.core.compat import StrEnum
from zrun.core.host import file_system, locks
from zrun.core.host.private_files import make_folder
from zrun.core.release import stamp, without_stamp
from zrun.core.storage import reads
from zrun.formats.script_saves import kept_files
from zrun.formats.script_saves.ledger import Entry, Ledger

STORE: Final = "originals"
BUDGET_BYTES: Final = 2 << 30
"""For each node. One file gets at most half of what is left, so that a large one does not crowd out the small ones."""
LEAST_CHARGE_BYTES: Final = 128 << 10
"""Each file counts as at least this large, which limits their number too."""

KEEPING: Final = "keeping-originals"
"""An event of the job's ledger: the process keeps originals for the restart that began with `first_attempt`."""
GONE_ON: Final = "gone-on"
"""An event of the job's ledger: the process has resumed, or is past the point where zrun would have ended it."""
WRITING: Final = "writing"
"""An event of the store's ledger: the process `pid` is about to open `path` for writing."""
LEFT: Final = "left"
"""An event of the store's ledger: the process `pid` has closed or deleted `path`, and left it at `version`."""
SKIPPED: Final = "skipped"
"""An event of the store's ledger: `path` is or has one of too many files, of which not even a record is kept."""

Version = list[int]
"""A file's size, and its time of modification in nanoseconds."""


class Change(StrEnum):
    """What the restart has done first to a path."""

    CREATED = "created"
    APPENDED = "appended"
    REPLACED = "replaced"
    """Or emptied, or deleted."""


@dataclass(frozen=True, slots=True)
class Original:
    path: str
    change: str
    node: str
    """The folder name of the node whose own disk has the file, or "" if it is on shared storage."""
    version: Version | None = None
    inode: int = 0
    place: str = ""
    """Where its content is kept, or "" if that has failed."""
    place_version: Version | None = None
    """A hard link changes along with the file, which then shows here."""
    link: str = ""
    """The target of a symbolic link, which needs no `place`."""


def version_of(status: os.stat_result) -> Version:
    return [status.st_size, status.st_mtime_ns]


def find_open_restart(entries: Sequence[Entry]) -> int | None:
    """Return the first attempt of the latest restart that has kept originals, unless its ranks have all gone on."""
    starts = [entry for entry in entries if entry["event"] == KEEPING]
    if not starts:
        return None

    def ranks_with(*events: str) -> set[int]:
        attempt = starts[-1]["attempt"]
        return {entry["rank"] for entry in entries if entry["event"] in events and entry["attempt"] == attempt}

    # A rank that takes no steps, such as an evaluator, never shows that it has gone on.
    awaited_ranks = ranks_with("stepped", "session") or ranks_with(KEEPING)
    return None if awaited_ranks <= ranks_with(GONE_ON) else int(starts[-1]["first_attempt"])


class Originals:
    """One process's access to the store. `ledger` is the job's. The methods raise OSError."""

    def __init__(self, ledger: Ledger, first_attempt: int) -> None:
        self.run_dir = ledger.node_dir.parent
        self.folder = self.run_dir / STORE / f"before-attempt-{first_attempt}"
        self.writes = Ledger(self.folder / ledger.node_dir.name, ledger.attempt, ledger.rank)
        self._node_by_device: dict[int, str] = {}

    def create(self) -> None:
        for folder in (self.folder / "records", self.folder / "copies", self.writes.node_dir):
            make_folder(folder)

    def delete(self) -> None:
        shutil.rmtree(self.folder, ignore_errors=True)
        with suppress(OSError):  # it has another restart's too
            self.folder.parent.rmdir()

    def read(self) -> list[Original]:
        records = []
        for file in reads.glob(self.folder / "records", "*.json"):
            with suppress(ValueError):  # a kill has cut it off, and so has come before the script's operation too
                records.append(Original(**without_stamp(json.loads(file.read_bytes()))))
        return sorted(records, key=lambda original: original.path)

    def count_files_left(self) -> int:
        """Return for how many more files the node's budget has room."""
        with self._budget() as handle:
            return (BUDGET_BYTES - _read_number(handle)) // LEAST_CHARGE_BYTES

    def record_creation(self, path: Path) -> None:
        self._add(Original(str(path), Change.CREATED, self._find_node(path)))

    def record_append(self, path: Path, status: os.stat_result) -> None:
        original = Original(str(path), Change.APPENDED, self._find_node(path), version_of(status))
        if not reads.exists(self._record_file(replace(original, change=Change.REPLACED))):
            self._add(original)

    def keep(self, path: Path, source: Path, *, is_unlinked: bool, preserved: Path | None = None) -> bool:
        """Keep the original of `path`, unless another process was first. Return False if there are too many files.

        Args:
            path: The file that is about to be lost.
            source: Where it is now, which differs while zrun has renamed its folder.
            is_unlinked: The operation only removes the file's name, so a hard link keeps the content.
            preserved: A copy that zrun has made anyway, which costs nothing more.

        """
        original = Original(str(path), Change.REPLACED, self._find_node(source))
        with self._budget() as handle:
            if not is_unlinked:
                self._release(original, source)
            if reads.exists(self._record_file(original)):
                return True
            status = source.lstat()
            used = _read_number(handle)
            place = preserved
            if preserved is None:
                if used + LEAST_CHARGE_BYTES > BUDGET_BYTES:
                    return False
                if stat.S_ISLNK(status.st_mode):
                    original = replace(original, link=os.readlink(source))  # noqa: PTH115 - a Path would normalize it
                else:
                    place = self._copy(source, status.st_size, used, is_unlinked=is_unlinked)
                used += max(LEAST_CHARGE_BYTES, status.st_size if place else 0)
                os.pwrite(handle, str(used).encode(), 0)

            original = replace(original, version=version_of(status), inode=status.st_ino)
            if place is not None:
                original = replace(original, place=str(place), place_version=version_of(place.stat()))
            # No process touches the file before the record exists. So the content is intact if this one creates it.
            if not self._add(original) and place is not None and preserved is None:
                place.unlink()
        return True

    def hold(self, path: Path) -> None:
        """Keep a file of any size before the script starts, against a deletion that zrun does not see, as by `rm`."""
        original = Original(str(path), Change.REPLACED, self._find_node(path))
        with self._budget():
            if reads.exists(self._record_file(original)):
                return
            status = path.lstat()
            place = kept_files.keep(path, [self._new_place(path)], kept_files.link, kept_files.copy)
            # If the file goes missing from now on, that is the restart's work.
            self.writes.append(LEFT, path=str(path), pid=os.getpid(), version=None)
            original = replace(original, version=version_of(status), inode=status.st_ino)
            if not self._add(replace(original, place=str(place), place_version=version_of(place.stat()))):
                place.unlink()  # another node was first

    def _release(self, original: Original, source: Path) -> None:
        """Drop the hard link that `hold` has made, which a write into the file would change too."""
        record = self._record_file(original)
        with suppress(FileNotFoundError, ValueError):  # there is no record, or another node is writing it
            place = json.loads(record.read_bytes())["place"]
            if place and Path(place).is_relative_to(self.folder) and Path(place).samefile(source):
                record.unlink()
                Path(place).unlink()

    def _new_place(self, source: Path) -> Path:
        return self.folder / "copies" / f"{secrets.token_hex(6)}-{source.name[-50:]}"

    def _copy(self, source: Path, size: int, used: int, *, is_unlinked: bool) -> Path | None:
        # A link takes no room, but the script may need the room that its deletion would have freed.
        room = file_system.free_bytes(self.folder)
        if 2 * size > BUDGET_BYTES - used or 2 * (used + size) > room:
            return None
        with suppress(OSError):
            return kept_files.keep(
                source, [self._new_place(source)], *kept_files.means_against(in_place=not is_unlinked)
            )
        return None

    def _add(self, original: Original) -> bool:
        try:
            with self._record_file(original).open("x") as file:
                json.dump(stamp(asdict(original)), file)
        except FileExistsError:
            return False
        return True

    def _record_file(self, original: Original) -> Path:
        # An append has a record of its own, since the script may still replace that file.
        name = f"{original.node}:{original.change == Change.APPENDED}:{original.path}"
        return self.folder / "records" / f"{hashlib.sha256(os.fsencode(name)).hexdigest()[:32]}.json"

    def _find_node(self, path: Path) -> str:
        """Return the `node` of an Original. The same path on the disks of two nodes stands for two files."""
        folder = next(filter(reads.exists, path.parents))  # the rename of a folder creates the parents too
        device = folder.stat().st_dev
        if device not in self._node_by_device:
            # Whoever sees this store also sees the rest of its file system.
            is_shared = device == self.run_dir.stat().st_dev or file_system.is_network(folder)
            self._node_by_device[device] = "" if is_shared else self.writes.node_dir.name
        return self._node_by_device[device]

    @contextmanager
    def _budget(self) -> Iterator[int]:
        """Open and lock the file with the bytes that this node has used, so that only one rank copies a file."""
        handle = os.open(self.writes.node_dir / "used-bytes", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            with suppress(OSError):  # without locks, the ranks may exceed the budget together
                fcntl.flock(handle, fcntl.LOCK_EX)
            yield handle
        finally:
            with suppress(OSError):  # a process that was forked meanwhile would hold the lock
                fcntl.flock(handle, fcntl.LOCK_UN)
            locks.close(handle)


def _read_number(handle: int) -> int:
    return int(os.pread(handle, 32, 0) or 0)
