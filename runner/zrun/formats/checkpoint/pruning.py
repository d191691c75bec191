"""Deletes expired checkpoints and the leftovers of interrupted saves.

A half-deleted folder must not look like a checkpoint. On a file system (a `Path`), it is therefore renamed into
`.zrun/trash` first. Where that is impossible, as in an object store, its manifest is deleted first.

A folder with *added files* is never deleted. Those are files that the user or a tool has put there, such as an export.

`directory` is always the job's `checkpoint.dir`, and an `entry` is one folder below it.
"""

import errno
import secrets
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from pathlib import Path

from zrun.core.host.shared_files import make_shared_folder
from zrun.core.storage import moves, read_lock, reads
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath
from zrun.formats.checkpoint import frozen_store, pins, retention
from zrun.formats.checkpoint.added_files import describe_added, find_added
from zrun.formats.checkpoint.deletion import Occasion, SavedState, Successor, find_reason_to_keep
from zrun.formats.checkpoint.directory import (
    CONTROL,
    SET_ASIDE,
    CheckpointInfo,
    claimed_resume_steps,
    newest_resume_step,
    parse_in_place_name,
    scan,
)
from zrun.formats.checkpoint.leftovers import Leftover
from zrun.formats.checkpoint.manifest import MANIFEST
from zrun.formats.checkpoint.retention import ProtectedSteps, RetentionDecision, RetentionPolicy

# Choosing what to delete


def plan_pruning(
    directory: StoragePath, checkpoints: Sequence[CheckpointInfo], keep: RetentionPolicy, *, damaged_too: bool = False
) -> list[RetentionDecision]:
    """Decide for each checkpoint whether it stays, without deleting anything. Raises OSError.

    With `damaged_too`, partial and corrupt checkpoints may go as well. They are otherwise kept for inspection.
    """
    # Each attempt leaves a *claim*, a file with the step that it has resumed from.
    resume_step = newest_resume_step(claimed_resume_steps(directory))
    store = get_storage(directory)
    protected = ProtectedSteps(
        pinned=pins.pinned(directory, checkpoints),
        being_read={
            checkpoint.step
            for checkpoint in checkpoints
            if checkpoint.manifest is not None and store.being_read(checkpoint.path)
        },
        # An attempt that started from scratch also claims step 0, which needs no protection.
        resumed_from={resume_step} if resume_step else set(),
    )
    return retention.apply_policy(
        checkpoints, keep, protected, damaged_too=damaged_too, changes_of=_describe_added_files
    )


def plan_set_aside(directory: StoragePath, *, may_delete: bool) -> list[RetentionDecision]:
    """Decide on the checkpoints that `zrun resume --step` has moved aside. No policy covers them. Raises OSError."""
    control = directory / CONTROL
    names = sorted(name for name in get_storage(directory).folders(control) if name.startswith(SET_ASIDE))
    decisions = []
    for name in names:
        checkpoints = scan(control / name, tensors=False)
        pinned = pins.pinned(directory, checkpoints)
        for checkpoint in checkpoints:
            protection = find_reason_to_keep(_describe_state(directory, checkpoint, pinned), Occasion.USER_COMMAND)
            reason = f"set aside in {CONTROL}/{name}" + ("" if may_delete else "; --damaged deletes it")
            decisions.append(
                RetentionDecision(checkpoint, keep=bool(protection) or not may_delete, reason=protection or reason)
            )
    return decisions


def _describe_state(directory: StoragePath, checkpoint: CheckpointInfo, pinned: Collection[int]) -> SavedState:
    return SavedState(
        checkpoint.step,
        is_readable=checkpoint.read_error is None,
        is_being_read=get_storage(directory).being_read(checkpoint.path),
        is_pinned=checkpoint.step in pinned,
        changes=_describe_added_files(checkpoint),
    )


def _describe_added_files(checkpoint: CheckpointInfo) -> str:
    return describe_added(find_added(checkpoint.path))


def delete(directory: StoragePath, decided: Sequence[RetentionDecision]) -> list[RetentionDecision]:
    """Delete the checkpoints that are not retained, oldest first, and return those deleted. Raises OSError."""
    expired = sorted(
        (decision for decision in decided if not decision.keep), key=lambda decision: decision.checkpoint_info.step
    )
    return [decision for decision in expired if remove(directory, decision.checkpoint_info.path)]


def remove_steps(directory: StoragePath, steps: Collection[int]) -> None:
    """Delete the cached checkpoints of these steps, because the job has succeeded. Raises OSError.

    Under Trainer and Lightning, zrun's checkpoints are only a *cache* for restarts, beside the framework's own.
    """
    proposed = [checkpoint for checkpoint in scan(directory, tensors=False) if checkpoint.step in steps]
    for checkpoint in select_deletable(directory, proposed, Occasion.JOB_SUCCEEDED):
        remove(directory, checkpoint.path)
    # Frozen weights may be stored once for all checkpoints. They go when no checkpoint refers to them any more.
    frozen_store.remove_unused(directory)


