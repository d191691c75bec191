"""Moves a save that a fault has cut off to where the restarted script does not find it.

Many scripts resume from the checkpoint with the highest number. If a kill has left checkpoint-200 half written, they
would fail on it at every restart. Once it is out of the way, they load checkpoint-100.

A `Save` is all the files that the ranks wrote between two steps, and the folders that they created. Its `state_files`
are those with training state, such as model.pt.
"""

import contextlib
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from zrun.core.storage import moves, reads
from zrun.formats.script_saves import file_types, kept_files
from zrun.formats.script_saves.saves import Save, find_missing_file
from zrun.restart.script_saves.latest import is_complete, without_trailing_files


def find_defect(save: Save, saves: Sequence[Save]) -> str:
    """Say which file is truncated, or is missing although the job's other `saves` have it. Return "" if none is."""
    lacking = find_missing_file(save, saves)
    incomplete_names = [
        path.name for path in save.state_files if reads.exists(path) and not file_types.is_complete(path)
    ]
    if incomplete_names:
        return f"has an incomplete {incomplete_names[0]}"
    return f"lacks {lacking}" if lacking else ""


def without_whole_checkpoint(save: Save, saves: Sequence[Save]) -> Save:
    """Return the part of a cut-off save that has to be moved.

    Say that a script completes checkpoint-200, and is killed while it writes final.pt after the same step. Both belong
    to one Save, but only final.pt has to go.
    """
    checkpoint = without_trailing_files(save, saves)
    if not checkpoint.state_files or not is_complete(checkpoint, saves):
        return save  # no part of it is a whole checkpoint, so all of it has to go

    files = {path: kind for path, kind in save.files.items() if path not in checkpoint.files}
    needed_folders = {folder for path in checkpoint.state_files for folder in path.parents}
    return replace(save, files=files, created_folders=save.created_folders - needed_folders)


def set_aside(save: Save, preserved: Path) -> list[Path]:
    """Move what an unfinished save created out of the script's sight, and return where it went. Nothing is deleted.

    Several ranks may call this at once. Files that the save overwrote stay, since nothing older would replace them.
    """
    # A folder such as checkpoint-200 moves as a whole, as the script may choose it by its number even if it is empty.
    folders = [folder for folder in save.created_folders if re.search(r"\d", folder.name) and _belongs_to(folder, save)]
    folders = [folder for folder in folders if not _is_shared_parent(folder, folders, save)]
    other_files = [
        path for path in save.files if path in save.created_paths and not any(map(path.is_relative_to, folders))
    ]
    outermost_folders = [folder for folder in folders if folder.parent not in folders]

    moved = []
    for path in [*outermost_folders, *other_files]:
        name = Path(f"attempt-{save.id.attempt}", f"unfinished-step-{save.id.step}", path.name)
        # It goes into the folder `preserved`, or failing that, near `path`. If either target exists, it has been moved.
        places = kept_files.places(preserved, name, path.parent)
        if reads.exists(path) and not any(map(reads.exists, places)):
            with contextlib.suppress(OSError):
                moved.append(kept_files.keep(path, places, moves.move))
    return moved


def _is_shared_parent(folder: Path, numbered_folders: Sequence[Path], save: Save) -> bool:
    """Whether it lies above the save's own folder and has another folder too, as a date has the runs of other jobs."""
    if not any(folder in other.parents for other in numbered_folders):
        return False
    with contextlib.suppress(OSError):  # another rank has moved it
        return any(reads.is_folder(path) and path not in save.created_folders for path in folder.iterdir())
    return False


def _belongs_to(folder: Path, save: Save) -> bool:
    """Whether the folder has a file of the save, or is still empty. One with only other files, such as logs, stays."""
    return any(path.is_relative_to(folder) for path in save.files) or (
        reads.is_folder(folder) and not any(folder.iterdir())
    )
