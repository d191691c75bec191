"""Protects the checkpoints of a program that decides by itself where an extra save goes, and what it deletes."""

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
from zrun.formats.script_saves import file_types
from zrun.formats.script_saves.ledger import Entry
from zrun.restart.script_saves.extra_saves import ExtraSaves, files_of, name_of
from zrun.watch.steps.training import training_of

_HELD: Final = "held"
_RELEASED: Final = "held-released"
"""The two names above are ledger events."""
_OPERATIONS: Final = ("written", "moved", "removed")
_FILE_CLOCK: Final = 5
"""CLOCK_REALTIME_COARSE. Files get their times from it, and it lags the exact clock by some milliseconds."""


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
        self._kept: set[Path] = set()
        """The extra saves among them that someone has changed, and that zrun must not delete."""
        self._renamed: set[Path] = set()
        self._created: list[Path] = []

    @contextmanager
    def watching(self) -> Iterator[None]:
        _current[:] = [self]
        try:
            yield
        finally:
            _current.clear()

    def is_new(self, path: Path) -> bool:
        """Whether the forced save has written all that is at `path`. Raises OSError."""
        if any(map(Path(name_of(path)).is_relative_to, self._created)):
            return True
        return all(file.lstat().st_mtime_ns >= self._began_by_file_clock for file in files_of(path))

    # File operations, with real paths, before they are carried out

    def listing(self, folder: Path) -> None:
        if not self._forced:
            for path in list(self._extras.in_folder(folder)):
                if self._extras.find_reason_to_keep(path):
                    self._kept.add(path)
                self._hold(path, leave=False)

    def writing(self, path: Path) -> None:
        """The old file moves out of the way, so the program writes a new one."""
        self._replacing(path, leave=False)

    def making_folder(self, path: Path) -> None:
        if self._forced and not os.path.lexists(path):
            self._created.append(path)

    def moving(self, source: Path, target: Path) -> None:
        if self._is_earlier_checkpoint(source):
            self._hold(source, leave=True)
            self._renamed.add(source)
        self._replacing(target, leave=True)

    def removing(self, path: Path, *, is_tree: bool) -> None:
        if path in self._extras.deleted and not os.path.lexists(path):
            # The program has kept the path in a list, and its deletion must not fail because zrun was first.
            self._extras.deleted.discard(path)
            (path.mkdir if is_tree else path.touch)()
        elif self._is_earlier_checkpoint(path):
            self._hold(path, leave=True)

    def _replacing(self, path: Path, *, leave: bool) -> None:
        if self._is_earlier_checkpoint(path):
            self._hold(path, leave=leave)
        elif self._forced and not os.path.lexists(path):
            self._created.append(path)

    def _is_earlier_checkpoint(self, path: Path) -> bool:
        is_known = any(map(path.is_relative_to, (*self._held, *self._created)))
        if not self._forced or is_known or not os.path.lexists(path):
            return False
        return _may_be_checkpoint(path) and path.lstat().st_mtime < self._began_at

    # Holding

    def _hold(self, path: Path, *, leave: bool) -> None:
        """With `leave`, the path stays too, through hard links. One that cannot be held goes unprotected."""
        name = hashlib.sha256(os.fsencode(path)).hexdigest()[:12]
        folders = (
            Path(env.get(env.RUN_DIR), "preserved", f"held-{self._extras.rank.attempt}-{name}"),
            self._extras.scratch_in(path.parent.parent, f"held-{name}"),
        )
        for folder in folders:
            try:
                folder.mkdir(parents=True)
            except FileExistsError:
                return  # another rank holds it
            except OSError:
                continue
            if self._move(path, folder / path.name, leave=leave):
                return
            _remove_place(folder / path.name)

    def _move(self, path: Path, place: Path, *, leave: bool) -> bool:
        """The place gets its name only when all of it is there."""
        if self._forced or place not in _noted:
            self._note(_HELD, path=str(path), place=str(place), forced=self._forced)
            _noted.add(place)
        try:
            if leave:
                _link(path, unfinished := place.with_name(".unfinished"))
                unfinished.rename(place)
            else:
                path.rename(place)
        except OSError:  # another file system, or no hard links
            return False
        self._held[path] = place
        return True

    def release(self) -> None:
        """Call after a forced save that has succeeded on all ranks, and after any other call. Raises OSError."""
        if self._held and self._forced:
            self._note(_RELEASED)
        with self._extras.untracked():
            for path, place in self._held.items():
                if path not in self._renamed and not os.path.lexists(path):
                    _put_back(place, path)
                elif path in self._kept:
                    self._extras.rank.warn(_describe_displaced(path, place))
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

    @property
    def is_on_this_thread(self) -> bool:
        return self._thread == threading.get_ident()


