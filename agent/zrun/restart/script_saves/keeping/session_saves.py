"""Records the files in which a Session's script has saved weights, so that a later attempt can keep them.

The tracker does not follow such a script, since zrun never resumes it from those files. So this record has only their
paths, and a script that saves no weights causes no I/O.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core.guard import Guard
from zrun.formats.script_saves.file_types import Holds, Kind
from zrun.formats.script_saves.history import Files, SavedFile
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.restart.script_saves.keeping.series import may_hold_training
from zrun.restart.script_saves.resolving import resolve
from zrun.watch.process import file_stream
from zrun.watch.process.file_events import FileEvent, Operation, real_path
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

SAVED: Final = "session-file-saved"
"""A ledger event: `path` has held weights since `step`."""
REMOVED: Final = "session-file-removed"
"""A ledger event: such a `path` is about to be deleted or renamed."""


def find_files(entries: Sequence[Entry]) -> Files:
    """Return those that exist after all these entries."""
    files: Files = {}
    for entry in entries:
        if entry["event"] == SAVED:
            files[Path(entry["path"])] = SavedFile(entry["attempt"], entry["rank"], Kind.STATE, step=entry["step"])
        elif entry["event"] == REMOVED:
            files.pop(Path(entry["path"]), None)
    return files


class SessionSaves:
    """Call it under the tracker's pause, and only while a Session runs. No method raises."""

    def __init__(self, rank: RankContext, ledger: Ledger, entries: Sequence[Entry]) -> None:
        self.earlier_files = find_files(entries)
        self.paths = set(self.earlier_files)
        """The recorded files that exist now."""
        self.listeners: list[Callable[[FileEvent], object]] = []
        """Called before each write, and before a rename or a deletion near a recorded file."""
        self._folders = {folder for path in self.paths for folder in path.parents}
        self._rank = rank
        self._ledger = ledger
        self._guard = Guard("the record of the script's saves", rank.warn)

    def saved(self, path: Path, kind: Kind, holds: Holds | None) -> None:
        """Call once the script has written a value. `holds` is None if zrun does not know the weights."""
        with self._guard, file_stream.LOCK:
            file = SavedFile(self._rank.attempt, self._rank.rank, kind, holds=holds)
            if training_of(self._rank).step and may_hold_training(path, file):  # the set-up may write caches
                self._add(path)

    def on_event(self, unresolved: FileEvent) -> None:
        """Call before a write, a copy, a rename or a deletion."""
        if self._guard.disabled:
            return
        with self._guard, suppress(OSError):  # the operation itself is going to fail, or else stays unrecorded
            if unresolved.operation is Operation.COPY:
                if unresolved.path in self.paths and (target := real_path(unresolved.target_name)) is not None:
                    with file_stream.LOCK:
                        self._add(target)
            elif (event := resolve(unresolved)) is not None and self._is_of_interest(event):
                for listener in self.listeners:
                    listener(event)
                if event.operation is not Operation.WRITE and event.changes():
                    with file_stream.LOCK:
                        self._follow_departure(event.path, event.target)

    def _is_of_interest(self, event: FileEvent) -> bool:
        """False for the renames and deletions of zrun's own checkpoints, which would have to be walked."""
        paths = filter(None, (event.path, event.target))
        is_near = any(path in self._folders or path.parent in self._folders for path in paths)
        return is_near or event.operation is Operation.WRITE

    def _follow_departure(self, root: Path, target: Path | None) -> None:
        departing = self.paths & {root}
        if root in self._folders:
            departing |= {path for path in self.paths if path.is_relative_to(root)}
        for path in sorted(departing):
            if target is not None:
                self._add(target / path.relative_to(root))
            self.paths.remove(path)
            self._ledger.append(REMOVED, path=str(path))

    def _add(self, path: Path) -> None:
        if path not in self.paths:
            self.paths.add(path)
            self._folders.update(path.parents)
            self._ledger.append(SAVED, path=str(path), step=training_of(self._rank).step)
