"""Puts the user's files back after a drill's run. It needs only the journal, and may be repeated after a kill.

Two things are restored, in this order: the *content* of each file that the run has written in place, and each *name*
that it has created, removed or given to another file. originals.py has kept what is needed for both.
For example, appending to log.txt changes a content, and renaming a new file to best.pt changes a name.

A *drill* runs the user's job several times, and each run must find the same files. The *journal* (journal.py) lists one
run's changes. What the run has written goes to a folder called `aside`, so that the runs can be compared.
"""

import os
import shutil
import stat
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from zrun.core.storage import reads
from zrun.drill import copies
from zrun.drill.journal import Journal, Was, mirrored_path


class _ChangedSinceError(OSError):
    """Putting the original back would overwrite what someone else has written."""


def put_back(journal: Journal, aside: Path, *, after_kill: bool = False) -> list[str]:
    """Move the run's files below `aside`, restore the originals, and return what could not be restored.

    A file of the run that is on another file system than `aside` is deleted instead. The kept originals are deleted
    only once all of them are back.

    `after_kill` says that the journal was left by a drill that was killed. The user may have worked on since, so a file
    that has changed after the kill stays as it is.
    """
    if not reads.exists(journal.path):
        return []

    problems: list[str] = []
    # `is_undone` means that an earlier call has restored everything, and was killed while it cleaned up.
    if not journal.is_undone:
        if after_kill:  # first, because this attempt changes files too, and may be killed in turn
            journal.add(changed_since=_find_changed_since(journal))
        # This keeps touching the journal, so that after a kill these changes are not taken for the user's.
        with journal.showing_life():
            problems = _restore_all(journal, aside)

    if not problems:
        _delete_originals(journal)
    # Scripts sort their checkpoints by the folders' times. After a kill, a newer time may be the user's doing.
    if not after_kill:
        for folder, time in journal.folder_times.items():
            with suppress(OSError):
                os.utime(folder, ns=(folder.stat().st_atime_ns, time))
    # After a failure, the journal stays so that the next drill tries again, but only once.
    if after_kill or not problems:
        journal.path.unlink(missing_ok=True)
    return problems


def _restore_all(journal: Journal, aside: Path) -> list[str]:
    """Restore every content and then every name, and return a message for each that has failed."""
    # A name needs no step of its own if a folder around it is put back as a whole.
    names = sorted((path for path in journal.prior_states if not journal.will_restore_whole(path.parent)), reverse=True)
    steps: list[tuple[Path, Callable[[], None]]] = [
        *((path, partial(_restore_content, journal, path, aside)) for path in journal.content_backups),
        *((path, partial(_restore_name, journal, path, aside)) for path in names),  # a folder's contents come before it
    ]

    problems = []
    for path, restore in steps:
        try:
            restore()
        except _ChangedSinceError:
            problems.append(f"{path} has been changed since")
        except OSError as error:
            problems.append(f"{path}: {error.strerror or error}")
    return problems


def _delete_originals(journal: Journal) -> None:
    try:
        journal.add(undone=True)  # first, so that no half-deleted original is ever put back
    except OSError:  # the disk is full
        journal.path.unlink()
    for store in (*journal.stores, journal.originals_dir):
        shutil.rmtree(store, ignore_errors=True)


def _find_changed_since(journal: Journal) -> list[Path]:
    """Return the paths that someone else has changed since the drill was killed.

    The time of the last status change also reveals an older file that was moved or copied there.
    """
    last_alive = journal.last_alive()
    names = [path for path, was in journal.prior_states.items() if was is not Was.NEW_FOLDER]
    changed = []
    for path in (*names, *(_locate(journal, path) for path in journal.content_backups)):
        statuses = filter(None, (copies.status(file) for file in copies.tree(path) if not copies.is_folder(file)))
        if any(max(status.st_mtime, status.st_ctime) > last_alive for status in statuses):
            changed.append(path)
    return changed


def _locate(journal: Journal, path: Path) -> Path:
    """Return where the file that was at `path` before the run is now.

    If the run has removed or replaced it, or a folder around it, it is among the kept originals. Otherwise it is still
    at `path`.
    """
    kept_paths = [kept_path for kept_path in (path, *path.parents) if kept_path in journal.kept_originals]
    places = (journal.kept_originals[kept_path].place / path.relative_to(kept_path) for kept_path in kept_paths)
    return next(filter(os.path.lexists, places), path)


def _restore_content(journal: Journal, path: Path, aside: Path) -> None:
    """Write a file's original bytes back, after copying the run's version below `aside`."""
    content_copy, inode = journal.content_backups[path]
    file = _locate(journal, path)
    current = copies.status(file)
    # The drill would have kept a file that the run replaced. So another inode at `path` is someone else's file.
    is_replaced = current is None or (file == path and current.st_ino != inode)
    if is_replaced or file in journal.changed_since:
        if not copies.has_same_content(content_copy, file):
            raise _ChangedSinceError
        return  # someone else has put the original bytes back

    # Keep the run's version for the comparison, unless the run went on to remove or replace the file or its folder.
    if not journal.will_restore_whole(path) and not copies.has_same_content(content_copy, file):
        with suppress(OSError):  # the original matters more than what the run has written
            mirrored_path(aside, path).parent.mkdir(parents=True, exist_ok=True)
            copies.copy_unless_huge(file, mirrored_path(aside, path))
    copies.write_back(content_copy, file)


def _restore_name(journal: Journal, path: Path, aside: Path) -> None:
    """Make `path` what it was before the run.

    NEW_FOLDER   it did not exist: remove it if it is empty by now
    KEPT         it existed, and the drill has the original: bring that back
    NEW          it did not exist: move the run's file aside, unless it is gone or someone has changed it since
    """
    was = journal.prior_states[path]
    current = copies.status(path)
    if was is Was.NEW_FOLDER:
        with suppress(OSError):  # it is gone, or has files of others
            path.rmdir()
    elif was is Was.KEPT:
        _restore_original(journal, path, current, aside)
    elif current is not None and path not in journal.changed_since:
        _move_aside(path, aside)


def _restore_original(journal: Journal, path: Path, current: os.stat_result | None, aside: Path) -> None:
    """Give the name back to the kept original. `current` is the status of what has that name now."""
    place, inode = journal.kept_originals[path]
    original = copies.status(place)
    if original is None and current is None:
        raise FileNotFoundError(f"its original, {place}, is gone")
    if original is None or (current is not None and os.path.samestat(current, original)):
        return  # it is back, or has never left
    if path in journal.changed_since:
        raise _ChangedSinceError

    # The run's call to remove the file may have failed, so that the user's file is still here. If the drill could make
    # no hard link, `place` is a copy, and `samestat` has missed this case. Keep the file, and restore only its bytes.
    if (
        current is not None
        and current.st_ino == inode
        and stat.S_ISREG(current.st_mode)
        and stat.S_ISREG(original.st_mode)
    ):
        copies.write_back(place, path)
        return

    if current is not None:
        _move_aside(path, aside)
    copies.move_back(place, path)


def _move_aside(path: Path, aside: Path) -> None:
    """Move what the run has written below `aside`, or delete it if that is on another file system."""
    place = mirrored_path(aside, path)
    if not copies.rename(path, place):
        copies.delete(path)
        return

    # A file with a second hard link may be one of the user's, which the run has only renamed. Drop it from `aside`.
    for file in list(copies.tree(place)):
        if not copies.is_folder(file) and file.lstat().st_nlink > 1:
            with suppress(OSError):
                file.unlink()
