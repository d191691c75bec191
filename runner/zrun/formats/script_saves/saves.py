"""Describes a save that a script has written, and recognizes one that was cut off.

A script does not say when its save is complete. zrun takes all that the ranks write between two steps as one save,
which is *finished* once each writer has completed another step. If the job died before that, the save is compared with
similar finished ones, to see whether it lacks a file that they all had. This module does no I/O.

For example, the finished saves had `step-N/model.pt` and `step-N/optimizer.pt`, and the job died when `step-30` had
only `model.pt`. `find_missing_file` then returns "optimizer.pt".

save_replay.py builds the saves from the ranks' record of the script's file operations.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from itertools import filterfalse
from pathlib import Path
from typing import Final

from zrun.formats.script_saves.file_types import Holds, Kind, is_temporary
from zrun.formats.script_saves.history import CACHED_PATHS, SaveId

FULL: Final = Holds.WEIGHTS | Holds.OPTIMIZER
TENSOR_FORMATS: Final = (".safetensors", ".distcp")
"""A ledger of zrun 0.7.0 or earlier does not tell what these files hold: it has 0 for one, and None for the other."""
OCCASIONAL: Final = re.compile(r"(?<![a-z])best(?![a-z])", re.IGNORECASE)
"""Matches the name of a copy of the best model, which only some saves have."""
_FROM_MKTEMP: Final = re.compile(r"tmp\.[A-Za-z0-9]{10}")
"""A folder of the shell's `mktemp -d` holds a whole trial run, and not a save in progress."""


@dataclass(eq=False)
class Save:
    """What the ranks wrote between two steps.

    Say that save 20 writes `last.pt` and `step-20.pt`, and save 30 then overwrites `last.pt`. Save 20 now has only
    `step-20.pt` in `files`, and `last.pt` in `lost_files`. Both stay in `layout`, which shows what a complete save has.
    """

    id: SaveId
    """The attempt, and the step after which the save was written."""
    files: dict[Path, Kind] = field(default_factory=dict)
    """Its files that no later save has replaced or removed."""
    contents_by_file: dict[Path, Holds] = field(default_factory=dict)
    """Whether each file has weights, an optimizer's state or neither, if zrun has seen its contents."""
    layout: set[Path] = field(default_factory=set)
    """All its files, under the names that they had when it ended."""
    created_paths: set[Path] = field(default_factory=set)
    """The files and directories that did not exist before."""
    created_folders: set[Path] = field(default_factory=set)
    """The directories that it created."""
    writer_ranks: set[int] = field(default_factory=set)
    """The ranks that have written a file or made a folder."""
    continued_ranks: set[int] = field(default_factory=set)
    """The ranks that went on to complete another step."""
    world_size: int | None = None
    is_foreground: bool = True
    """The training thread has written it or called `dcp.async_save`, so all of it belongs to one step."""
    is_fully_recorded: bool = True
    """False if a rank has missed a file operation after that step, so that the save may have further files."""
    lost_files: set[Path] = field(default_factory=set)
    """The state files that a later operation has replaced or removed."""

    @property
    def has_lost_files(self) -> bool:
        return bool(self.lost_files)

    @property
    def finished(self) -> bool:
        return self.writer_ranks <= self.continued_ranks

    @property
    def state_files(self) -> list[Path]:
        """The files with training state, except temporary ones. A copy of the best model counts only if it is alone."""
        roles = FileRoles(self)
        candidates = list(filter(roles.may_hold_state, self.files))
        return [path for path in candidates if not OCCASIONAL.search(path.name)] or candidates


