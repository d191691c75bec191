"""Gives the script the disk space that zrun holds, when one of the script's writes has failed for lack of it.

Free space does not show a quota. So zrun waits for a failure, except with its copies of saves (keeping/reserve.py).

zrun's files may be the only copy of the training, so it deletes them only if their own file system is provably full.
The proof is an errno such as ENOSPC. torch and NumPy report their failed writes without one, so zrun then makes a
*probe*: it writes a temporary file, and looks at the errno of that.
"""

import gc
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from zrun.core.guard import Guard
from zrun.watch.errors import failed_writes
from zrun.watch.errors.failed_writes import FailedWrite, nearest_existing
from zrun.watch.errors.outages import with_causes
from zrun.watch.rank.context import RankContext, current_rank

_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class SpaceHolder:
    """A part of zrun that keeps files in `directory`, such as its cache of checkpoints."""

    directory: Path
    free: Callable[[], None]
    """Deletes the files. The holder then keeps from refilling the disk until there is room."""
    free_part: Callable[[], bool] | None = None
    """If set, it replaces `free` for a write that zrun repeats, for as long as it says that a further try may help."""


holders: list[SpaceHolder] = []


class HolderSources:
    """The parts of a rank that find their holders only once a write has failed, because that takes I/O."""

    def __init__(self, _rank: RankContext) -> None:
        self.sources: list[Callable[[], list[SpaceHolder]]] = []


def _list_holders(rank: RankContext) -> list[SpaceHolder]:
    return [*holders, *(holder for source in rank.part(HolderSources).sources for holder in source())]


def make_room(error: BaseException | None, target: object = None, *, will_repeat: bool = False) -> bool:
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
        affected_holders = [holder for holder in _list_holders(rank) if _could_help(holder, failed_write)]
        if not affected_holders:
            return False

        # The disk is provably full if the failed write says so. It also is if the file is unknown, because
        # `_is_on_failed_disk` has then chosen the holders by a probe.
        if failed_write.is_full or failed_write.file is None:
            for holder in affected_holders:
                if will_repeat and holder.free_part is not None:
                    holder.free_part()
                else:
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
    """Call `write`, once more if `make_room` says so, and again while a holder frees further parts.

    `write` must be safe to repeat on one rank alone: it overwrites its file, and uses no collective. Pass that file as
    `target` only if all data goes straight there, and not through a temporary file, which may be on another disk.
    """
    try:
        return write()
    except Exception as error:
        if not make_room(error, target, will_repeat=True):
            raise

    while True:
        # The failed call's file object may live on in a reference cycle. Close it, or it would flush into the new file.
        gc.collect()
        try:
            return write()
        except Exception as error:
            if not _free_further_part(error, target):
                raise


def _free_further_part(error: Exception, target: object) -> bool:
    """After a repeated write has failed too, return whether to write again."""
    rank = current_rank()
    with Guard("the check for a full disk", rank.warn):
        failed_write = failed_writes.find_failed_write(with_causes(error), target)  # also for the error report
        if failed_write is not None and (failed_write.is_full or failed_write.file is None):
            return any(
                holder.free_part is not None and _could_help(holder, failed_write) and holder.free_part()
                for holder in _list_holders(rank)
            )
    return False


def _could_help(holder: SpaceHolder, write: FailedWrite) -> bool:
    if not _is_on_failed_disk(holder.directory, write):
        return False
    return holder.free_part is None or shares_limit(holder.directory, write)


def shares_limit(directory: Path, write: FailedWrite) -> bool:
    """False if the write has met another quota than that of `directory`, whose files would then all go in vain."""
    if write.file is None:
        return True
    # The directory is probed before and after, since other ranks free and fill the disk meanwhile.
    lacks_space = failed_writes.lacks_space
    return lacks_space(directory) or not lacks_space(write.file.parent) or lacks_space(directory)


def _is_on_failed_disk(directory: Path, write: FailedWrite) -> bool:
    """Whether the write has failed on the file system of `directory`. Without its file, only a probe can tell."""
    if write.file is None:
        return failed_writes.lacks_space(directory)
    return nearest_existing(write.file).stat().st_dev == nearest_existing(directory).stat().st_dev
