"""Keeps each file that a drill's run is about to change, and afterwards puts everything back as it was."""

import errno
import fnmatch
import json
import os
import re
import shutil
import stat
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import Final

from zrun.core.host import private_files
from zrun.core.lenient_json import parse_objects
from zrun.drill.file_calls import Change

JOURNAL: Final = "changes.jsonl"
_CACHE_NAMES: Final = (
    "__pycache__",
    "models--*",
    "datasets--*",
    ".locks",
    "torchinductor_*",
    "torch_extensions",
    ".triton",
    ".nv",
)
"""Folders of downloads and compiled code. Other jobs share them, and no result depends on them."""
_CACHE: Final = re.compile("|".join(map(fnmatch.translate, _CACHE_NAMES)))
_SHM: Final = Path("/dev/shm")  # noqa: S108 - the standard tmpfs mount
_TEMPORARY: Final = ".zrun-drill"
_LIFE_SLACK_S: Final = 5.0
"""How long a run may have written after the last `show_life`."""


class Was(StrEnum):
    """What a name was before the run."""

    KEPT = "kept"
    """It existed, and `originals/` has it."""
    NEW = "new"
    """It did not exist, and all that is there now comes from the run."""
    NEW_FOLDER = "new folder"
    """It did not exist. Its contents have entries of their own, because another job may write there too."""


class Originals:
    """The record of one run's changes, in the drill's `folder`.

    `before` notes in a journal what each name was before its first change. What existed is kept below `originals/`,
    under its whole path: as a hard link or, from another file system, as a copy. A file that is to be written is first
    replaced by a copy, so the original and its other links stay untouched.

    `put_back` needs only the journal, and may be repeated after a kill. Paths in `exempt` folders are not followed.
    """

    def __init__(self, folder: Path, exempt: Sequence[Path] = ()) -> None:
        self._folder = folder.resolve()
        self._journal = self._folder / JOURNAL
        self.kept = self._folder / "originals"
        self.refusal = ""
        """Why a change was refused, if one was."""
        self._exempt = [self._folder, *(path.resolve() for path in exempt)]
        self._lock = threading.Lock()
        self._was: dict[Path, Was] = {}
        self._folder_times: dict[Path, int] = {}
        """Rotations sort checkpoints by these."""
        self._inodes: set[tuple[int, int]] = set()
        """Of the files that must not be written in place, under any name."""
        lines = self._journal.read_bytes().splitlines() if self._journal.exists() else []
        for entry in parse_objects(lines):
            path = Path(entry["path"])
            self._was[path] = Was(entry["was"])
            self._folder_times.setdefault(path.parent, entry["folder_time"])

    # During the run

    def before(self, change: Change, path: Path) -> None:
        """Prepare for a change. Raises OSError if it could not be undone, and so must not happen."""
        is_own = path.is_relative_to(self.kept) or path == self._journal
        if is_own or (change is Change.MOVE and self._folder.is_relative_to(path)):
            raise PermissionError(errno.EPERM, "the drill needs it", path)
        if self._is_exempt(change, path):
            return
        try:
            if not self._is_covered(path):
                with self._lock:
                    self._note(change, path)
            if change is Change.WRITE and self._is_original(path):
                with self._lock:
                    self._replace_by_copy(path)
        except OSError as error:
            self.refusal = self.refusal or f"{path} could not be kept ({error.strerror or error})"
            raise

    def show_life(self) -> None:
        """Record that the run still goes on, for `put_back` after a kill."""
        with suppress(OSError):
            os.utime(self._journal)

    def _is_exempt(self, change: Change, path: Path) -> bool:
        if path.is_relative_to(_SHM):
            is_shared_memory = path.parent == _SHM and change is not Change.MAKE_FOLDER and not path.is_dir()
            if is_shared_memory:
                return True
        elif path.is_relative_to("/dev") or path.is_relative_to("/sys"):
            return True
        return any(map(path.is_relative_to, self._exempt)) or any(map(_CACHE.match, path.parts))

    def _is_covered(self, path: Path) -> bool:
        """Whether `put_back` will replace the path, or a folder around it, as a whole."""
        return any(self._was.get(one) in (Was.KEPT, Was.NEW) for one in (path, *path.parents))

    def _note(self, change: Change, path: Path) -> None:
        if self._is_covered(path):
            return
        found = _status(path)
        if found is None:
            if change is Change.MAKE_FOLDER:
                self._record(path, Was.NEW_FOLDER)
            elif change in (Change.WRITE, Change.CREATE, Change.REPLACE):
                self._record(path, Was.NEW)
        elif path in self._was:  # a new folder
            if change is Change.REPLACE and _is_lost_by(change, path, found):
                self._record(path, Was.NEW)
        elif change is Change.LINK:
            self._inodes.add((found.st_dev, found.st_ino))
        elif _is_lost_by(change, path, found):
            self._keep(path)
            self._record(path, Was.KEPT)

    def _record(self, path: Path, was: Was) -> None:
        if (folder := _status(path.parent)) is None:
            return  # the call fails
        time = self._folder_times.setdefault(path.parent, folder.st_mtime_ns)
        line = json.dumps({"path": str(path), "was": was, "folder_time": time})
        private_files.append_lines(self._journal, f"{line}\n".encode())
        self._was[path] = was

    def _keep(self, path: Path) -> None:
        """Keep a file or a whole folder, apart from the names in it that have their own entry."""
        place = _below(self.kept, path)
        private_files.make_folder(place.parent)
        found = path.lstat()
        if not _has_content(found):
            return
        if stat.S_ISDIR(found.st_mode):
            place.mkdir(exist_ok=True)
            for child in path.iterdir():
                if child not in self._was:
                    self._keep(child)
            shutil.copystat(path, place)
            return
        self._inodes.add((found.st_dev, found.st_ino))
        place.unlink(missing_ok=True)  # from a try that failed
        try:
            os.link(path, place, follow_symlinks=False)
        except OSError:
            _copy(path, place)

    def _is_original(self, path: Path) -> bool:
        found = _status(path)
        return found is not None and found.st_nlink > 1 and (found.st_dev, found.st_ino) in self._inodes

    def _replace_by_copy(self, path: Path) -> None:
        if self._is_original(path):
            copy = path.with_name(_TEMPORARY)
            self._record(copy, Was.NEW)
            _copy(path, copy)
            copy.replace(path)

    # After the run

    def put_back(self, aside: Path, *, after_kill: bool = False) -> list[str]:
        """Move the run's files below `aside`, restore the originals, and return what could not be restored.

        The run's files on other file systems are deleted. `after_kill`, whatever has changed since stays as it is.
        """
        if not self._journal.exists():
            return []
        ended_at = self._journal.stat().st_mtime + _LIFE_SLACK_S
        problems = []
        for path in sorted(self._was, reverse=True):  # a folder's contents come before it
            if self._is_covered(path.parent):
                continue
            try:
                if not (after_kill and _has_changed_since(path, ended_at)):
                    self._put_back(path, aside)
                elif os.path.lexists(_below(self.kept, path)):
                    problems.append(f"{path} has been changed since")
            except OSError as error:
                problems.append(f"{path}: {error.strerror or error}")
        for folder, time in self._folder_times.items() if not after_kill else ():
            with suppress(OSError):
                os.utime(folder, ns=(folder.stat().st_atime_ns, time))
        if after_kill or not problems:
            self._journal.unlink()  # first, so that no half-deleted original is ever put back
        if not problems:
            shutil.rmtree(self.kept, ignore_errors=True)
        return problems

    def _put_back(self, path: Path, aside: Path) -> None:
        was = self._was[path]
        now = _status(path)
        if was is Was.NEW_FOLDER:
            with suppress(OSError):  # it is gone, or has files of others
                path.rmdir()
            return
        place = _below(self.kept, path)
        original = _status(place)
        is_back = was is Was.KEPT and (original is None or (now is not None and os.path.samestat(now, original)))
        if is_back:
            return
        if now is not None:
            _move(path, _below(aside, path), across=lambda *_: _delete(path))
        if was is Was.KEPT:
            _move(place, path, across=_copy_back)


