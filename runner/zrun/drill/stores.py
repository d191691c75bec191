"""Provides the folders in which a drill keeps the user's original files, and limits how much it copies.

A file is best kept as a hard link, which costs no space. A link cannot cross mounts, so each file system gets its own
folder, a *store*. originals.py decides which files to keep.
"""

import errno
import os
import secrets
from contextlib import suppress
from pathlib import Path

from zrun.core.host import private_files
from zrun.core.strings.formatting import format_size
from zrun.drill import copies
from zrun.drill.journal import Journal, mirrored_path


class OriginalStores:
    """Creates each store at its first use, and counts the bytes that one run has had copied."""

    def __init__(self, drill_folder: Path, journal: Journal) -> None:
        self._journal = journal
        self._stores = {_mount_point(drill_folder): journal.originals_dir}
        """The store of each mount point."""
        self._copied_bytes = 0

    def place_for(self, path: Path) -> Path:
        """Return the path at which to keep the original of `path`."""
        return mirrored_path(self._store_for(path), path)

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

            self._stores[mount] = self._journal.originals_dir
            for folder in writable_parents:
                store = folder / f"{copies.TEMPORARY}-{secrets.token_hex(8)}"
                # Record it first, so that it is cleaned up even after a kill.
                self._journal.add(store=store)
                # The store will change the folder's modification time, so note the original one.
                self._journal.folder_times.setdefault(folder, folder.stat().st_mtime_ns)
                with suppress(OSError):
                    store.mkdir(mode=0o700)
                    self._stores[mount] = store
                    break
        return self._stores[mount]

    def copy(self, path: Path, place: Path) -> None:
        """Copy a file to `place`. Raises OSError if all copies together would exceed the limit."""
        size = path.lstat().st_size
        if self._copied_bytes + size > copies.MOST_BYTES:
            # The message mentions the earlier copies only if the file would have fitted by itself.
            earlier = f", after {format_size(self._copied_bytes)} of other files" if size <= copies.MOST_BYTES else ""
            limit = format_size(copies.MOST_BYTES)
            raise OSError(errno.EFBIG, f"too large to copy: {format_size(size)}{earlier}; the limit is {limit} in all")

        private_files.make_folder(place.parent)
        copies.copy(path, place)
        self._copied_bytes += size


def try_link(path: Path, place: Path) -> bool:
    """Make a hard link to the file at `place`, and return whether that was possible."""
    private_files.make_folder(place.parent)
    place.unlink(missing_ok=True)  # from a try that failed
    try:
        os.link(path, place, follow_symlinks=False)
    except OSError:  # another mount, or no hard links
        return False
    return True


def _mount_point(folder: Path) -> Path:
    return next(ancestor for ancestor in (folder, *folder.parents) if ancestor.is_mount())
