"""Creates, commits, replaces and prunes checkpoint directories.

A checkpoint is written under a temporary name and renamed, so a directory with a final name always has its manifest.
Directories move to the trash before deletion. For storage without renames, see zrun.state.disk.object_commit.

A save calls `begin`, has the ranks write their files, and calls `publish` and `prune`. CONTROL is zrun's own folder in
the checkpoint directory. `reached` marks a point at which a test of the recovery may kill the rank.
"""

import ctypes
import os
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Final

from zrun.core.host.atomic_files import fsync_folder, write_bytes
from zrun.core.host.file_system import free_bytes
from zrun.core.host.shared_files import FILE_MODE, make_shared_folder
from zrun.core.storage import moves, reads
from zrun.core.storage.path import ObjectPath, StoragePath
from zrun.formats.checkpoint import pruning
from zrun.formats.checkpoint.directory import CONTROL, folder_name, parse_in_place_name, scan
from zrun.formats.checkpoint.leftovers import list_unfinished
from zrun.formats.checkpoint.manifest import MANIFEST, Manifest
from zrun.formats.checkpoint.pruning import set_aside
from zrun.formats.checkpoint.retention import RetentionPolicy
from zrun.restart.drill.kill_points import reached
from zrun.state.disk import object_commit
from zrun.state.disk.write_errors import make_disk_full_error

# Linux's constants for renameat2().
_AT_FDCWD: Final = -100
_RENAME_EXCHANGE: Final = 2


discard: Final = pruning.discard_save


@cache
def commits_by_manifest(directory: StoragePath) -> bool:
    """Whether checkpoints are written in place, because folders cannot be renamed there. Raises OSError."""
    if isinstance(directory, ObjectPath):
        return True
    make_shared_folder(directory / CONTROL)
    return not moves.can_rename_folders(directory / CONTROL)


def folder_for(directory: StoragePath, step: int, attempt: int) -> StoragePath:
    """Return the folder in which an attempt first writes a step. Raises OSError."""
    name = object_commit.prefix_name(step, attempt)
    return directory / (name if commits_by_manifest(directory) else f"{name}.tmp")


def begin(directory: StoragePath, step: int, attempt: int, needed: int, warn: Callable[[str], None]) -> StoragePath:
    """Create the directory for a new save. Raises OSError, or DiskFullError if `needed` bytes are not free."""
    if isinstance(directory, ObjectPath):
        return object_commit.begin(directory, step, attempt, warn)

    make_shared_folder(directory / CONTROL)
    unfinished = directory / folder_for(directory, step, attempt).name
    if commits_by_manifest(directory):
        # The save is written in place, so `object_commit` chooses its folder instead.
        unfinished = directory / object_commit.begin(directory, step, attempt, warn).name
    elif reads.exists(unfinished):
        warn(
            f"{unfinished.name} was left unfinished by an interrupted save; moved to {set_aside(directory, unfinished)}"
        )

    free = free_bytes(directory)
    # `free` is negative if it is unknown.
    if 0 <= free < needed:
        raise make_disk_full_error(directory, needed, free)
    unfinished.mkdir(exist_ok=True)
    return unfinished


