"""Keeps each file that a drill's run is about to change, so that everything can be put back as it was.

A *drill* runs the user's job several times, and each run must find the same files. file_calls.py suspends each system
call that would change a file, and calls `Originals.prepare_for_change`. That method protects two things:

    the name      `_protect_name` records whether the path existed, and keeps a file that would lose its name
    the content   `_protect_content` keeps the bytes before the first write

The *journal* (journal.py) is the list of these records. It *covers* a path if that path, or a folder around it, will
already be put back as a whole (`will_restore_whole`).
A *place* is where the drill keeps an original meanwhile.

For example, a run rotates the user's file `last.pt`:

    rename last.pt to old.pt   last.pt is recorded as KEPT, with a hard link to its file, and old.pt as NEW
    write a new last.pt        nothing is needed: the name is covered, and the file is the run's own
    append to old.pt           the name is covered, but the write would change the kept link too, so the file is copied

That is why names are tracked by path, and contents by inode.
"""

import errno
import fnmatch
import os
import re
import stat
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from zrun.core.host import private_files
from zrun.core.storage import reads
from zrun.drill import copies
from zrun.drill.file_calls import Change
from zrun.drill.journal import Journal, Was, mirrored_path
from zrun.drill.stores import OriginalStores, try_link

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
_WRITES: Final = (Change.WRITE, Change.EMPTY)
"""The two ways to open a file for writing. EMPTY discards its content, as `open(path, "w")` does."""
_ALWAYS_COPIED_BYTES: Final = 16 << 20
"""A file up to this size is never replaced by another. It may be a lock, which must still exclude other jobs."""

_Inode = tuple[int, int]
"""A device and an inode number, which identify a file under any of its names."""


