"""Protects the checkpoints of a program that decides by itself where an extra save goes, and what it deletes.

A save that zrun *forces* through a user's adapter runs the program's own code, which may rotate out a checkpoint that
would otherwise have stayed. zrun cannot prevent that, so it keeps such files and puts them back.

The caller runs the save inside `Shield.watching`, and then calls `release`, or `undo` if a forced save has failed.
Throughout, `path` is where the program has a file, and `place` is where zrun holds it. Both go to the *ledger*, the
job's log of saves, from which `put_back_all` finishes the work after a kill.
"""

import hashlib
import os
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.formats.script_saves import file_types, history, kept_files
from zrun.formats.script_saves.ledger import Entry
from zrun.restart.script_saves.extra_saves import ExtraSaves, name_of
from zrun.restart.script_saves.file_events import FileEvent, Operation
from zrun.watch.steps.training import training_of

_HELD: Final = "held"
_RELEASED: Final = "held-released"
"""The two names above are ledger events."""
_OPERATIONS: Final = ("written", "moved", "removed")
_FILE_CLOCK: Final = 5
"""CLOCK_REALTIME_COARSE. Files get their times from it, and it lags the exact clock by some milliseconds."""
_places_in_ledger: set[Path] = set()
"""The places that are in the ledger. A program may list its folder after every step."""