class FileRoles:
    """Tells which files belong to a save's checkpoint, each in constant time.

    It is outdated once the save gets another folder, or its files with weights or an optimizer's state change.
    """

    def __init__(self, save: Save) -> None:
        self._save = save
        self._is_outside_by_folder: dict[tuple[str, Holds], bool] = {}

    def may_hold_state(self, path: Path) -> bool:
        """Whether one of the save's `files` is among its `state_files`, or else is a copy of the best model."""
        return self._save.files[path] is Kind.STATE and not self.is_side_file(path) and not _has_temporary_name(path)

    def is_side_file(self, path: Path) -> bool:
        """Whether the file is no part of the checkpoint, although it was written with it, like `eval/scores.pt`.

        Such a file holds nothing trained, or is a safetensors export of weights that the checkpoint has too. It lies
        neither beside the checkpoint nor in a folder that the save has made.
        """
        contents = self._save.contents_by_file.get(path)
        may_be_export = contents == Holds.WEIGHTS and path.suffix == ".safetensors"
        if (contents != 0 and not may_be_export) or path in self._save.created_folders:
            return False

        needed = FULL if may_be_export else Holds.WEIGHTS
        key = (str(path).rpartition("/")[0], needed)  # `path.parent` is several times slower
        if key not in self._is_outside_by_folder:
            self._is_outside_by_folder[key] = (
                self._save.created_folders.isdisjoint(path.parents)
                and path.parent not in self._contents_by_folder
                and any(needed in holds for holds in self._kinds_of_contents)
            )
        return self._is_outside_by_folder[key]

    @cached_property
    def _contents_by_folder(self) -> dict[Path, Holds]:
        # Only the files of `torch.save` show where the checkpoint is. The other formats often have a subfolder of it.
        contents_by_folder: defaultdict[Path, Holds] = defaultdict(lambda: Holds(0))
        for file, holds in self._save.contents_by_file.items():
            is_best_model = holds == Holds.WEIGHTS and OCCASIONAL.search(file.name)
            if holds and file.suffix not in TENSOR_FORMATS and not is_best_model:
                contents_by_folder[file.parent] |= holds
        return contents_by_folder

    @cached_property
    def _kinds_of_contents(self) -> set[Holds]:
        return set(self._contents_by_folder.values())


# Recognizing a save that was cut off


def find_missing_file(save: Save, saves: Sequence[Save]) -> str | None:
    """Return the name of a file that all similar finished saves had, and that an unfinished save lacks."""
    return next((Path(file_pattern).name for file_pattern in sorted(find_missing_patterns(save, saves))), None)


def find_missing_patterns(save: Save, saves: Sequence[Save]) -> Counter[str]:
    """Count those files by pattern."""
    return _required(save, saves) - _patterns(save.layout)


def extra_files(save: Save, saves: Sequence[Save]) -> list[Path]:
    """Return the state files of an unfinished save that not all similar saves had, such as a final model."""
    required = _required(save, saves)
    return [path for path in save.state_files if pattern(path) not in required] if required else []


def _required(save: Save, saves: Sequence[Save]) -> Counter[str]:
    """Return the file patterns that all similar finished saves had, and that an unfinished one thus needs, counted.

    The count matters for shards: if every similar save had eight files `rank-N.pt`, then seven are too few.
    """
    # One from a background thread may spread over steps, and so cannot be judged.
    if _is_known_to_be_whole(save) or not save.is_foreground:
        return Counter()

    own_patterns = _patterns(save.layout)
    own_folders = {pattern(folder) for folder in save.created_folders}
    required: Counter[str] | None = None
    for other in saves:
        # With another number of ranks, a complete save may have another number of shards.
        is_comparable = _is_known_to_be_whole(other) and other.is_foreground and other.world_size == save.world_size
        if not is_comparable:
            continue
        other_patterns = _patterns(set(filterfalse(FileRoles(other).is_side_file, other.layout)))
        # Two saves are similar if they have a kind of file or of folder in common.
        if own_patterns & other_patterns or own_folders & {pattern(path.parent) for path in other.layout}:
            # For Counters, `&` keeps the smaller count of each pattern.
            required = other_patterns if required is None else required & other_patterns
    return required or Counter()


def _is_known_to_be_whole(save: Save) -> bool:
    """A script may catch the storage error that has kept zrun from recording a file, and train on without that file."""
    return save.finished and save.is_fully_recorded


def _patterns(paths: set[Path]) -> Counter[str]:
    """Count the files by pattern, without temporary files and copies of the best model."""
    return Counter(
        pattern(path) for path in paths if not _has_temporary_name(path) and not OCCASIONAL.search(path.name)
    )


def named_best(path: Path) -> tuple[bool, bool]:
    """Return whether the file, and whether its folder, is named as a copy of the best model."""
    return bool(OCCASIONAL.search(path.name)), bool(OCCASIONAL.search(path.parent.name))


@lru_cache(maxsize=CACHED_PATHS)
def pattern(path: Path | str) -> str:
    """Return what the names of one file have in common across saves: `step-20/model.pt` -> `step-N/model.pt`."""
    return re.sub(r"\d+", "N", str(path))


@lru_cache(maxsize=CACHED_PATHS)
def _has_temporary_name(path: Path) -> bool:
    """Whether the file, or the folder in which it is staged, has a temporary name such as `tmp-checkpoint-20`."""
    if is_temporary(path):
        return True
    folder = path.parent.name
    # A name of a single word, such as `tmp`, is taken for an ordinary output folder.
    has_several_words = re.search(r"[._-]", folder) is not None
    return is_temporary(path.parent) and has_several_words and not _FROM_MKTEMP.fullmatch(folder)
