"""Groups the ledger's files into saves, and recognizes a save that was cut off.

A script does not say when its save is complete. zrun takes all that the ranks write between two steps as one save,
which is *finished* once each writer has completed another step. If the job died before that, the save is compared with
similar finished ones, to see whether it lacks a file that they all had. This module does no I/O.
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
    """What the ranks wrote between two steps."""

    id: SaveId
    files: dict[Path, Kind] = field(default_factory=dict)
    """Its files that no later save has replaced or removed."""
    holds: dict[Path, Holds] = field(default_factory=dict)
    """What each file holds, if zrun has seen its contents."""
    layout: set[Path] = field(default_factory=set)
    """All its files, under the names that they had when it ended."""
    created: set[Path] = field(default_factory=set)
    """The files and directories that did not exist before."""
    folders: set[Path] = field(default_factory=set)
    """The directories that it created."""
    writers: set[int] = field(default_factory=set)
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
        """Its files with training state, except temporary ones. A copy of the best model counts only if it is alone."""
        final = [path for path, kind in self.files.items() if kind is Kind.STATE and not _is_staged(path)]
        final = [path for path in final if not self.is_side_file(path)]
        return [path for path in final if not OCCASIONAL.search(path.name)] or final

    def is_side_file(self, path: Path) -> bool:
        """Whether it holds nothing trained, as scores do, and lies apart from the files that do."""
        if self.holds.get(path, True) or any(map(path.is_relative_to, self.folders)):
            return False
        places = {one.parent for one, holds in self.holds.items() if holds & Holds.WEIGHTS}
        return bool(places) and path.parent not in places


def replay(entries: Sequence[Entry]) -> list[Save]:
    """Return the saves that were made after a first step, oldest first.

    A script that has loaded a save may write its files again before the next step. They are still that save's.
    If the script deletes some of them then, the save is damaged only by the loss of a file that it has resumed from.
    """
    saves: dict[SaveId, Save] = {}
    owners: dict[Path, Save] = {}
    sizes = {entry["attempt"]: entry.get("world_size") for entry in entries if entry["event"] == "stepped"}
    read: dict[int, dict[Path, SaveId | None]] = {}  # what each attempt has resumed from, until its first step

    def release(path: Path, by: Save | None) -> None:
        if (owner := owners.pop(path, None)) is not None:
            if owner is not by and path in owner.state_files:
                owner.lost.add(path)
            del owner.files[path]
            if owner is by:
                owner.layout.discard(path)

    for entry in entries:
        event = entry["event"]
        key = SaveId(entry["attempt"], entry.get("step", 0))
        if event in ("written", "made") and entry.get("step") and not entry.get("setup"):
            save = saves.setdefault(key, Save(key, world_size=sizes.get(key.attempt)))
            save.writers.add(entry["rank"])
            path = Path(entry["path"])
            if event == "made":
                save.folders.add(path)
            else:
                release(path, save)
                owners[path], save.files[path] = save, Kind(entry["kind"])
                save.layout.add(path)
                if entry.get("holds") is not None:
                    save.holds[path] = Holds(entry["holds"])
                save.foreground &= save_of(entry) is not None
            if event == "made" or entry.get("new"):
                save.created.add(path)
        elif event == "resumed" and "path" in entry:
            read.setdefault(key.attempt, {})[Path(entry["path"])] = save_of(entry)
        elif event == "stepped":
            read.pop(key.attempt, None)
        elif event == "written" and (owner := owners.get(path := Path(entry["path"]))) is not None:
            if owner.id != save_of(entry):
                release(path, saves.get(key))
        elif event == "removed" and (owner := owners.get(path := Path(entry["path"]))) is not None:
            loaded = read.get(key.attempt, {})
            is_spare = owner.id in loaded.values() and path not in loaded
            release(path, owner if is_spare else saves.get(key))
        elif event == "moved" and (owner := owners.get(source := Path(entry["path"]))) is not None:
            release(target := Path(entry["target"]), saves.get(key))
            owners[target], owner.files[target] = owners.pop(source), owner.files.pop(source)
            if source in owner.holds:
                owner.holds[target] = owner.holds.pop(source)
            if owner.id == key:
                owner.layout = owner.layout - {source} | {target}
                if entry.get("new"):
                    owner.created.add(target)
        elif event == "continued" and key in saves:
            saves[key].continued.add(entry["rank"])
    return sorted(saves.values(), key=lambda save: save.id)


def missing(save: Save, saves: Sequence[Save]) -> str | None:
    """Return the name of a file that all similar finished saves had, and that an unfinished save lacks."""
    lacking = _required(save, saves) - _patterns(save.layout)
    return next((Path(file_pattern).name for file_pattern in sorted(lacking)), None)


def extra_files(save: Save, saves: Sequence[Save]) -> list[Path]:
    """Return the state files of an unfinished save without which similar saves were finished, such as a final model."""
    required = _required(save, saves)
    return [path for path in save.state_files if pattern(path) not in required] if required else []


def _required(save: Save, saves: Sequence[Save]) -> Counter[str]:
    """Return the patterns of the files that an unfinished save is known to need."""
    if save.finished or not save.foreground:
        return Counter()

    own_patterns = _patterns(save.layout)
    own_folders = {pattern(folder) for folder in save.folders}
    required: Counter[str] | None = None
    for other in saves:
        if other.finished and other.foreground and other.world_size == save.world_size:
            theirs = _patterns({path for path in other.layout if not other.is_side_file(path)})
            if own_patterns & theirs or own_folders & {pattern(path.parent) for path in other.layout}:
                required = theirs if required is None else required & theirs
    return required or Counter()


def _patterns(paths: set[Path]) -> Counter[str]:
    return Counter(pattern(path) for path in paths if not _is_staged(path) and not OCCASIONAL.search(path.name))


def named_best(path: Path) -> tuple[bool, bool]:
    """Return whether the file, and whether its folder, is named as a copy of the best model."""
    return bool(OCCASIONAL.search(path.name)), bool(OCCASIONAL.search(path.parent.name))


def pattern(path: Path | str) -> str:
    """Return what the names of one file have in common across saves: `step-20/model.pt` -> `step-N/model.pt`."""
    return re.sub(r"\d+", "N", str(path))


def _is_staged(path: Path) -> bool:
    """Whether the file or its folder has a temporary name. A folder that is just called `tmp` does not count."""
    folder = path.parent.name
    is_staging_folder = is_temporary(path.parent) and re.search(r"[._-]", folder) and not _FROM_MKTEMP.fullmatch(folder)
    return is_temporary(path) or bool(is_staging_folder)
