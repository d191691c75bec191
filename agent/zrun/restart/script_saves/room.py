"""Gives the script the disk space that zrun holds, when one of the script's writes has failed for lack of it.

Free space cannot be checked beforehand, because file systems do not show their quotas. So zrun waits for a failure.

zrun's files may be the only copy of the training, so it deletes them only if their own file system is provably full.
The proof is an errno such as ENOSPC. torch and NumPy report their failed writes without one, so zrun then makes a
*probe*: it writes a temporary file, and looks at the errno of that.
"""

import gc
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from zrun.watch.errors import failed_writes
from zrun.watch.errors.failed_writes import FailedWrite, nearest_existing
from zrun.watch.errors.outages import with_causes
from zrun.watch.guard import Guard
from zrun.watch.rank.context import current_rank

_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class SpaceHolder:
    """A part of zrun that keeps files in `directory`, such as its cache of checkpoints."""

    directory: Path
    free: Callable[[], None]
    """Deletes the files. The holder then keeps from refilling the disk until there is room."""


holders: list[SpaceHolder] = []


def make_room(error: BaseException | None, target: object = None) -> bool:
    """If the script's `error` comes from a full disk, free what zrun holds there. Return whether to write again.

    `target` is the path that the script was writing, if the caller knows it.
    """
    rank = current_rank()
    if error is None or rank.is_forked_child:  # a forked child must not delete its rank's files
        return False

    with Guard("freeing of disk space", rank.warn):
        # `find_failed_write` also notes its result on the exception, where the error report finds it.
        failed_write = failed_writes.find_failed_write(with_causes(error), target)
        if failed_write is None:  # the error has nothing to do with disk space
            return False
        affected_holders = [holder for holder in holders if _is_on_failed_disk(holder.directory, failed_write)]
        if not affected_holders:
            return False

        # The disk is provably full if the failed write says so. It also is if the file is unknown, because
        # `_is_on_failed_disk` has then chosen the holders by a probe.
        if failed_write.is_full or failed_write.file is None:
            for holder in affected_holders:
                holder.free()
            return True

        # The disk has room by now, perhaps because another rank has just freed space, so a second write may succeed.
        # The warning promises that write. Only `retry_if_disk_full` is sure to make it, and only it passes a `target`.
        if target is not None:
            rank.warn(
                f"writing {failed_write.file} has failed although its disk has room, so zrun calls the save once more"
            )
        return True
    return False  # the guard has turned an error into a warning


def retry_if_disk_full(write: Callable[[], _T], target: object = None) -> _T:
    """Call `write`, and once more if `make_room` says so.

    `write` must be safe to repeat on one rank alone: it overwrites its file, and uses no collective. Pass that file as
    `target` only if all data goes straight there, and not through a temporary file, which may be on another disk.
    """
    try:
        return write()
    except Exception as error:
        if not make_room(error, target):
            raise

    # The failed call's file object may live on in a reference cycle. Close it now, or it would flush into the new file.
    gc.collect()
    try:
        return write()
    except Exception as error:
        with Guard("the check for a full disk", current_rank().warn):
            failed_writes.find_failed_write(with_causes(error), target)  # for the error report
        raise


def _is_on_failed_disk(directory: Path, write: FailedWrite) -> bool:
    """Whether the write has failed on the file system of `directory`. Without its file, only a probe can tell."""
    if write.file is None:
        return failed_writes.lacks_space(directory)
    return nearest_existing(write.file).stat().st_dev == nearest_existing(directory).stat().st_dev
