"""Groups the files that a script has written into saves, and recognizes a save that was cut off.

A script does not say when its save is complete. zrun takes all that the ranks write between two steps as one save,
which is *finished* once each writer has completed another step. If the job died before that, the save is compared with
similar finished ones, to see whether it lacks a file that they all had. This module does no I/O.

For example, the finished saves had `step-N/model.pt` and `step-N/optimizer.pt`, and the job died when `step-30` had
only `model.pt`. `missing` then returns "optimizer.pt".

`replay` builds the saves from the *ledger*, the ranks' record of the script's file operations. Each entry is a dict
with `attempt`, `rank` and one of these as its `event`:

    written      the file `path` was written after `step` steps; `new` if it did not exist before
    made         the folder `path` was created
    moved        `path` was renamed to `target`
    removed      `path` was deleted
    resumed      a restarted script has loaded `path`
    stepped      the rank has reached the first step of its attempt
    continued    the rank has trained on after the save of `step`

A SaveId is an attempt and a step. For an entry about a file, `save_of(entry)` returns the id of the save whose weights
are in that file. It returns None if that is unknown, as when a background thread has written the file.
"""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from zrun.formats.script_saves.file_types import Holds, Kind, is_temporary
from zrun.formats.script_saves.history import SaveId, save_of
from zrun.formats.script_saves.ledger import Entry

OCCASIONAL: Final = re.compile(r"(?<![a-z])best(?![a-z])", re.IGNORECASE)
"""Matches the name of a copy of the best model, which only some saves have."""
_FROM_MKTEMP: Final = re.compile(r"tmp\.[A-Za-z0-9]{10}")
"""A folder of the shell's `mktemp -d` holds a whole trial run, and not a save in progress."""


@dataclass(eq=False)
class Save:
    """What the ranks wrote between two steps.

    Say that save 20 writes `last.pt` and `step-20.pt`, and save 30 then overwrites `last.pt`. Save 20 now has only
    `step-20.pt` in `files`, and `last.pt` in `lost`. Both stay in `layout`, which shows what a complete save has.
    """

    id: SaveId
    files: dict[Path, Kind] = field(default_factory=dict)
    """Its files that no later save has replaced or removed."""
    holds: dict[Path, Holds] = field(default_factory=dict)
    """Whether each file has weights, an optimizer's state or neither, if zrun has seen its contents."""
    layout: set[Path] = field(default_factory=set)
    """All its files, under the names that they had when it ended."""
    created: set[Path] = field(default_factory=set)
    """The files and directories that did not exist before."""
    folders: set[Path] = field(default_factory=set)
    """The directories that it created."""
    writers: set[int] = field(default_factory=set)
    """The ranks that have written a file or made a folder."""
    continued: set[int] = field(default_factory=set)
    """The ranks that went on to complete another step."""
    world_size: int | None = None
    foreground: bool = True
    """The training thread has written it or called `dcp.async_save`, so all of it belongs to one step."""
    lost: set[Path] = field(default_factory=set)
    """The state files that a later operation has replaced or removed."""

    @property
    def damaged(self) -> bool:
        return bool(self.lost)

    @property
    def finished(self) -> bool:
        return self.writers <= self.continued

    @property
    def state_files(self) -> list[Path]:
        """The files with training state, except temporary ones. A copy of the best model counts only if it is alone."""
        candidates = [path for path, kind in self.files.items() if kind is Kind.STATE and not _has_temporary_name(path)]
        candidates = [path for path in candidates if not self.is_side_file(path)]
        return [path for path in candidates if not OCCASIONAL.search(path.name)] or candidates

    def is_side_file(self, path: Path) -> bool:
        """Whether the file is no part of the checkpoint, although it was written with it, like `eval/scores.pt`.

        Such a file holds nothing trained, and lies neither beside the weights nor in a folder that the save has made.
        """
        holds_nothing_trained = path in self.holds and not self.holds[path]
        if not holds_nothing_trained or any(map(path.is_relative_to, self.folders)):
            return False
        weight_folders = {file.parent for file, holds in self.holds.items() if holds & Holds.WEIGHTS}
        return bool(weight_folders) and path.parent not in weight_folders


def replay(entries: Sequence[Entry]) -> list[Save]:
    """Return the saves that were made after a first step, oldest first."""
    world_sizes = {entry["attempt"]: entry.get("world_size") for entry in entries if entry["event"] == "stepped"}
    state = _Replay(world_sizes)
    for entry in entries:
        state.apply(entry)
    return sorted(state.saves.values(), key=lambda save: save.id)


