"""Fills a copy, or renews it. Nothing is written through a link, and no result is replaced or deleted."""

import os
import shutil
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from zrun.core.storage import reads
from zrun.formats.code_copies import LOCK, UNFINISHED, CopiedFile, CopyRecord
from zrun.launch.code_copies.layout import Layout


@dataclass(slots=True)
class Changes:
    """How a copy must change, by paths within its tree.

    Attributes:
        removed: zrun's files that are no longer among the project's.
        kept: Results in whose place the project has a new or a changed file.
        deleted: What the job has deleted, and the project still has as it was.

    """

    layout: Layout = field(default_factory=Layout)
    removed: list[str] = field(default_factory=list)
    kept: list[str] = field(default_factory=list)
    deleted: list[str] = field(default_factory=list)


def find_changes(record: CopyRecord, wanted: Layout) -> Changes:
    """Compare the copy with what it should hold. Raises OSError.

    A link stays one, since the job may have saved through it. A folder that the job has created gets nothing of the
    project's folder of that name, which may hold another job's checkpoints. What the job has deleted does not return
    either, unless the original has changed.
    """
    changes = Changes()
    changes.removed = [name for name in record.files if name not in wanted.files and _is_own_in_tree(record, name)]
    removed = set(changes.removed)
    own_folders = set(record.folders)

    def is_free(name: str) -> bool:
        if name in removed:
            return True
        if _parent(name) not in new_folders and reads.exists(record.tree / name, follow_links=False):
            return False
        was_made = name in record.files or name in record.links or name in own_folders
        if was_made and _has_untouched_original(record, name):
            changes.deleted.append(name)
            return False
        return True

    usable: set[str] = set()
    new_folders: set[str] = set()
    for name in wanted.folders:
        path = record.tree / name
        if name != "." and _parent(name) not in usable:
            continue
        if is_free(name):
            changes.layout.folders.append(name)
            new_folders.add(name)
            usable.add(name)
        elif not reads.is_link(path) and reads.is_folder(path) and (name in own_folders or not record.folders):
            usable.add(name)
            changes.layout.folders += [] if name in own_folders else [name]  # the record has been lost
        elif name not in record.links and reads.exists(path, follow_links=False):
            changes.kept.append(name)

    for name, text in wanted.links.items():
        if _parent(name) in usable and is_free(name):
            changes.layout.links[name] = text
    for name, original in wanted.files.items():
        if _parent(name) in usable and is_free(name):
            changes.layout.files[name] = original
        elif _parent(name) in usable and name not in changes.deleted:
            _compare_file(record, name, original, changes)
    return changes


def _has_untouched_original(record: CopyRecord, name: str) -> bool:
    """Whether the original is as it was when the copy was first made. The way to the project's root never is."""
    original = Path(os.path.normpath(Path(record.project, os.path.relpath(name, record.place))))
    status = None if Path(record.project).is_relative_to(original) else reads.find_status(original)
    made = reads.find_status(Path(record.folder, LOCK))  # it is never written
    return status is not None and made is not None and status.st_ctime_ns <= made.st_mtime_ns


def _compare_file(record: CopyRecord, name: str, original: Path, changes: Changes) -> None:
    now = CopiedFile.of(original)
    before = record.files.get(name)
    if before is not None and before.digest == now.digest:
        return
    # The copy has the same content if the job has generated it too, or if a renewal was interrupted.
    is_same = now._replace(modified_ns=-1).is_at(record.tree / name)
    if is_same or (before is not None and before.is_at(record.tree / name)):
        changes.layout.files[name] = original
    elif not record.is_own(name):
        changes.kept.append(name)


def _parent(name: str) -> str:
    return str(Path(name).parent)


def _is_own_in_tree(record: CopyRecord, name: str) -> bool:
    """The job may have replaced a folder with a link, behind which lie files that are not the copy's."""
    is_behind_link = any(reads.is_link(record.tree / folder) for folder in Path(name).parents)
    return not is_behind_link and record.is_own(name)


def apply(record: CopyRecord, changes: Changes) -> None:
    """Change the copy, and store its record. Raises OSError."""
    unfinished = Path(record.folder, UNFINISHED)
    try:
        for name in changes.removed:
            (record.tree / name).unlink()
            del record.files[name]
        for name in changes.layout.folders:
            (record.tree / name).mkdir(exist_ok=True)
            record.folders.append(name)
            record.links.pop(name, None)
        for name, text in changes.layout.links.items():
            (record.tree / name).symlink_to(text)
            record.links[name] = text
            record.files.pop(name, None)
        for name, original in changes.layout.files.items():
            unfinished.unlink(missing_ok=True)
            if _copy(original, unfinished):
                copied = CopiedFile.of(unfinished)
                unfinished.replace(record.tree / name)
                record.files[name] = copied
                record.links.pop(name, None)
    finally:
        record.write()


def _copy(original: Path, target: Path) -> bool:
    """Return False if the original has just been deleted, as an editor's temporary file may be."""
    try:
        shutil.copyfile(original, target)
    except FileNotFoundError:
        if reads.exists(original):
            raise
        return False
    with suppress(OSError):  # not every file system keeps modes and times
        shutil.copystat(original, target)
    return True


def remove_dead_links(record: CopyRecord) -> None:
    """Remove the links whose originals were deleted, since `os.makedirs("out")` would fail on them. Raises OSError."""
    if not reads.is_folder(Path(record.project)):  # it may only be unmounted
        return
    for name, text in record.links.items():
        link = record.tree / name
        is_dead = not reads.exists(link.parent / text, follow_links=False)
        if is_dead and not os.access(link, os.F_OK) and _is_own_in_tree(record, name):
            link.unlink(missing_ok=True)
