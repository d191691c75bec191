"""Copies, compares and moves files, so that `zrun drill` can put the user's files back after each trial run.

All functions may raise OSError.
"""

import errno
import os
import shutil
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core.host.atomic_files import fsync_folder
from zrun.core.storage import reads

TEMPORARY: Final = ".zrun-drill"
"""The name under which a new file is prepared, before it is renamed over a file in the same folder."""
MOST_BYTES: Final = 1 << 30
"""How much a drill copies for one run. Its folder is often in a home directory with a quota."""
_BLOCK: Final = 1 << 20


def status(path: Path) -> os.stat_result | None:
    """Return the status of the path itself, without following a link, or None if it cannot be read."""
    try:
        return path.lstat()
    except OSError:
        return None


def is_folder(path: Path) -> bool:
    return reads.is_folder(path) and not reads.is_link(path)


def tree(path: Path) -> Iterator[Path]:
    """Yield the path and everything below it, without following links."""
    yield path
    if is_folder(path):
        for child in path.iterdir():
            yield from tree(child)


def copy(source: Path, target: Path) -> None:
    """Copy durably, with the owner if that is permitted. An error leaves no partial copy."""
    try:
        if is_folder(source):
            target.mkdir()
            for child in source.iterdir():
                copy(child, target / child.name)
        else:
            shutil.copy2(source, target, follow_symlinks=False)
        if not reads.is_link(target):
            sync(target)
        copy_attributes(source, target)
    except OSError:
        delete(target)
        raise


def copy_unless_huge(source: Path, target: Path) -> None:
    """Copy a file of up to MOST_BYTES. For a larger one, do nothing, so that `target` is not created."""
    if source.stat().st_size <= MOST_BYTES:
        copy(source, target)


def copy_attributes(source: Path, target: Path) -> None:
    original = source.lstat()
    # A user may be permitted to set only the group, so set it apart from the owner. A -1 leaves that id unchanged.
    for owner, group in ((-1, original.st_gid), (original.st_uid, -1)):
        with suppress(OSError):
            os.chown(target, owner, group, follow_symlinks=False)
    shutil.copystat(source, target, follow_symlinks=False)


def sync(path: Path) -> None:
    """Make a file and its name survive the loss of the node."""
    if not reads.is_folder(path):
        with path.open("rb") as file:
            os.fsync(file.fileno())
    fsync_folder(path.parent)


def has_same_content(path: Path, other: Path) -> bool:
    """Compare the bytes, because a write through a memory map need not change a file's time."""
    if not (reads.is_file(path) and reads.is_file(other)) or path.stat().st_size != other.stat().st_size:
        return False
    with path.open("rb") as first, other.open("rb") as second:
        while block := first.read(_BLOCK):
            if block != second.read(_BLOCK):
                return False
    return True


def write_back(source: Path, target: Path) -> None:
    """Give `target` the content and modification time of `source`, by writing the differing blocks in place."""
    original = source.stat()
    if not has_same_content(source, target):
        with (
            source.open("rb") as source_file,
            os.fdopen(os.open(target, os.O_RDWR | os.O_NOFOLLOW), "r+b") as target_file,
        ):
            while block := source_file.read(_BLOCK):
                start = target_file.tell()
                if target_file.read(len(block)) != block:
                    target_file.seek(start)
                    target_file.write(block)
            target_file.truncate()
            target_file.flush()
            os.fsync(target_file.fileno())

    current = target.stat()
    if current.st_mtime_ns != original.st_mtime_ns:
        with suppress(PermissionError):  # only the owner may set it
            os.utime(target, ns=(current.st_atime_ns, original.st_mtime_ns))


def replace_by_empty(path: Path) -> None:
    """Give the name to a new, empty file with the same permissions."""
    empty = path.with_name(TEMPORARY)
    empty.touch(mode=0o600)
    empty.chmod(stat.S_IMODE(path.stat().st_mode))
    empty.replace(path)


def move_back(source: Path, target: Path) -> None:
    """Rename `source` to `target`, or copy it from another file system. Either way, `target` appears atomically."""
    if not rename(source, target):
        temporary = target.with_name(TEMPORARY)
        delete(temporary)
        copy(source, temporary)
        temporary.replace(target)


def rename(source: Path, target: Path) -> bool:
    """Rename `source`, creating the folders above `target`. Return False if they are on different file systems."""
    target.parent.mkdir(parents=True, exist_ok=True)
    try:
        source.rename(target)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        return False
    return True


def delete(path: Path) -> None:
    if is_folder(path):
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