class Shield:
    """Follows the file operations of the calling thread during one call of a user's SaveAdapter.

    It has one means: it holds a file or directory under another name, outside the program's folder, and puts it back
    after the call. If the process is killed first, the next attempt does that before the script starts.

    In a forced save, it holds whatever is about to be overwritten, renamed or deleted. If the save fails, all of that
    returns, and the new files go. If it succeeds, only what it has deleted returns.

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
        """The extra saves among them that someone has changed, and that zrun must not delete."""
        self._renamed: set[Path] = set()
        """The held paths that the program has only renamed. They are not lost, so `release` does not put them back."""
        self._created: list[Path] = []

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
        if event.is_removal and event.path in self._extras.deleted and not os.path.lexists(event.path):
            # The program deletes an extra save that zrun has deleted already. Recreate the path, or the call fails.
            self._extras.deleted.discard(event.path)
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
        for path, _ in event.changes():
            if self._is_earlier_checkpoint(path):
                # A deletion or rename must still find the file, so that is held through a hard link.
                self._hold(path, kept_files.move if event.operation is Operation.WRITE else kept_files.link)
                if event.operation is Operation.MOVE and path != event.target:
                    self._renamed.add(path)
            elif not event.is_removal and not os.path.lexists(path):
                self._created.append(path)

    def _is_earlier_checkpoint(self, path: Path) -> bool:
        is_held_or_new = any(map(path.is_relative_to, (*self._held, *self._created)))
        if is_held_or_new or not os.path.lexists(path):
            return False
        return _may_be_checkpoint(path) and path.lstat().st_mtime < self._began_at

    def _hold(self, path: Path, means: kept_files.Means) -> None:
        """Move or link `path` to the run directory, or else to a hidden folder nearby.

        A path that cannot be held goes unprotected.
        """
        name = hashlib.sha256(os.fsencode(path)).hexdigest()[:12]
        folders = (
            Path(env.get(env.RUN_DIR), kept_files.STORE, f"held-{self._extras.rank.attempt}-{name}"),
            self._extras.scratch_in(path.parent.parent, f"held-{name}"),
        )

        for folder in folders:
            try:
                folder.mkdir(parents=True)
            except FileExistsError:
                return  # another rank holds it
            except OSError:
                continue

            place = folder / path.name
            if self._forced or place not in _places_in_ledger:
                self._note(_HELD, path=str(path), place=str(place), forced=self._forced)
                _places_in_ledger.add(place)
            with suppress(OSError):
                self._held[path] = kept_files.keep(path, [place], means)
                return
            _remove_place(place)

    def release(self) -> None:
        """Call after a forced save that has succeeded on all ranks, and after any other call. Raises OSError."""
        if self._held and self._forced:
            self._note(_RELEASED)
        with self._extras.untracked():
            for path, place in self._held.items():
                if path not in self._renamed and not os.path.lexists(path):
                    _put_back(place, path)
                elif path in self._changed_extra_saves:
                    situation = f"the program has saved {path} again. The earlier one has been changed by someone"
                    self._extras.rank.warn(f"{situation}, and is kept as {place}")
                    continue
                _remove_place(place)

    def undo(self) -> None:
        """Call after a forced save that has failed. Raises OSError."""
        with self._extras.untracked():
            for path in reversed(self._created):
                with suppress(OSError):  # it has been renamed, or holds files of others
                    if path.is_dir():
                        path.rmdir()
                    elif _may_be_checkpoint(path):
                        path.unlink()
            for path, place in self._held.items():
                _put_back(place, path)
                _remove_place(place)

    def _note(self, event: str, **fields: object) -> None:
        if self._extras.ledger is not None:
            self._extras.ledger.append(event, step=self._step, **fields)


# In the next attempt


def put_back_all(earlier: list[Entry], say: Callable[[str], object]) -> None:
    """Finish what a kill has interrupted. Call on every rank before the script starts."""
    failed_saves = _undone(earlier)
    last_entry_by_place = {entry["place"]: entry for entry in earlier if entry["event"] == _HELD}
    for entry in last_entry_by_place.values():
        place = Path(entry["place"])
        path = Path(entry["path"])
        was_cut_off = entry["forced"] and _save_of(entry) in failed_saves

        with suppress(FileExistsError, FileNotFoundError):  # another rank is first
            if os.path.lexists(place) and not os.path.lexists(path):
                _put_back(place, path)
            elif os.path.lexists(place) and was_cut_off:
                # What is in the way is kept, because it may be the user's.
                aside = place.parent.with_name(f"{place.parent.name}-cut-off") / path.name
                _put_back(place, path, aside)
                say(f"{path} is as before the save that was cut off. What was there has moved to {aside}")
            elif os.path.lexists(place) and not entry["forced"]:
                continue  # an extra save whose name is taken, and to which someone may have added files
            # The file is back, or else a forced save has succeeded and replaced it.
            _remove_place(place)


def without_undone(entries: list[Entry]) -> list[Entry]:
    """Drop the file operations of forced saves and set-ups that were undone, since the earlier files are back."""
    entries = history.without_put_back(entries)
    undone = _undone(entries)
    return [entry for entry in entries if entry["event"] not in _OPERATIONS or _save_of(entry) not in undone]


def _undone(entries: list[Entry]) -> set[tuple[int, int]]:
    """Return the attempt and the step of each forced save that has held files and has not succeeded."""
    begun = {_save_of(entry) for entry in entries if entry["event"] == _HELD and entry["forced"]}
    return begun - {_save_of(entry) for entry in entries if entry["event"] == _RELEASED}


def _save_of(entry: Entry) -> tuple[int, int]:
    return entry["attempt"], entry.get("step", 0)


def _may_be_checkpoint(path: Path) -> bool:
    return path.is_dir() or bool(file_types.kind_of_name(path))


def _put_back(place: Path, path: Path, aside: Path | None = None) -> None:
    """Move the held file from `place` back to `path`.

    Whatever is at `path` now moves to `aside`, or else into the folder of `place`, with which it is deleted later.
    Raises FileExistsError on every rank but the first to get here.
    """
    replaced = place.with_name(f".replaced-{env.get(env.ATTEMPT)}")  # a killed attempt may have left its own
    # Only one rank can create the folder, and `lstat` raises if another has already put the file back.
    replaced.mkdir()
    place.lstat()
    kept_files.put_back(place, path, [aside or replaced / path.name])


def _remove_place(place: Path) -> None:
    shutil.rmtree(place.parent, ignore_errors=True)
    if place.parent.parent.name == kept_files.STORE:
        with suppress(OSError):  # it holds something else
            place.parent.parent.rmdir()