def _is_lost_by(change: Change, path: Path, found: os.stat_result) -> bool:
    """Whether a call that can succeed would destroy what is at `path`, or take its name."""
    if change is Change.WRITE:
        is_lock = path.suffix == ".lock" and not found.st_size  # a copy would not exclude other jobs
        return stat.S_ISREG(found.st_mode) and os.access(path, os.W_OK) and not is_lock
    if change not in (Change.REMOVE, Change.REPLACE, Change.MOVE) or not os.access(path.parent, os.W_OK):
        return False
    is_full_folder = stat.S_ISDIR(found.st_mode) and any(path.iterdir())
    return _has_content(found) and (change is Change.MOVE or not is_full_folder)


def _has_content(found: os.stat_result) -> bool:
    """Sockets, pipes and devices have none."""
    return stat.S_IFMT(found.st_mode) in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK)


def _status(path: Path) -> os.stat_result | None:
    try:
        return path.lstat()
    except OSError:
        return None


def _below(folder: Path, path: Path) -> Path:
    return folder / path.relative_to("/")


def _is_folder(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


def _tree(path: Path) -> Iterator[Path]:
    yield path
    for child in path.iterdir() if _is_folder(path) else ():
        yield from _tree(child)


def _has_changed_since(path: Path, time: float) -> bool:
    return os.path.lexists(path) and any(one.lstat().st_mtime > time for one in _tree(path) if not _is_folder(one))


def _copy(source: Path, target: Path) -> None:
    """Leave no partial copy. Raises OSError."""
    try:
        if _is_folder(source):
            shutil.copytree(source, target, symlinks=True)
        else:
            shutil.copy2(source, target, follow_symlinks=False)
    except OSError:
        _delete(target)
        raise


def _copy_back(place: Path, path: Path) -> None:
    copy = path.with_name(_TEMPORARY)
    _delete(copy)
    _copy(place, copy)
    copy.rename(path)


def _move(source: Path, target: Path, across: Callable[[Path, Path], None]) -> None:
    """Rename, or call `across` if the two are on different file systems."""
    target.parent.mkdir(parents=True, exist_ok=True)
    try:
        source.rename(target)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        across(source, target)


def _delete(path: Path) -> None:
    if _is_folder(path):
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