def publish(unfinished: StoragePath, manifest: Manifest, warn: Callable[[str], None]) -> StoragePath:
    """Write the manifest durably, and rename the directory unless it has its final name. Raises OSError.

    An existing checkpoint of the same step is replaced so that one of the two always survives a crash.

        the final name is free          rename the new folder
        it is taken                     swap the two folders atomically, and discard the old one
        the file system cannot swap     move the old one to `replaced`, rename the new one, and discard the old one
    """
    # A name like `step-N.attempt-A`, without `.tmp`, means that the checkpoint was written in place.
    if isinstance(unfinished, ObjectPath) or parse_in_place_name(unfinished.name):
        return object_commit.publish(unfinished, manifest, warn)

    directory = unfinished.parent
    final = directory / folder_name(manifest.step)
    reached("manifest")
    write_bytes(unfinished / MANIFEST, manifest.to_json().encode(), mode=FILE_MODE)
    # A folder without a manifest is no checkpoint. It may hold someone's files, so it is kept under another name.
    if reads.exists(final) and not reads.exists(final / MANIFEST):
        warn(f"{final.name} has no manifest; moved to {set_aside(directory, final)}")

    reached("rename")
    if not reads.exists(final):
        if not moves.try_rename(unfinished, final):
            return _move_into_place(unfinished, manifest, warn)
    elif _exchange(unfinished, final):
        # After the swap, the temporary name holds the old checkpoint.
        discard(directory, unfinished, warn)
    else:
        replaced = pruning.make_control_dir(directory, "replaced") / final.name
        if reads.exists(replaced):
            discard(directory, replaced, warn)
        if not moves.try_rename(final, replaced):  # after a crash here, the next restore moves it back
            return _move_into_place(unfinished, manifest, warn)
        moves.move(unfinished, final)
        discard(directory, replaced, warn)
    fsync_folder(directory)
    return final


def _move_into_place(unfinished: Path, manifest: Manifest, warn: Callable[[str], None]) -> StoragePath:
    """Commit although the rename was refused: move the files one by one, and let the manifest mark them as complete.

    gcsfuse can be set to rename only folders with few files. It then passes the test in `commits_by_manifest`, and
    still refuses a real checkpoint.
    """
    directory = unfinished.parent
    final = directory / object_commit.begin(directory, manifest.step, manifest.attempt, warn).name
    moves.move_files(unfinished, final)
    return object_commit.publish(final, manifest, warn)


def _exchange(first: Path, second: Path) -> bool:
    """Swap two paths atomically. Return False if the file system does not support it."""
    rename = getattr(ctypes.CDLL(None, use_errno=True), "renameat2", None)
    if rename is None:
        return False
    status: int = rename(_AT_FDCWD, os.fsencode(first), _AT_FDCWD, os.fsencode(second), _RENAME_EXCHANGE)
    return status == 0


def recover_replaced(directory: StoragePath) -> None:
    """Put back a checkpoint whose replacement was interrupted between two renames. Raises OSError."""
    if isinstance(directory, ObjectPath):
        return
    for entry in reads.list_folder(directory / CONTROL / "replaced"):
        if not reads.exists(directory / entry.name):
            entry.rename(directory / entry.name)


def delete_leftovers(directory: StoragePath, attempt: int, warn: Callable[[str], None] = lambda _: None) -> list[str]:
    """Delete the trash and the unfinished saves of earlier attempts. Return their names. Raises OSError."""
    deleted_names: list[str] = []
    for entry, _, writer_attempt in list_unfinished(directory):
        if writer_attempt < attempt and discard(directory, entry, warn):
            deleted_names.append(entry.name)
    pruning.empty_trash(directory)
    if isinstance(directory, ObjectPath) and (aborted := object_commit.abort_uploads(directory, attempt)):
        deleted_names.append(f"{aborted} unfinished uploads")
    return deleted_names


def prune(
    directory: StoragePath,
    last: int,
    every: int | None,
    resumed_from: int | None,
    warn: Callable[[str], None] = lambda _: None,
) -> list[int]:
    """Apply the retention policy, oldest first, and return the deleted steps. Raises OSError.

    It keeps the `last` newest checkpoints, and the multiples of step `every`. Step `resumed_from` is kept too, even if
    the attempt's claim file, which normally protects it, has been removed.
    """
    reached("prune")
    # Check those that count towards `last`, and the one that has just ceased to.
    checkpoints = scan(directory, tensors=False, reread=last + 1)
    # Each fate says whether one checkpoint is kept, and why.
    fates = pruning.plan_pruning(directory, checkpoints, RetentionPolicy(last, every))
    for fate in fates:
        if fate.has_added_files:
            warn(f"{fate.checkpoint_info.path} is not deleted, because {fate.reason}")
    return [
        fate.checkpoint_info.step
        for fate in pruning.delete(directory, [fate for fate in fates if fate.checkpoint_info.step != resumed_from])
    ]