class Originals:
    """Prepares for one run's changes, and notes them in a `journal` in the drill's `folder`. undo.py reverts them.

    A file that is deleted, renamed or replaced is kept as a hard link, so that the same file returns. A file that is
    opened for writing stays where it is, and its content is copied first. Changes in `exempt` folders are not undone.
    """

    def __init__(self, folder: Path, exempt: Sequence[Path] = ()) -> None:
        self._folder = folder.resolve()
        self.journal = Journal(self._folder)
        self.refusal: OSError | None = None
        """Why the first change was refused, if one was. Its `filename` is the user's file."""
        self._exempt = [self._folder, *(path.resolve() for path in exempt)]
        self._lock = threading.Lock()
        self._stores = OriginalStores(self._folder, self.journal)

        self._original_paths: dict[_Inode, Path] = {}
        """The path that each of the user's files had before the run. The run may rename a file and then write it."""
        self._linked_elsewhere: set[_Inode] = set()
        """The files that were kept as a copy, and that live on under other hard links which the drill does not know."""
        self._copied: set[_Inode] = set()
        """The files whose content is safe already, so that further writes need nothing."""

    def prepare_for_change(self, change: Change, path: Path) -> None:
        """Prepare for a change. Raises OSError if it could not be undone, and so must not happen.

        A rename is two changes: a MOVE of the old path, and a REPLACE of the new one.
        """
        own_paths = (self.journal.path, self.journal.originals_dir, *self.journal.stores)
        moves_own_path = change is Change.MOVE and any(own_path.is_relative_to(path) for own_path in own_paths)
        if moves_own_path or any(map(path.is_relative_to, own_paths)):
            raise PermissionError(errno.EPERM, "the drill needs it", path)
        if self._is_exempt(change, path):
            return

        try:
            # Both conditions are tested again under the lock. Testing them here spares most calls the wait for a copy.
            if not self.journal.will_restore_whole(path):
                with self._lock:
                    self._protect_name(change, path)
            if change in _WRITES and self._find_unprotected(path):
                with self._lock:
                    self._protect_content(change, path)
        except OSError as error:
            self.refusal = self.refusal or OSError(error.errno, error.strerror or str(error), str(path))
            raise

    def _is_exempt(self, change: Change, path: Path) -> bool:
        """Whether the change need not be undone, as for a cache, a device, or shared memory directly in /dev/shm."""
        if path.is_relative_to(_SHM):
            is_shared_memory = path.parent == _SHM and change is not Change.MAKE_FOLDER and not reads.is_folder(path)
            if is_shared_memory:
                return True
        elif path.is_relative_to("/dev") or path.is_relative_to("/sys"):
            return True
        return any(map(path.is_relative_to, self._exempt)) or any(map(_CACHE.match, path.parts))

    # Names

    def _protect_name(self, change: Change, path: Path) -> None:
        """Record what the name `path` was before the run, and keep its file if the change would take that name."""
        if self.journal.will_restore_whole(path):
            # Another thread has recorded it while this one waited for the lock.
            return

        status = copies.status(path)
        if status is None:
            # Nothing has this name yet. The undo takes away all of a NEW path, but a NEW_FOLDER only if it is empty.
            if change is Change.MAKE_FOLDER:
                self._record(path, Was.NEW_FOLDER)
            elif change in (*_WRITES, Change.CREATE, Change.REPLACE):
                self._record(path, Was.NEW)
        elif path in self.journal.prior_states:
            # Recorded but not covered, so the run has made this folder. Now it may rename another folder over it.
            if change is Change.REPLACE and _loses_name(change, path, status):
                self._record(path, Was.NEW)
        elif change in (*_WRITES, Change.LINK):
            # The file keeps its name. Remember that it is the user's, for `_protect_content`.
            self._original_paths.setdefault(_inode(status), path)
        elif _loses_name(change, path, status):
            place = self._stores.place_for(path)
            self._keep(path, place)
            self._record(path, Was.KEPT, place=place, inode=status.st_ino)

    def _record(self, path: Path, was: Was, **more: Any) -> None:
        """Add what `path` was to the journal, with the modification time of its folder."""
        if (folder := copies.status(path.parent)) is not None:  # without it, the run's call fails anyway
            self.journal.add(path=path, was=was, folder_time=folder.st_mtime_ns, **more)

    def _keep(self, path: Path, place: Path) -> None:
        """Preserve the file or folder `path` at `place`, except for children that the journal already lists."""
        status = path.lstat()
        if not _has_content(status):
            return

        if stat.S_ISDIR(status.st_mode):
            private_files.make_folder(place)
            for child in path.iterdir():
                if child not in self.journal.prior_states:
                    self._keep(child, place / child.name)
            copies.copy_attributes(path, place)
        elif try_link(path, place):
            # The link shares its bytes with the file, so a later write under any name still needs a copy first.
            self._original_paths.setdefault(_inode(status), path)
        else:
            self._keep_as_copy(path, place, status)

    def _keep_as_copy(self, path: Path, place: Path, status: os.stat_result) -> None:
        """Keep a file to which no hard link can be made, as when its store is on another mount."""
        self._stores.copy(path, place)
        # Without a link of ours, the inode may be freed, and one of the run's own files may get its number.
        self._original_paths.pop(_inode(status), None)
        if status.st_nlink > 1:
            self._linked_elsewhere.add(_inode(status))

    # Contents

    def _find_unprotected(self, path: Path) -> os.stat_result | None:
        """Return the status of the file, if it is the user's, can be written, and has no copy yet."""
        status = copies.status(path)
        if status is None or _inode(status) in self._copied:
            return None
        is_users = _inode(status) in self._original_paths or _inode(status) in self._linked_elsewhere
        return status if is_users and stat.S_ISREG(status.st_mode) and os.access(path, os.W_OK) else None

    def _protect_content(self, change: Change, path: Path) -> None:
        """Make sure that a write to `path` cannot destroy the content that the file had before the run."""
        if (status := self._find_unprotected(path)) is None:
            return
        if change is Change.EMPTY and status.st_size > _ALWAYS_COPIED_BYTES and self._swap_for_empty(path, status):
            return

        if (original_path := self._original_paths.get(_inode(status))) is None:
            # The file is in `_linked_elsewhere`: this name has its copy, but its other hard links have none.
            self._detach_from_other_links(path)
            return

        content_copy = mirrored_path(self.journal.originals_dir / "in-place", original_path)
        self._stores.copy(path, content_copy)
        self.journal.add(path=original_path, content=content_copy, inode=status.st_ino)
        copies.sync(self.journal.path)
        self._copied.add(_inode(status))

    def _detach_from_other_links(self, path: Path) -> None:
        """Replace a file in `_linked_elsewhere` by a copy, so that the run writes to that.

        A write to the file itself would also change it under a name that the drill does not know and cannot restore.
        """
        temporary = path.with_name(copies.TEMPORARY)
        self._record(temporary, Was.NEW)
        self._stores.copy(path, temporary)
        temporary.replace(path)

    def _swap_for_empty(self, path: Path, status: os.stat_result) -> bool:
        """Avoid the copy of a large file that the run is about to overwrite, such as a checkpoint.

        Keep the file as a link, and give its name to an empty one. Return whether that has worked.
        """
        if not self.journal.will_restore_whole(path):
            place = self._stores.place_for(path)
            if not os.access(path.parent, os.W_OK) or not try_link(path, place):
                return False
            self._record(path, Was.KEPT, place=place, inode=status.st_ino)

        # `replace_by_empty` uses this temporary name, and a kill could leave the file behind.
        self._record(path.with_name(copies.TEMPORARY), Was.NEW)
        try:
            copies.replace_by_empty(path)
        except OSError:  # a sticky folder, or a file that is mounted there
            return False
        return True


def _loses_name(change: Change, path: Path, status: os.stat_result) -> bool:
    """Whether a call that can succeed would delete what is at `path`, or take its name."""
    if change not in (Change.REMOVE, Change.REPLACE, Change.MOVE) or not os.access(path.parent, os.W_OK):
        return False
    # The kernel refuses to remove or replace a folder that is not empty.
    is_full_folder = stat.S_ISDIR(status.st_mode) and any(path.iterdir())
    return _has_content(status) and (change is Change.MOVE or not is_full_folder)


def _has_content(status: os.stat_result) -> bool:
    """Return whether this is a file, a folder or a link, rather than a socket, a pipe or a device."""
    return stat.S_IFMT(status.st_mode) in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK)


def _inode(status: os.stat_result) -> _Inode:
    return status.st_dev, status.st_ino
