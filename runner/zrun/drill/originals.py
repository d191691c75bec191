"""Keeps each file that a drill's run is about to change, so that everything can be put back as it was.

A *drill* runs the user's job several times, and each run must find the same files. file_calls.py suspends each system
call that would change a file, and calls `Originals.before`. That method protects two things:

    the name      `_protect_name` records whether the path existed, and keeps a file that would lose its name
    the content   `_protect_content` keeps the bytes before the first write

The *journal* (journal.py) is the list of these records. It *covers* a path if that path, or a folder around it, will
already be put back as a whole.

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
import secrets
import stat
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from zrun.core.host import private_files
from zrun.core.strings.formatting import format_size
from zrun.drill import copies
from zrun.drill.file_calls import Change
from zrun.drill.journal import Journal, Was, below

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

    A file that is deleted, renamed or replaced is kept as a hard link, so that the same file returns. The link is below
    `originals/`, or in a hidden folder on the file's own file system. Only where no link can be made is it copied.

    A file that is opened for writing stays where it is, and its content is copied first. A large one that the call
    would empty needs no copy: it is kept as a link, and the run gets a new file in its place.

    A change is refused if the copies would exceed `copies.MOST_BYTES`. Paths in `exempt` folders are not followed.
    """

    def __init__(self, folder: Path, exempt: Sequence[Path] = ()) -> None:
        self._folder = folder.resolve()
        self.journal = Journal(self._folder)
        self.refusal: OSError | None = None
        """Why the first change was refused, if one was. Its `filename` is the user's file."""
        self._exempt = [self._folder, *(path.resolve() for path in exempt)]
        self._lock = threading.Lock()

        self._original_paths: dict[_Inode, Path] = {}
        """The path that each of the user's files had before the run. The run may rename a file and then write it."""
        self._linked_elsewhere: set[_Inode] = set()
        """The files that were kept as a copy, and that live on under other hard links which the drill does not know."""
        self._copied: set[_Inode] = set()
        """The files whose content is safe already, so that further writes need nothing."""
        self._copied_bytes = 0
        self._stores = {_mount_point(self._folder): self.journal.originals}
        """For each mount point, the folder that holds its originals. A hard link cannot cross mounts."""

    def before(self, change: Change, path: Path) -> None:
        """Prepare for a change. Raises OSError if it could not be undone, and so must not happen.

        A rename is two changes: a MOVE of the old path, and a REPLACE of the new one.
        """
        own_paths = (self.journal.path, self.journal.originals, *self.journal.stores)
        moves_own_path = change is Change.MOVE and any(own_path.is_relative_to(path) for own_path in own_paths)
        if moves_own_path or any(map(path.is_relative_to, own_paths)):
            raise PermissionError(errno.EPERM, "the drill needs it", path)
        if self._is_exempt(change, path):
            return

        try:
            # Both conditions are tested again under the lock. Testing them here spares most calls the wait for a copy.
            if not self.journal.covers(path):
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
            is_shared_memory = path.parent == _SHM and change is not Change.MAKE_FOLDER and not path.is_dir()
            if is_shared_memory:
                return True
        elif path.is_relative_to("/dev") or path.is_relative_to("/sys"):
            return True
        return any(map(path.is_relative_to, self._exempt)) or any(map(_CACHE.match, path.parts))

    # Names

    def _protect_name(self, change: Change, path: Path) -> None:
        """Record what the name `path` was before the run, and keep its file if the change would take that name."""
        if self.journal.covers(path):
            # Another thread has recorded it while this one waited for the lock.
            return

        status = copies.status(path)
        if status is None:
            # Nothing has this name yet. The undo takes away all of a NEW path, but a NEW_FOLDER only if it is empty.
            if change is Change.MAKE_FOLDER:
                self._record(path, Was.NEW_FOLDER)
            elif change in (*_WRITES, Change.CREATE, Change.REPLACE):
                self._record(path, Was.NEW)
        elif path in self.journal.was:
            # Recorded but not covered, so the run has made this folder. Now it may rename another folder over it.
            if change is Change.REPLACE and _loses_name(change, path, status):
                self._record(path, Was.NEW)
        elif change in (*_WRITES, Change.LINK):
            # The file keeps its name. Remember that it is the user's, for `_protect_content`.
            self._original_paths.setdefault(_inode(status), path)
        elif _loses_name(change, path, status):
            place = below(self._store_for(path), path)
            self._keep(path, place)
            self._record(path, Was.KEPT, place=place, inode=status.st_ino)

    def _record(self, path: Path, was: Was, **more: Any) -> None:
        if (folder := copies.status(path.parent)) is not None:  # otherwise the call fails
            self.journal.add(path=path, was=was, folder_time=folder.st_mtime_ns, **more)

    def _keep(self, path: Path, place: Path) -> None:
        """Preserve the file or folder `path` at `place`, except for children that the journal already lists."""
        status = path.lstat()
        if not _has_content(status):
            return

        if stat.S_ISDIR(status.st_mode):
            private_files.make_folder(place)
            for child in path.iterdir():
                if child not in self.journal.was:
                    self._keep(child, place / child.name)
            copies.copy_attributes(path, place)
        elif _link(path, place):
            # The link shares its bytes with the file, so a later write under any name still needs a copy first.
            self._original_paths.setdefault(_inode(status), path)
        else:
            # No hard link is possible. So the inode may be freed, and a file of the run may get its number.
            self._copy(path, place)
            self._original_paths.pop(_inode(status), None)
            if status.st_nlink > 1:
                self._linked_elsewhere.add(_inode(status))

    def _store_for(self, path: Path) -> Path:
        """Return the folder for the originals on the file system of `path`, and create it at the first use.

        It goes into the topmost writable folder, far from those that the script lists or deletes. If none can be made,
        the drill's own folder is used.
        """
        mount = _mount_point(path.parent)
        if mount not in self._stores:
            writable_parents = [
                parent
                for parent in reversed(path.parents)
                if parent.is_relative_to(mount) and os.access(parent, os.W_OK)
            ]

            self._stores[mount] = self.journal.originals
            for folder in writable_parents:
                store = folder / f"{copies.TEMPORARY}-{secrets.token_hex(8)}"
                # Record it first, so that it is cleaned up even after a kill.
                self.journal.add(store=store)
                self.journal.folder_times.setdefault(folder, folder.stat().st_mtime_ns)
                with suppress(OSError):
                    store.mkdir(mode=0o700)
                    self._stores[mount] = store
                    break
        return self._stores[mount]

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
            # This file is in `_linked_elsewhere`: a write would also change it under a name that the drill does not
            # know, and that undo.py could not restore. So put a copy at `path`, and let the run write to that.
            temporary = path.with_name(copies.TEMPORARY)
            self._record(temporary, Was.NEW)
            self._copy(path, temporary)
            temporary.replace(path)
            return

        content_copy = below(self.journal.originals / "in-place", original_path)
        self._copy(path, content_copy)
        self.journal.add(path=original_path, content=content_copy, inode=status.st_ino)
        copies.sync(self.journal.path)
        self._copied.add(_inode(status))

    def _swap_for_empty(self, path: Path, status: os.stat_result) -> bool:
        """Keep the file as a link, and give its name to an empty one. Return whether that has worked."""
        if not self.journal.covers(path):
            place = below(self._store_for(path), path)
            if not os.access(path.parent, os.W_OK) or not _link(path, place):
                return False
            self._record(path, Was.KEPT, place=place, inode=status.st_ino)

        # `replace_by_empty` uses this temporary name, and a kill could leave the file behind.
        self._record(path.with_name(copies.TEMPORARY), Was.NEW)
        try:
            copies.replace_by_empty(path)
        except OSError:  # a sticky folder, or a file that is mounted there
            return False
        return True

    def _copy(self, path: Path, place: Path) -> None:
        size = path.lstat().st_size
        if self._copied_bytes + size > copies.MOST_BYTES:
            earlier = f", after {format_size(self._copied_bytes)} of other files" if size <= copies.MOST_BYTES else ""
            limit = format_size(copies.MOST_BYTES)
            raise OSError(errno.EFBIG, f"too large to copy: {format_size(size)}{earlier}; the limit is {limit} in all")

        private_files.make_folder(place.parent)
        copies.copy(path, place)
        self._copied_bytes += size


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


def _mount_point(folder: Path) -> Path:
    return next(ancestor for ancestor in (folder, *folder.parents) if ancestor.is_mount())


def _link(path: Path, place: Path) -> bool:
    private_files.make_folder(place.parent)
    place.unlink(missing_ok=True)  # from a try that failed
    try:
        os.link(path, place, follow_symlinks=False)
    except OSError:  # another mount, or no hard links
        return False
    return True
