"""Works out by which path and number a script knows one of its saves. For example:

    files of the save                                `path`            `number`
    out/ckpt-20.pt, beside other saves               out/ckpt-20.pt    20
    out/step-20/model.pt, out/step-20/optimizer.pt   out/step-20       20

A `Save` is all the files that the ranks wrote between two steps. Its `state_files` are those with training state. A
file's *contents* are flags that say whether zrun saw weights or an optimizer in it.
"""

import os
import re
from collections.abc import Sequence
from functools import reduce
from operator import or_
from pathlib import Path
from typing import Final, NamedTuple

from zrun.formats.script_saves import file_types
from zrun.formats.script_saves.file_types import Holds
from zrun.formats.script_saves.saves import Save, pattern

_WEIGHTS: Final = re.compile(r"model|weights", re.IGNORECASE)


class SaveNames(NamedTuple):
    path: Path
    """The folder or the file that the script most likely wants to be given."""
    folder: Path
    file: Path | None
    """The one file that has all the state, if there is such a file."""
    number: int | None


def names_of(save: Save, saves: Sequence[Save]) -> SaveNames:
    """Return the names of `save`, which is one of the job's `saves`."""
    files = save.state_files
    # DeepSpeed writes out/latest beside out/global_step20/, and must be given out/ to resume.
    latest_files = [path for path in save.files if path.name == "latest"]
    folder = Path(os.path.commonpath([path.parent for path in (*files, *latest_files)]))
    full_file = _full_file(save)
    main_file = full_file or next((path for path in files if _WEIGHTS.search(path.name)), files[0])

    if not latest_files and not _has_own_folder(save, folder, saves):
        # As with out/ckpt-20.pt, only the file's name identifies the save.
        return SaveNames(main_file, folder, full_file, _number([main_file.stem], save.id.step))

    path = folder
    if full_file is not None and _stands_alone(full_file, folder) and not _needs_optimizer_file(full_file, save):
        path = full_file
    return SaveNames(path, folder, full_file, _number([folder.name, main_file.stem], save.id.step))


def _full_file(save: Save) -> Path | None:
    """Return a file that stands for the whole save, or None if the state is split among files or among ranks."""
    files = save.state_files
    # If zrun has seen weights in no file, it has missed some contents, so its observations are ignored.
    has_seen_weights = any(contents & Holds.WEIGHTS for contents in save.contents_by_file.values())
    known_contents = save.contents_by_file if has_seen_weights else {}
    # With model.pt and optimizer.pt, this is WEIGHTS | OPTIMIZER, and neither file is full.
    everything = reduce(or_, (known_contents.get(path, 0) for path in files))
    # A file of unknown contents counts as full. A .distcp file never does: it is a shard of a distributed checkpoint.
    full_files = [
        path for path in files if known_contents.get(path, everything) == everything and path.suffix != ".distcp"
    ]

    # safetensors holds only tensors, so such a save is split anyway. The script may find the rest from one file.
    if not full_files and any(path.suffix == ".safetensors" for path in files):
        full_files = [path for path in files if path.suffix != ".distcp"]

    # Names that differ only in a number, such as rank0.pt and rank1.pt, have the same pattern.
    if not full_files or len(set(map(pattern, full_files))) < len(full_files):
        return None
    # Accelerate's custom_checkpoint_0.pkl is named like a checkpoint, but may hold only a counter.
    trained_files = [
        path for path in full_files if path.suffix == ".safetensors" or save.contents_by_file.get(path) != 0
    ]
    full_files = trained_files or full_files
    # Prefer a name like checkpoint.pt, and then one like model.pt.
    return max(full_files, key=lambda path: (file_types.is_named_checkpoint(path), bool(_WEIGHTS.search(path.name))))


def _has_own_folder(save: Save, folder: Path, saves: Sequence[Save]) -> bool:
    """Whether a save has created `folder` or it is named like a checkpoint, and no other save has state in it."""
    is_save_folder = any(folder in other.created_folders for other in saves) or file_types.is_named_checkpoint(folder)
    files_of_others = (path for other in saves if other is not save for path in other.state_files)
    return is_save_folder and not any(path.is_relative_to(folder) for path in files_of_others)


def _stands_alone(file: Path, folder: Path) -> bool:
    """Whether the file, rather than its folder, is the checkpoint: it is alone there, or named like last.ckpt."""
    return len(list(folder.iterdir())) <= 1 or file_types.is_named_checkpoint(file)


def _needs_optimizer_file(file: Path, save: Save) -> bool:
    """Whether the file has only weights, such as their average, and another one has the optimizer's state."""
    has_optimizer = any(Holds.OPTIMIZER in contents for contents in save.contents_by_file.values())
    return has_optimizer and save.contents_by_file.get(file) == Holds.WEIGHTS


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
