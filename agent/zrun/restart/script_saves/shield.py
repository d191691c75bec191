"""Protects the checkpoints of a program that decides by itself where an extra save goes, and what it deletes.

Say that a program keeps its two newest checkpoints. An extra save, which zrun *forces* through the user's adapter,
could cost it one of them in two ways:

- The forced save runs the program's own rotation, which deletes a checkpoint that would otherwise have stayed.
- The program's next regular save counts the extra save as one of the two, and so deletes one checkpoint too many.

Against both, zrun *holds* files: it keeps them outside the program's folder during the call, and then puts them back.
Throughout, `path` is where the program has a file, and `place` is where zrun holds it. Both go to the ledger, from
which held_files.py finishes the work after a kill.
"""

import hashlib
import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.storage import reads
from zrun.formats.script_saves import file_types, kept_files
from zrun.restart.script_saves.extra_saves import ExtraSaves, name_of
from zrun.restart.script_saves.held_files import HELD, RELEASED, put_back
from zrun.watch.process.file_events import FileEvent, Operation
from zrun.watch.steps.training import training_of

_FILE_CLOCK: Final = 5
"""CLOCK_REALTIME_COARSE. Files get their times from it, and it lags the exact clock by some milliseconds."""
_places_in_ledger: set[Path] = set()
"""The places for which this process has written a HELD entry."""


