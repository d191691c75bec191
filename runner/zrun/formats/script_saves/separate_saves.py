"""Finds the checkpoint among several things that a script saves after one step.

A `Save` (saves.py) has all files that were written between two steps, but a resume must be given only the checkpoint's
folder, its *root*. Here the root is `out/step-20`:

    out/step-20/model.pt
    out/step-20/optimizer.pt
    out/best/model.pt

The root is the smallest folder with weights and an optimizer's state. The other files are dropped from the Save only if
they are clearly a further save, such as a best model or an export.

Of a Save, `files` still exist, `lost_files` were later replaced or deleted, and `layout` are all that it had.
"""

import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from zrun.formats.script_saves.file_types import Holds
from zrun.formats.script_saves.saves import FULL, OCCASIONAL, TENSOR_FORMATS, Save, pattern


def narrow_to_checkpoint(save: Save, saves: Sequence[Save]) -> Save:
    """Return `save` with only the files of its checkpoint, or unchanged if they may all belong together.

    `saves` are the script's known saves, which show what folders belong to one save alone.
    """
    if can_do_without(save, save.lost_files):
        save = replace(save, lost_files=set())
    is_in_one_folder = len({path.parent for path in (*save.files, *save.lost_files)}) < 2
    if is_in_one_folder:
        return save

    files = save.state_files
    optimizer_folders = dict.fromkeys(path.parent for path in files if _has_optimizer(save, path))
    # These are all folders that have weights anywhere below them.
    weight_folders = {folder for path in files if _has_weights(save, path) for folder in path.parents}
    if not optimizer_folders or not weight_folders:
        return save  # no folder has both, as when the script saves only its weights

    roots = list(dict.fromkeys(_find_root(folder, weight_folders, save) for folder in optimizer_folders))
    # `pattern` masks numbers, so this finds roots that differ only in a number, like `rank-0` and `rank-1`.
    has_folder_per_rank = len(set(map(pattern, roots))) < len(roots)
    if has_folder_per_rank:
        return save  # a resume needs them all

    # Prefer a folder that is not named as the best model, and then the deepest one.
    root = min(roots, key=lambda folder: (bool(OCCASIONAL.search(folder.name)), -len(folder.parts)))
    if _is_part_of_larger(root, save, saves) or not _is_rest_dispensable(root, save):
        return save

    inside = {path: kind for path, kind in save.files.items() if path.is_relative_to(root)}
    return replace(save, files=inside, lost_files={path for path in save.lost_files if path.is_relative_to(root)})


def can_do_without(save: Save, files: set[Path]) -> bool:
    """Whether `files` are exports beside a file or a folder with all the state, as `ema.pt` is beside `step-20.pt`."""
    if {save.contents_by_file.get(path) for path in files} != {Holds.WEIGHTS}:
        return False
    rest = [path for path in save.state_files if path not in files]
    if not any(_has_weights(save, path) for path in rest) or not any(_has_optimizer(save, path) for path in rest):
        return False
    checkpoint = os.path.commonpath(rest)
    return not any(path.is_relative_to(checkpoint) for path in files)


def _has_optimizer(save: Save, path: Path) -> bool:
    return Holds.OPTIMIZER in _likely_contents(save, path)


def _has_weights(save: Save, path: Path) -> bool:
    return Holds.WEIGHTS in _likely_contents(save, path)


def _likely_contents(save: Save, path: Path) -> Holds:
    """Return what zrun has seen in the file or, failing that, what its format usually holds."""
    contents = save.contents_by_file.get(path, Holds(0))
    if contents or path.suffix not in TENSOR_FORMATS:
        return contents
    return FULL if path.suffix == ".distcp" else Holds.WEIGHTS


def _find_root(optimizer_folder: Path, weight_folders: set[Path], save: Save) -> Path:
    """Return the nearest folder, from `optimizer_folder` upwards, that has weights below it."""
    root = next(folder for folder in (optimizer_folder, *optimizer_folder.parents) if folder in weight_folders)
    if root.parent / "latest" in save.layout:  # DeepSpeed is given the directory above its files
        return root.parent
    return root


def _is_part_of_larger(root: Path, save: Save, saves: Sequence[Save]) -> bool:
    """Whether `root` is only one part of a checkpoint, as `step-20/actor` is beside `step-20/critic`.

    The sign is a folder above `root` that a save has created, and in which no other save has files.
    A `root` that is itself on record as the new folder of a save stands alone.
    """
    new_folders = {folder for other in saves for folder in other.created_folders}
    if root in new_folders:
        return False
    parent = next((folder for folder in root.parents if folder in new_folders), None)
    if parent is None:
        return False
    return not any(path.is_relative_to(parent) for other in saves if other.id != save.id for path in other.files)


def _is_rest_dispensable(root: Path, save: Save) -> bool:
    """Whether the files outside `root` are a further save: weights, and at most a copy of the optimizer's state."""
    files = save.state_files
    outside = [path for path in (*files, *save.lost_files) if not path.is_relative_to(root)]
    if not any(_has_weights(save, path) for path in outside):
        return False  # files such as scheduler.pt are no save by themselves, so the checkpoint may need them

    originals = {path.name: path for path in files if path.is_relative_to(root)}
    for path in outside:
        # The state of a second optimizer would be needed for a resume. A lost file cannot be shown to be a copy.
        if _has_optimizer(save, path) and (path in save.lost_files or not _is_copy(path, originals.get(path.name))):
            return False
    return True


def _is_copy(path: Path, original: Path | None) -> bool:
    """Whether the file seems to be a copy of its namesake in the root. Only the sizes are compared."""
    try:
        return original is not None and path.stat().st_size == original.stat().st_size
    except FileNotFoundError:
        return False
