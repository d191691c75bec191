"""Moves and deletes folders, also on a file system that cannot rename them, such as a mounted bucket.

gcsfuse renames files. In a flat bucket, it refuses to rename a folder that has more files than `--rename-dir-limit`,
which is 0 by default. Mountpoint for S3 renames no folder, and in most buckets no file either.
"""

import errno
import os
import secrets
import shutil
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core.host.atomic_files import NO_RENAMES, fsync_folder
from zrun.core.storage import reads
from zrun.core.storage.protocol import MANIFEST

_NO_FOLDER_RENAMES: Final = {errno.EMFILE, errno.EPERM, *NO_RENAMES}
"""gcsfuse answers with EMFILE, and Mountpoint with EPERM or ENOSYS."""
_BLOCK_BYTES: Final = 8 << 20


def try_rename(source: Path, target: Path) -> bool:
    """Rename a file or a folder, or return False if the file system cannot do that. Raises OSError."""
    try:
        source.rename(target)
    except OSError as error:
        if error.errno in NO_RENAMES or (error.errno in _NO_FOLDER_RENAMES and _is_folder(source)):
            return False
        raise
    return True


def can_rename_folders(parent: Path) -> bool:
    """Return whether folders can be renamed, by trying it inside the existing folder `parent`. Raises OSError."""
    probe = parent / f"probe.{secrets.token_hex(4)}"
    renamed = parent / f"{probe.name}.renamed"
    probe.mkdir()
    try:
        (probe / "file").write_bytes(b"\n")  # gcsfuse does rename an empty folder
        return try_rename(probe, renamed)
    finally:
        with suppress(OSError):  # rclone 1.60 cancels a pending upload only if the file is deleted under its first name
            renamed.rename(probe)
        discard(probe)
        discard(renamed)


def discard(folder: Path) -> None:
    """Delete as much of a folder as possible, even if it has just been renamed."""
    shutil.rmtree(folder, ignore_errors=True)
    # rclone changes the inode number of a renamed folder, which `rmtree` takes for a link that has replaced it.
    with suppress(OSError):
        if _is_folder(folder):
            remove_files(folder)


def move(source: Path, target: Path) -> None:
    """Rename a file or a folder, or else move it file by file. Raises OSError."""
    if not try_rename(source, target):
        move_files(source, target)


def move_files(source: Path, target: Path) -> None:
    """Move the files in the order in which they were written, and a manifest last. Raises OSError.

    So a move that is cut off leaves what an unfinished write would, and each file is whole in one of the two places.
    """
    if reads.list_folder(target):
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(target))
    folders, files = _list_tree(source)
    new_folders = [target / folder.relative_to(source) for folder in folders]
    for folder in new_folders:
        folder.mkdir(exist_ok=True)

    for file in files:
        destination = target / file.relative_to(source)
        if not try_rename(file, destination):
            _copy(file, destination)
    for folder in new_folders:
        fsync_folder(folder)
    remove_files(source)


def remove_files(root: Path) -> None:
    """Delete a file or a folder. Raises OSError.

    The manifest goes first, and then the newest files, so that a half-deleted checkpoint never looks complete.
    """
    folders, files = _list_tree(root)
    for file in reversed(files):
        file.unlink(missing_ok=True)
    for folder in reversed(folders):
        with suppress(FileNotFoundError, PermissionError):  # under Mountpoint, it vanishes with its last file
            folder.rmdir()


def _list_tree(root: Path) -> tuple[list[Path], list[Path]]:
    """Return the folders, parents first, and the files in the order of a move."""
    statuses = dict(_walk(root))
    folders = [path for path, status in statuses.items() if stat.S_ISDIR(status.st_mode)]
    files = [path for path, status in statuses.items() if not stat.S_ISDIR(status.st_mode)]
    files.sort(key=lambda path: (path.name == MANIFEST, statuses[path].st_mtime_ns))
    return folders, files


def _walk(path: Path) -> Iterator[tuple[Path, os.stat_result]]:
    status = reads.find_status(path, follow_links=False)
    if status is None:
        return
    yield path, status
    if stat.S_ISDIR(status.st_mode):
        for entry in reads.list_folder(path):
            yield from _walk(entry)


def _is_folder(path: Path) -> bool:
    return stat.S_ISDIR(path.lstat().st_mode)


def _copy(source: Path, target: Path) -> None:
    with source.open("rb") as original, target.open("xb") as copy:
        shutil.copyfileobj(original, copy, _BLOCK_BYTES)
        copy.flush()
        os.fsync(copy.fileno())