class Shield:
    """Follows the file operations of the calling thread during one call of a user's SaveAdapter.

    The caller makes that call inside `watching`, and then calls `release`, or `undo` if a forced save has failed.

    In a forced save, the Shield holds whatever is about to be overwritten, renamed or deleted. If the save fails, all
    of that is put back, and the new files are removed. If it succeeds, only what it has deleted is put back.

    In any other call, it holds the extra saves of a folder that the program lists, so that no rotation counts them.
    """

    def __init__(self, extras: ExtraSaves, *, forced: bool) -> None:
        self._extras = extras
        self._step = training_of(extras.rank).step
        self._forced = forced
        self._thread = threading.get_ident()
        self._began_at = time.time()
        self._began_by_file_clock = time.clock_gettime_ns(_FILE_CLOCK)
        self._held: dict[Path, Path] = {}
        """The place of each path that is held."""
        self._changed_extra_saves: set[Path] = set()
        """The held extra saves that someone has changed, as by adding a file. zrun must not delete these."""
        self._renamed: set[Path] = set()
        """The held paths that the program has only renamed. They are not lost, so `release` does not put them back."""
        self._created: list[Path] = []
        """The files and folders that the forced save has created, oldest first."""

    @contextmanager
    def watching(self) -> Iterator[None]:
        self._extras.file_listeners.append(self._on_event)
        try:
            yield
        finally:
            self._extras.file_listeners.remove(self._on_event)

    def is_new(self, path: Path) -> bool:
        """Whether the forced save has written all that is at `path`. Raises OSError."""
        if any(map(Path(name_of(path)).is_relative_to, self._created)):
            return True
        return all(file.lstat().st_mtime_ns >= self._began_by_file_clock for file in kept_files.files_of(path))

    def _on_event(self, event: FileEvent) -> None:
        if self._thread != threading.get_ident():
            return
        if event.is_removal and event.path in self._extras.deleted_paths and not os.path.lexists(event.path):
            # The program deletes an extra save that zrun has deleted already. Recreate the path, or the call fails.
            self._extras.deleted_paths.discard(event.path)
            event.recreate()
        elif self._forced:
            self._prepare_undo(event)
        elif event.operation is Operation.LIST:
            self._hide_extra_saves(event.path)

    def _hide_extra_saves(self, folder: Path) -> None:
        for path in list(self._extras.in_folder(folder)):
            if self._extras.find_reason_to_keep(path):
                self._changed_extra_saves.add(path)
            self._hold(path, kept_files.move)

    def _prepare_undo(self, event: FileEvent) -> None:
        """Hold what a forced save is about to destroy, and note what it creates.

        A file that is about to be overwritten moves out of the way, so the program writes a new one.
        """
        if event.operation is Operation.MAKE_FOLDER and not os.path.lexists(event.path):
            self._created.append(event.path)
        # A rename yields both its source and its target. Of those, only the source survives, under its new name.
        for path, _ in event.changes():
            if self._is_earlier_checkpoint(path):
                # A deletion or rename must still find the file, so that is held through a hard link.
                self._hold(path, kept_files.move if event.operation is Operation.WRITE else kept_files.link)
                if event.operation is Operation.MOVE and path != event.target:
                    self._renamed.add(path)
            elif not event.is_removal and not os.path.lexists(path):
                self._created.append(path)

    def _is_earlier_checkpoint(self, path: Path) -> bool:
        """Whether `path` may be a checkpoint from before this call, and is not held yet."""
        is_held_or_new = any(map(path.is_relative_to, (*self._held, *self._created)))
        if is_held_or_new or not os.path.lexists(path):
            return False
        return _may_be_checkpoint(path) and path.lstat().st_mtime < self._began_at

    def _hold(self, path: Path, means: kept_files.Means) -> None:
        """Move or link `path` to the run directory, or else to a hidden folder nearby.

        If neither works, as on a full disk, the program goes ahead, and what it deletes there is lost.
        """
        name = hashlib.sha256(os.fsencode(path)).hexdigest()[:12]
        folders = (
            Path(env.get(env.RUN_DIR), kept_files.STORE, f"held-{self._extras.rank.attempt}-{name}"),
            self._extras.scratch.name_in(path.parent.parent, f"held-{name}"),
        )

        for folder in folders:
            try:
                folder.mkdir(parents=True)
            except FileExistsError:
                return  # another rank holds it
            except OSError:
                continue  # try the other folder

            place = folder / path.name
            # A program may list its folder after every step, which hides the same extra saves each time. One entry
            # is enough for those. A forced save always needs its own, which tells the next attempt what to undo.
            if self._forced or place not in _places_in_ledger:
                self._append_to_ledger(HELD, path=str(path), place=str(place), forced=self._forced)
                _places_in_ledger.add(place)
            with suppress(OSError):
                self._held[path] = kept_files.keep(path, [place], means)
                return
            kept_files.delete(place.parent)

    def release(self) -> None:
        """Call after a forced save that has succeeded on all ranks, and after any other call. Raises OSError."""
        if self._held and self._forced:
            self._append_to_ledger(RELEASED)
        with self._extras.pause_file_tracking():
            for path, place in self._held.items():
                if path not in self._renamed and not reads.exists(path, follow_links=False):
                    # The path is a checkpoint that the forced save has deleted, or an extra save that was hidden.
                    put_back(place, path)
                elif path in self._changed_extra_saves:
                    situation = f"the program has saved {path} again. The earlier one has been changed by someone"
                    self._extras.rank.warn(f"{situation}, and is kept as {place}")
                    continue
                # The file is back, or the program has renamed or replaced it. Either way, `place` is no longer needed.
                kept_files.delete(place.parent)

    def undo(self) -> None:
        """Call after a forced save that has failed. Raises OSError."""
        with self._extras.pause_file_tracking():
            for path in reversed(self._created):
                with suppress(OSError):  # it has been renamed, or holds files of others
                    if reads.is_folder(path):
                        path.rmdir()
                    elif _may_be_checkpoint(path):
                        path.unlink()
            for path, place in self._held.items():
                put_back(place, path)
                kept_files.delete(place.parent)

    def _append_to_ledger(self, event: str, **fields: object) -> None:
        if self._extras.ledger is not None:
            self._extras.ledger.append(event, step=self._step, **fields)


def _may_be_checkpoint(path: Path) -> bool:
    return reads.is_folder(path) or bool(file_types.kind_of_name(path))
