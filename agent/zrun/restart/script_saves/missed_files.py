"""Completes the record of a save in which the tracker has missed a file operation.

Say that the ledger has only `step-30/model.pt`, whereas other saves also had `optimizer.pt`. The storage error may have
cut the save off, or only zrun's record of it. The files on disk tell which.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from zrun.core.storage import reads
from zrun.formats.script_saves import file_types
from zrun.formats.script_saves.file_types import Kind
from zrun.formats.script_saves.history import Files, SavedFile
from zrun.formats.script_saves.saves import Save, find_missing_patterns, pattern

_CHECKED_SAVES: Final = 8
"""A restart uses only the newest saves."""


def add_missed_files(saves: Sequence[Save]) -> Files:
    """For each file that such a save lacks, add the first whole one since, and return those. Raises OSError."""
    added = {}
    for save in saves[-_CHECKED_SAVES:]:
        if save.is_fully_recorded or not (missing := find_missing_patterns(save, saves)):
            continue
        for path in _list_files_since(save):
            if missing[pattern(path)] > 0 and file_types.is_complete(path):
                missing[pattern(path)] -= 1
                kind = file_types.kind_of_name(path) or Kind.AUXILIARY
                save.layout.add(path)
                save.files[path] = kind
                rank = min(save.writer_ranks)
                added[path] = SavedFile(save.id.attempt, rank, kind, step=save.id.step, may_be_replaced=True)
    return added


def _list_files_since(save: Save) -> list[Path]:
    """Return the unrecorded files of the save's folders that are not older than the save, oldest first."""
    folders = save.created_folders | {path.parent for path in save.files}
    paths = {path for folder in folders for path in reads.list_folder(folder)}
    times = {path: status.st_mtime_ns for path in paths if (status := reads.find_status(path))}
    began_at = min((times[path] for path in save.files if path in times), default=0)

    def is_new(path: Path) -> bool:
        return path.parent in save.created_folders or 0 < began_at <= times[path]

    return sorted(filter(is_new, times.keys() - save.layout - save.created_folders), key=times.__getitem__)