def select_deletable(
    directory: StoragePath,
    proposed: Sequence[CheckpointInfo],
    ground: Successor | Occasion | None,
    requested: Collection[int] = (),
) -> list[CheckpointInfo]:
    """Return the `proposed` checkpoints that may be deleted. Raises OSError.

    `ground` is the reason for deleting:

        Successor(500)   a complete state of step 500 stays, so the checkpoints up to that step may go
        an Occasion      an event such as a full disk, for which a checkpoint of any step may go
        None             nothing may go

    `requested` has the steps that were saved at the user's request, which stay.
    """
    pinned = pins.pinned(directory, proposed)
    deletable = []
    for checkpoint in proposed:
        state = replace(_describe_state(directory, checkpoint, pinned), is_requested=checkpoint.step in requested)
        if not find_reason_to_keep(state, ground):
            deletable.append(checkpoint)
    return deletable


# Deleting one folder


def remove(directory: StoragePath, entry: StoragePath) -> bool:
    """Delete a checkpoint. Return False if it is being read, has added files or is already gone. Raises OSError."""
    if find_added(entry):
        return False
    if not isinstance(directory, Path) or not isinstance(entry, Path):  # an object store
        store = get_storage(entry)
        existed = store.exists(entry)
        store.remove_all(entry)
        return existed

    with read_lock.lock_exclusive(entry) as has_no_reader:
        if not has_no_reader:
            return False
        try:
            trash_path = _move_to_trash(directory, entry)
        except FileNotFoundError:
            return False
        except OSError as error:
            if error.errno not in {errno.ENOSPC, errno.EDQUOT}:
                raise
            trash_path = None  # a full disk has no room for the trash
        if trash_path is None:
            # Without its manifest, the folder stops being a checkpoint before its other files go.
            (entry / MANIFEST).unlink(missing_ok=True)
    moves.discard(trash_path or entry)
    return True


def discard_save(directory: StoragePath, entry: StoragePath, warn: Callable[[str], object] = lambda _: None) -> bool:
    """Get rid of an unfinished save, or of one whose step was saved again. Raises OSError.

    Unlike `remove`, this moves the entry away even if it is being read, because a new save may need its name. Its files
    are deleted once it has no readers.

    An entry with added files is kept: `warn` says where, and the result is False.
    """
    # Only added files can keep the entry here, so pins and readers are not looked up.
    state = SavedState(changes=describe_added(find_added(entry)))
    reason_to_keep = find_reason_to_keep(state, Occasion.REWRITTEN)

    # The name `step-000500` must be freed for the new save, so the entry is moved away even if it is kept. On storage
    # without renames, each save has a unique name such as `step-000500.attempt-2`, and a kept entry stays where it is.
    has_unique_name = parse_in_place_name(entry.name) is not None
    if not has_unique_name and isinstance(directory, Path) and isinstance(entry, Path):
        if not reason_to_keep:
            _delete_via_trash(directory, entry)
            return True
        entry = set_aside(directory, entry)
    elif not reason_to_keep:
        remove(directory, entry)
        return True

    warn(f"an outdated checkpoint is kept as {entry}, because {reason_to_keep}")
    return False


def _delete_via_trash(directory: Path, entry: Path) -> None:
    """Delete an entry by way of the trash, or where it is if the file system cannot rename it."""
    trash_path = _move_to_trash(directory, entry)
    if trash_path is None:
        moves.remove_files(entry)
    else:
        _delete_trashed(trash_path)


def delete_leftover(directory: StoragePath, leftover: Leftover) -> bool:
    """Delete a leftover. Return False in the same cases as `remove`. Raises OSError."""
    if isinstance(leftover.path, Path) and leftover.path.parent == directory / CONTROL / "trash":
        return _delete_trashed(leftover.path)
    return remove(directory, leftover.path)


# The trash and the other folders in `.zrun`


def empty_trash(directory: StoragePath) -> None:
    """Delete the entries in the trash that have no readers. Raises OSError."""
    if not isinstance(directory, Path):
        return  # object stores have no trash
    folder = directory / CONTROL / "trash"
    if reads.is_folder(folder):
        for entry in sorted(folder.iterdir()):
            _delete_trashed(entry)


def _move_to_trash(directory: Path, entry: Path) -> Path | None:
    """Return the entry's path in the trash, or None if the file system cannot rename it."""
    target = make_control_dir(directory, "trash") / f"{entry.name}.{secrets.token_hex(3)}"
    return target if moves.try_rename(entry, target) else None


def _delete_trashed(trash: Path) -> bool:
    """Delete an entry of the trash unless it has a reader or added files. Return whether it was deleted."""
    if read_lock.being_read(trash) or find_added(trash):
        return False
    moves.discard(trash)
    return True


def set_aside(directory: Path, entry: Path) -> Path:
    """Move an entry to the leftovers directory and return its new path. Raises OSError."""
    target = make_control_dir(directory, "leftovers") / f"{entry.name}.{secrets.token_hex(3)}"
    moves.move(entry, target)
    return target


def make_control_dir(directory: Path, name: str) -> Path:
    """Create and return a subdirectory of `.zrun`. Raises OSError."""
    folder = directory / CONTROL / name
    make_shared_folder(folder)
    return folder
