"""Finds the newest complete checkpoint that the script saved in an earlier attempt, and moves a cut-off one aside.

A `Save` is all the files that the ranks wrote between two steps. Its `state_files` are those with training state, and
`holds` says for each whether zrun saw weights or an optimizer in it. It is `finished` if the training went on after it,
and `damaged` if a state file was later replaced or removed. An *export* has weights, but no optimizer state.
"""

import contextlib
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import reduce
from operator import or_
from pathlib import Path
from typing import Final

from zrun.core.storage import moves
from zrun.formats.script_saves import file_types, kept_files
from zrun.formats.script_saves.file_types import Holds
from zrun.formats.script_saves.saves import OCCASIONAL, Save, extra_files, missing, pattern
from zrun.formats.script_saves.separate_saves import narrow

_NEWEST: Final = 8
"""How many of the newest saves are examined on disk."""
_CHECKED_FILES: Final = 8
"""How many files of a finished save are checked. Every rank may be looking, and a save may have thousands of shards."""
_FULL_SHARE: Final = 0.6
"""A save that is smaller than this share of another one is taken for an export without the optimizer's state."""
_WEIGHTS: Final = re.compile(r"model|weights", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """The ways in which a script may want to be told about one save."""

    attempt: int
    step: int
    """The number of completed steps, as zrun counts them."""
    path: str
    """The directory if the save has one to itself and filled it with several files, otherwise the main file."""
    folder: str
    file: str | None
    """The one file that has all the state, if there is such a file."""
    number: int | None
    """The number in its name, if it is clear which one that is."""
    is_export: bool = False

    def fill(self, word: str) -> str:
        """Replace the placeholders of `restart.args`."""
        values = {
            "checkpoint": self.path,
            "dir": self.folder,
            "step": self.step if self.number is None else self.number,
        }
        return PLACEHOLDER.sub(lambda match: str(values[match[1]]), word)


PLACEHOLDER: Final = re.compile(r"\{(checkpoint|dir|step)\}")


def _is_complete(save: Save, saves: Sequence[Save]) -> bool:
    """Whether the save has every file that similar `saves` have, and none of the checked files is truncated."""
    files = save.state_files[:_CHECKED_FILES] if save.finished else save.state_files
    return missing(save, saves) is None and all(map(file_types.is_complete, files))


def _without_trailing_files(save: Save, saves: Sequence[Save]) -> Save:
    """Return the save without the files that merely follow its checkpoint, such as the final model.

    If the other files are known to hold the weights and the optimizer, all such files are left out. Otherwise only the
    truncated ones are, because an intact one may be an optimizer's state that only some saves include.
    """
    trailing_files = set(extra_files(save, saves))
    if not trailing_files:
        return save
    contents_of_others = [
        save.holds.get(path, Holds.WEIGHTS) for path in save.state_files if path not in trailing_files
    ]
    if (
        reduce(or_, contents_of_others, Holds(0)) != Holds.WEIGHTS | Holds.OPTIMIZER
    ):  # a file that zrun has not seen may be weights
        trailing_files = {path for path in trailing_files if not file_types.is_complete(path)}
    return replace(save, files={path: kind for path, kind in save.files.items() if path not in trailing_files})


def newest_complete(saves: Sequence[Save]) -> Checkpoint | None:
    """Return the newest complete save among those that hold the most of the training.

    Each save is first reduced to the files of its checkpoint. Then these saves drop out, in this order:

    1. Those that are damaged.
    2. Those that are known to hold less than another, such as an export beside a full checkpoint.
    3. Copies of the best model, whose names OCCASIONAL matches, unless there is nothing else.
    4. Those with a file that is missing or truncated.
    5. Those that are much smaller than the largest, and so are probably exports too.
    """
    saves = [narrow(_without_trailing_files(save, saves), saves) for save in saves]
    usable = [save for save in reversed(saves) if save.state_files and not save.damaged]

    fullest_contents = max(filter(None, map(_contents, usable)), key=_fullness, default=None)
    usable = [save for save in usable if fullest_contents is None or _contents(save) in (None, fullest_contents)]
    usable = [save for save in usable if not OCCASIONAL.search(save.state_files[0].name)] or usable

    complete = [save for save in usable[:_NEWEST] if _is_complete(save, saves)]
    sizes = [_size(save) for save in complete]
    full = (save for save, size in zip(complete, sizes, strict=True) if size >= _FULL_SHARE * max(sizes))
    return next((_describe(save, saves) for save in full), None)


def holds_less(save: Save, other: Save) -> bool:
    """Whether `newest_complete` would prefer the older save `other`, as far as that shows without reading files."""
    if not set(other.state_files).isdisjoint(save.state_files):
        return False  # it has replaced the other one
    contents = _contents(save)
    other_contents = _contents(other)
    if contents is not None and other_contents is not None and contents != other_contents:
        return _fullness(contents) < _fullness(other_contents)
    return bool(OCCASIONAL.search(save.state_files[0].name)) and not OCCASIONAL.search(other.state_files[0].name)


def _fullness(contents: Holds) -> tuple[Holds, Holds]:
    """Return a key for ranking saves. Weights count for more than anything else that a save may hold."""
    return contents & Holds.WEIGHTS, contents


def is_export(save: Save) -> bool:
    """Whether zrun has seen all of the save, and found weights but no optimizer state."""
    return _contents(save) == Holds.WEIGHTS


def _contents(save: Save) -> Holds | None:
    """Return the parts of the training state that the save holds, or None unless zrun has seen all of it."""
    files = save.state_files
    return reduce(or_, (save.holds[path] for path in files)) if save.holds.keys() >= set(files) else None


def _size(save: Save) -> float:
    """Estimate the bytes of a save from its first files. In a save of a few files, copies of one count once."""
    files = save.state_files
    sizes = [path.stat().st_size for path in files[:_CHECKED_FILES]]
    return sum(set(sizes)) if len(files) <= 3 else sum(sizes) * len(files) / len(sizes)


def _describe(save: Save, saves: Sequence[Save]) -> Checkpoint:
    """Work out what a script would want to be given for this save. For example:

    files of the save                                `path`            `number`
    out/ckpt-20.pt, beside other saves               out/ckpt-20.pt    20
    out/step-20/model.pt, out/step-20/optimizer.pt   out/step-20       20
    """
    files = save.state_files
    tags = [path for path in save.files if path.name == "latest"]  # DeepSpeed is given the directory above its files
    folder = Path(os.path.commonpath([path.parent for path in (*files, *tags)]))
    file = _main_file(save)

    is_save_folder = any(folder in other.folders for other in saves) or file_types.is_named_checkpoint(folder)
    has_other_saves = any(
        path.is_relative_to(folder) for other in saves if other is not save for path in other.state_files
    )
    has_own_folder = bool(tags) or (is_save_folder and not has_other_saves)
    passes_folder = has_own_folder
    if has_own_folder and file is not None:
        has_further_files = len(list(folder.iterdir())) > 1
        passes_folder = has_further_files and not file_types.is_named_checkpoint(file)

    main_file = file or next((path for path in files if _WEIGHTS.search(path.name)), files[0])
    return Checkpoint(
        attempt=save.id.attempt,
        step=save.id.step,
        path=str(folder if passes_folder else main_file),
        folder=str(folder),
        file=str(file) if file else None,
        number=_number([folder.name, main_file.stem] if has_own_folder else [main_file.stem], save.id.step),
        is_export=is_export(save),
    )


def _main_file(save: Save) -> Path | None:
    """Return a file that holds all that the save has of the training, unless each rank has written its own."""
    files = save.state_files
    # If zrun has seen weights in no file, what it has seen is no guide. Unseen files count as holding everything.
    holds = save.holds if any(contents & Holds.WEIGHTS for contents in save.holds.values()) else {}
    everything = reduce(or_, (holds.get(path, 0) for path in files))
    full_files = [path for path in files if holds.get(path, everything) == everything and path.suffix != ".distcp"]
    # Names that differ only in a number, such as rank0.pt and rank1.pt, have the same pattern.
    if not full_files or len(set(map(pattern, full_files))) < len(full_files):
        return None
    return max(full_files, key=lambda path: (file_types.is_named_checkpoint(path), bool(_WEIGHTS.search(path.name))))


def _number(names: list[str], step: int) -> int | None:
    """Return the number by which the script knows the save of `step`, if its `names` make that clear.

    A number within 1 of `step` wins, because scripts count from 0 or 1. Otherwise a name's only number is taken, which
    may count epochs or batches.
    """
    numbers_by_name = [[int(digits) for digits in re.findall(r"\d+", name)] for name in names]
    for numbers in numbers_by_name:
        for number in numbers:
            if abs(number - step) <= 1:
                return number

    first_numbers = next(filter(None, numbers_by_name), [])
    return first_numbers[0] if len(first_numbers) == 1 else None


# Moving a cut-off save aside


def without_whole_checkpoint(save: Save, saves: Sequence[Save]) -> Save:
    """Return the part of a cut-off save that has to go. A checkpoint stays if the fault has only hit a further save."""
    checkpoint = _without_trailing_files(save, saves)
    if not checkpoint.state_files or not _is_complete(checkpoint, saves):
        return save

    files = {path: kind for path, kind in save.files.items() if path not in checkpoint.files}
    needed_folders = {folder for path in checkpoint.state_files for folder in path.parents}
    return replace(save, files=files, folders=save.folders - needed_folders)


def set_aside(save: Save, preserved: Path) -> list[Path]:
    """Move what an unfinished save created out of the script's sight, and return where it went. Nothing is deleted.

    Several ranks may call this at once. Files that the save overwrote stay, since nothing older would replace them.
    """
    folders = [folder for folder in save.folders if re.search(r"\d", folder.name) and _holds_only(folder, save)]
    loose = [path for path in save.files if path in save.created and not any(map(path.is_relative_to, folders))]
    moved = []
    outermost_folders = [folder for folder in folders if folder.parent not in folders]
    for path in [*outermost_folders, *loose]:
        name = Path(f"attempt-{save.id.attempt}", f"unfinished-step-{save.id.step}", path.name)
        # The first place is in `preserved`, and the fallback is near the file. If either exists, it was moved before.
        places = kept_files.places(preserved, name, path.parent)
        if path.exists() and not any(map(Path.exists, places)):
            with contextlib.suppress(OSError):
                moved.append(kept_files.keep(path, places, moves.move))
    return moved


def _holds_only(folder: Path, save: Save) -> bool:
    """Whether the directory is this save's, and not one that it happened to create, such as that of a log."""
    return any(path.is_relative_to(folder) for path in save.files) or (folder.is_dir() and not any(folder.iterdir()))