class _Replay:
    """Builds the saves from the ledger, one entry at a time.

    Each saved file has an *owner*, the save that wrote it last. When the file is overwritten or deleted, it is
    *released*: it leaves its owner's `files`. That damages the owner, unless the owner itself has done it.
    """

    def __init__(self, world_sizes: dict[int, int | None]) -> None:
        self.saves: dict[SaveId, Save] = {}
        self._world_sizes = world_sizes
        self._owners: dict[Path, Save] = {}
        self._loaded: dict[int, dict[Path, SaveId | None]] = {}
        """attempt -> each file that it has resumed from -> that file's save. Kept until its first step."""

    def apply(self, entry: Entry) -> None:
        # This is the id of the save to which the operation would belong. No such save need exist.
        current = SaveId(entry["attempt"], entry.get("step", 0))
        is_in_training = bool(current.step) and not entry.get("setup")
        match entry["event"]:
            case "written" | "made" if is_in_training:
                self._add(entry, current)
            case "written":
                self._overwrite_in_set_up(entry, current)
            case "removed":
                self._remove(entry, current)
            case "moved":
                self._move(entry, current)
            case "resumed" if "path" in entry:
                self._loaded.setdefault(current.attempt, {})[Path(entry["path"])] = save_of(entry)
            case "stepped":
                self._loaded.pop(current.attempt, None)
            case "continued" if current in self.saves:
                self.saves[current].continued.add(entry["rank"])

    def _add(self, entry: Entry, current: SaveId) -> None:
        """Add a file that was written, or a folder that was made, to the save of the current step."""
        save = self.saves.setdefault(current, Save(current, world_size=self._world_sizes.get(current.attempt)))
        save.writers.add(entry["rank"])
        path = Path(entry["path"])
        if entry["event"] == "made":
            save.folders.add(path)
            save.created.add(path)
            return

        self._release(path, by=save)
        self._owners[path] = save
        save.files[path] = Kind(entry["kind"])
        save.layout.add(path)
        if entry.get("holds") is not None:
            save.holds[path] = Holds(entry["holds"])
        if save_of(entry) is None:
            save.foreground = False
        if entry.get("new"):
            save.created.add(path)

    def _overwrite_in_set_up(self, entry: Entry, current: SaveId) -> None:
        """Release a file that is overwritten before the first step.

        The exception is a script that loads a save and at once writes it again. The file is then still that save's.
        """
        path = Path(entry["path"])
        owner = self._owners.get(path)
        if owner is not None and owner.id != save_of(entry):
            self._release(path, by=self.saves.get(current))

    def _remove(self, entry: Entry, current: SaveId) -> None:
        path = Path(entry["path"])
        owner = self._owners.get(path)
        if owner is None:
            return

        # If the script has resumed from the save without this file, then the save does not need it.
        loaded = self._loaded.get(current.attempt, {})
        is_unneeded = owner.id in loaded.values() and path not in loaded
        # A release by the owner itself does not damage it.
        self._release(path, by=owner if is_unneeded else self.saves.get(current))

    def _move(self, entry: Entry, current: SaveId) -> None:
        """Follow a rename. The file stays with its save, and any file that it overwrites is released."""
        source = Path(entry["path"])
        owner = self._owners.get(source)
        if owner is None:
            return

        target = Path(entry["target"])
        self._release(target, by=self.saves.get(current))
        self._owners[target] = self._owners.pop(source)
        owner.files[target] = owner.files.pop(source)
        if source in owner.holds:
            owner.holds[target] = owner.holds.pop(source)

        if owner.id == current:  # the save is still under way, and gives a file its final name
            owner.layout = (owner.layout - {source}) | {target}
            if entry.get("new"):
                owner.created.add(target)

    def _release(self, path: Path, by: Save | None) -> None:
        """Take the file from its owner. `by` is the save that replaces or deletes it, or None outside any save."""
        owner = self._owners.pop(path, None)
        if owner is None:
            return
        if owner is by:
            owner.layout.discard(path)  # as if the save had never written it
        elif path in owner.state_files:
            owner.lost.add(path)
        del owner.files[path]


# Recognizing a save that was cut off


def missing(save: Save, saves: Sequence[Save]) -> str | None:
    """Return the name of a file that all similar finished saves had, and that an unfinished save lacks."""
    lacking = _required(save, saves) - _patterns(save.layout)
    return next((Path(file_pattern).name for file_pattern in sorted(lacking)), None)


def extra_files(save: Save, saves: Sequence[Save]) -> list[Path]:
    """Return the state files of an unfinished save that not all similar saves had, such as a final model."""
    required = _required(save, saves)
    return [path for path in save.state_files if pattern(path) not in required] if required else []


def _required(save: Save, saves: Sequence[Save]) -> Counter[str]:
    """Return the file patterns that all similar finished saves had, and that an unfinished one thus needs, counted.

    The count matters for shards: if every similar save had eight files `rank-N.pt`, then seven are too few.
    """
    if save.finished or not save.foreground:
        return Counter()

    own_patterns = _patterns(save.layout)
    own_folders = {pattern(folder) for folder in save.folders}
    required: Counter[str] | None = None
    for other in saves:
        if not (other.finished and other.foreground and other.world_size == save.world_size):
            continue
        other_patterns = _patterns({path for path in other.layout if not other.is_side_file(path)})
        # Two saves are similar if they have a kind of file or of folder in common.
        if own_patterns & other_patterns or own_folders & {pattern(path.parent) for path in other.layout}:
            # For Counters, `&` keeps the smaller count of each pattern.
            required = other_patterns if required is None else required & other_patterns
    return required or Counter()


def _patterns(paths: set[Path]) -> Counter[str]:
    """Count the files by pattern, without temporary files and copies of the best model."""
    return Counter(
        pattern(path) for path in paths if not _has_temporary_name(path) and not OCCASIONAL.search(path.name)
    )


def named_best(path: Path) -> tuple[bool, bool]:
    """Return whether the file, and whether its folder, is named as a copy of the best model."""
    return bool(OCCASIONAL.search(path.name)), bool(OCCASIONAL.search(path.parent.name))


def pattern(path: Path | str) -> str:
    """Return what the names of one file have in common across saves: `step-20/model.pt` -> `step-N/model.pt`."""
    return re.sub(r"\d+", "N", str(path))


def _has_temporary_name(path: Path) -> bool:
    """Whether the file, or the folder in which it is staged, has a temporary name such as `tmp-checkpoint-20`."""
    if is_temporary(path):
        return True
    folder = path.parent.name
    # A name of a single word, such as `tmp`, is taken for an ordinary output folder.
    has_several_words = re.search(r"[._-]", folder) is not None
    return is_temporary(path.parent) and has_several_words and not _FROM_MKTEMP.fullmatch(folder)