_current: list[Shield] = []
_noted: set[Path] = set()
"""The places that are in the ledger. A program may list its folder after every step."""


def current() -> Shield | None:
    return _current[0] if _current and _current[0].is_on_this_thread else None


def put_back_all(earlier: list[Entry], say: Callable[[str], object]) -> None:
    """Finish what a kill has interrupted. Call on every rank before the script starts.

    Someone may have written to the paths since the kill, so what is in the way is kept.
    """
    undone = _undone(earlier)
    newest = {entry["place"]: entry for entry in earlier if entry["event"] == _HELD}
    for entry in newest.values():
        place = Path(entry["place"])
        path = Path(entry["path"])
        was_cut_off = entry["forced"] and _save_of(entry) in undone
        with suppress(FileExistsError, FileNotFoundError):  # another rank is first
            if os.path.lexists(place) and not os.path.lexists(path):
                _put_back(place, path)
            elif os.path.lexists(place) and was_cut_off:
                aside = place.parent.with_name(f"{place.parent.name}-cut-off") / path.name
                _put_back(place, path, aside)
                say(f"{path} is as before the save that was cut off. What was there has moved to {aside}")
            elif os.path.lexists(place) and not entry["forced"]:
                continue  # an extra save whose name is taken, and to which someone may have added files
            _remove_place(place)


def _describe_displaced(path: Path, place: Path) -> str:
    return f"the program has saved {path} again. The earlier one has been changed by someone, and is kept as {place}"


def without_undone(entries: list[Entry]) -> list[Entry]:
    """Drop the file operations of the forced saves that were undone, since the earlier files are back."""
    undone = _undone(entries)
    return [entry for entry in entries if entry["event"] not in _OPERATIONS or _save_of(entry) not in undone]


def _undone(entries: list[Entry]) -> set[tuple[int, int]]:
    begun = {_save_of(entry) for entry in entries if entry["event"] == _HELD and entry["forced"]}
    return begun - {_save_of(entry) for entry in entries if entry["event"] == _RELEASED}


def _save_of(entry: Entry) -> tuple[int, int]:
    return entry["attempt"], entry.get("step", 0)


def _may_be_checkpoint(path: Path) -> bool:
    return path.is_dir() or bool(file_types.kind_of_name(path))


def _link(path: Path, place: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.copytree(path, place, symlinks=True, copy_function=os.link)
    else:
        os.link(path, place, follow_symlinks=False)


def _put_back(place: Path, path: Path, aside: Path | None = None) -> None:
    """What is in the way goes `aside`, or else goes with `place`. Raises FileExistsError on all but the first rank."""
    replaced = place.with_name(".replaced")
    replaced.mkdir()
    place.lstat()
    path.parent.mkdir(parents=True, exist_ok=True)
    if aside is not None:
        aside.parent.mkdir(exist_ok=True)
        path.rename(aside)
    elif path.is_dir() and not path.is_symlink():
        path.rename(replaced)
    place.rename(path)


def _remove_place(place: Path) -> None:
    shutil.rmtree(place.parent, ignore_errors=True)
    if place.parent.parent.name == "preserved":
        with suppress(OSError):  # it holds something else
            place.parent.parent.rmdir()
