"""The record from which a drill's changes to files are undone, even by another process after a kill.

originals.py writes it, and undo.py reads it. It has nothing to do with the coordinator's journal.

A *drill* runs the user's job several times, and each run must find the same files. Each line is a JSON object with one
of these sets of keys:

    path, was, folder_time   a path is about to be created, removed or replaced; a kept file adds `place` and `inode`
    path, content, inode     a file is about to be written in place, and `content` is the path of its copy
    store                    a folder for originals is about to be made on another file system
    changed_since            the paths that someone else has changed after the drill was killed
    undone                   everything is back
"""

import json
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from enum import StrEnum
from pathlib import Path
from typing import Any, Final, NamedTuple

from zrun.core.host import private_files
from zrun.core.lenient_json import parse_objects
from zrun.core.storage import reads

JOURNAL: Final = "changes.jsonl"
_LIFE_EVERY_S: Final = 1.0
_LIFE_SLACK_S: Final = 5.0
"""How long a drill may have written after its last sign of life."""


class Was(StrEnum):
    """What was at a path before the run."""

    KEPT = "kept"
    """It existed, and the drill has it under another name."""
    NEW = "new"
    """It did not exist, and all that is there now comes from the run."""
    NEW_FOLDER = "new folder"
    """It did not exist. Its contents have entries of their own, because another job may write there too."""


class Kept(NamedTuple):
    """Where an original is. `inode` is that of the user's file; drills of earlier releases have not noted it."""

    place: Path
    inode: int | None


class Journal:
    """An append-only file in the drill's folder. The attributes are what its entries add up to.

    An entry is written before the change that it describes, and after any copy that it names is complete. The file's
    modification time tells when the drill was last alive.
    """

    def __init__(self, folder: Path) -> None:
        self.path = folder / JOURNAL
        self.originals_dir = folder / "originals"
        self.prior_states: dict[Path, Was] = {}
        """For each path that the run has created, removed or replaced: what was there before."""
        self.kept_originals: dict[Path, Kept] = {}
        """Where the original is, for each path that `prior_states` lists as KEPT."""
        self.content_backups: dict[Path, Kept] = {}
        """The copy of each file that the run has opened for writing, by the path that the file had before the run."""
        self.folder_times: dict[Path, int] = {}
        """The folders' original modification times.

        They are restored because scripts sort their checkpoints by them.
        """
        self.stores: list[Path] = []
        """The hidden folders that take the place of `originals_dir` for files on other file systems."""
        self.changed_since: set[Path] = set()
        """What someone else has changed since the drill was killed."""
        self.is_undone = False
        """Every file is back, so that only the kept originals remain to be deleted."""

        if reads.exists(self.path):
            for entry in parse_objects(self.path.read_bytes().splitlines()):
                self._apply(entry)

    def add(self, **entry: Any) -> None:
        """Append an entry to the file, and apply it to the attributes. Raises OSError."""
        line = json.dumps(entry, default=str)
        private_files.append_lines(self.path, f"{line}\n".encode())
        self._apply(entry)

    def _apply(self, entry: dict[str, Any]) -> None:
        if "was" in entry:
            path = Path(entry["path"])
            self.prior_states[path] = Was(entry["was"])
            self.folder_times.setdefault(path.parent, entry["folder_time"])
            if self.prior_states[path] is Was.KEPT:
                self.kept_originals[path] = Kept(
                    Path(entry.get("place") or mirrored_path(self.originals_dir, path)), entry.get("inode")
                )
        elif "content" in entry:
            self.content_backups[Path(entry["path"])] = Kept(Path(entry["content"]), entry["inode"])
        elif "store" in entry:
            self.stores.append(Path(entry["store"]))
        self.changed_since.update(map(Path, entry.get("changed_since", ())))
        self.is_undone |= entry.get("undone", False)

    def will_restore_whole(self, path: Path) -> bool:
        """Whether the path, or a folder around it, will be put back as a whole."""
        return any(self.prior_states.get(name) in (Was.KEPT, Was.NEW) for name in (path, *path.parents))

    def last_alive(self) -> float:
        """Return the time after which a change cannot be that of the drill. Raises OSError."""
        return self.path.stat().st_mtime + _LIFE_SLACK_S

    @contextmanager
    def showing_life(self) -> Iterator[None]:
        """Keep touching the file during the block, for `last_alive`."""
        block_ended = threading.Event()

        def show_life() -> None:
            while not block_ended.wait(_LIFE_EVERY_S):
                with suppress(OSError):
                    os.utime(self.path)

        threading.Thread(target=show_life, name="zrun-life", daemon=True).start()
        try:
            yield
        finally:
            block_ended.set()


def mirrored_path(folder: Path, path: Path) -> Path:
    """Return the place of an absolute path in a folder that mirrors the whole tree: /a/b becomes FOLDER/a/b."""
    return folder / path.relative_to("/")
