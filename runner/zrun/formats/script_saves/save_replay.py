"""Builds a script's saves from the ledger. This module does no I/O.

A save is all that the ranks write between two steps. Each entry of the ledger is a dict with `attempt`, `rank` and one
of these as its `event`:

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

from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Final

from zrun.formats.script_saves.file_types import Holds, Kind
from zrun.formats.script_saves.history import EARLY_FOLDER, EARLY_SAVES_CUT, MISSED, SaveId, path_of, save_of
from zrun.formats.script_saves.ledger import Entry
from zrun.formats.script_saves.saves import OCCASIONAL, FileRoles, Save

# Calling an enum is slow.
_kind_of: Final = cache(Kind)
_holds_of: Final = cache(Holds)


def replay_saves(entries: Sequence[Entry]) -> list[Save]:
    """Return the saves that were made after a first step, oldest first."""
    world_sizes = {entry["attempt"]: entry.get("world_size") for entry in entries if entry["event"] == "stepped"}
    replay = _Replay(world_sizes)
    for entry in entries:
        replay.apply(entry)
    for entry in entries:
        if entry["event"] == MISSED and (save := replay.saves.get(SaveId(entry["attempt"], entry["step"]))):
            save.is_fully_recorded = False
    return sorted(replay.saves.values(), key=lambda save: save.id)


def replay_early_saves(entries: Sequence[Entry]) -> list[Save]:
    """Return the saves of a job that has taken no step, oldest first. Their ids count backward passes, not steps."""
    if any(entry["event"] in ("stepped", "session", EARLY_SAVES_CUT) for entry in entries):
        return []

    replay = _Replay({})
    passes_by_writer: dict[tuple[int, int], int] = {}
    for entry in entries:
        writer = (entry["attempt"], entry["rank"])
        passes_before = passes_by_writer.get(writer, 0)
        passes = entry.get("passes", passes_before)
        passes_by_writer[writer] = passes
        if passes > passes_before:  # the rank has trained on after its last save
            replay.apply(entry | {"event": "continued", "step": passes_before})
        event = "made" if entry["event"] == EARLY_FOLDER else entry["event"]
        if "passes" in entry:
            replay.apply(entry | {"event": event, "step": passes, "setup": False, "save": [entry["attempt"], passes]})
        elif event in ("moved", "removed"):
            replay.apply(entry | {"step": passes})
    return sorted(replay.saves.values(), key=lambda save: save.id)


class _StateFiles:
    """Follows the `state_files` of a save while later ones take its files, in constant time for each."""

    def __init__(self, save: Save) -> None:
        self._save = save
        self._roles = FileRoles(save)
        self._plain_files: set[Path] | None = None
        """Those that are no copy of the best model. They are listed only if such a copy is asked for."""

    def __contains__(self, path: Path) -> bool:
        if not self._roles.may_hold_state(path):
            return False
        if not OCCASIONAL.search(path.name):
            return True
        if self._plain_files is None:
            self._plain_files = set(filter(self._is_plain, self._save.files))
        return not self._plain_files

    def add(self, path: Path) -> None:
        if self._plain_files is not None and self._is_plain(path):
            self._plain_files.add(path)

    def discard(self, path: Path) -> None:
        if self._plain_files:
            self._plain_files.discard(path)

    def _is_plain(self, path: Path) -> bool:
        return self._roles.may_hold_state(path) and not OCCASIONAL.search(path.name)


class _Replay:
    """Builds the saves from the ledger, one entry at a time.

    Each saved file has an *owner*, the save that wrote it last. When the file is overwritten or deleted, it is
    *released*: it leaves its owner's `files`. This is what becomes of the save of step 20:

        entry                         `files`, which it has now   `layout`, which it had when complete   `lost_files`
        step 20 writes a.pt, b.pt     a.pt, b.pt                  a.pt, b.pt
        step 20 removes b.pt          a.pt                        a.pt
        step 30 writes a.pt                                       a.pt                                   a.pt

    A save that has lost a file with training state is damaged.
    """

    def __init__(self, world_sizes: dict[int, int | None]) -> None:
        self.saves: dict[SaveId, Save] = {}
        self._world_sizes = world_sizes
        self._owners: dict[Path, Save] = {}
        self._state_files: dict[Save, _StateFiles] = {}
        """Made when a save first loses a file, and dropped if it is outdated."""
        self._loaded: dict[int, dict[Path, SaveId | None]] = {}
        """attempt -> each file that it has resumed from -> that file's save. Kept until its first step."""

    def apply(self, entry: Entry) -> None:
        # This is the id of the save to which the operation would belong. No such save need exist.
        current = SaveId(entry["attempt"], entry.get("step", 0))
        is_in_training = bool(current.step) and not entry.get("setup")
        match entry["event"]:
            case "written" | "made" if is_in_training:
                self._add(entry, current)
            case "written":  # in the set-up, which makes no save but may damage one
                self._overwrite_in_set_up(entry, current)
            case "removed":
                self._remove(entry, current)
            case "moved":
                self._move(entry, current)
            case "resumed" if "path" in entry:
                self._loaded.setdefault(current.attempt, {})[path_of(entry["path"])] = save_of(entry)
            case "stepped":
                self._loaded.pop(current.attempt, None)
            case "continued" if current in self.saves:
                self.saves[current].continued_ranks.add(entry["rank"])

    def _add(self, entry: Entry, current: SaveId) -> None:
        """Add a file that was written, or a folder that was made, to the save of the current step."""
        if (save := self.saves.get(current)) is None:
            save = Save(current, world_size=self._world_sizes.get(current.attempt))
            self.saves[current] = save
        self._state_files.pop(save, None)
        save.writer_ranks.add(entry["rank"])
        path = path_of(entry["path"])
        if entry["event"] == "made":
            save.created_folders.add(path)
            save.created_paths.add(path)
            return

        self._release(path, by=save)
        self._owners[path] = save
        save.files[path] = _kind_of(entry["kind"])
        save.layout.add(path)
        if entry.get("holds") is not None:  # zrun has seen whether it has weights or an optimizer's state
            save.contents_by_file[path] = _holds_of(entry["holds"])
        if not entry.get("save"):  # it may have been written in the background, with another step's weights
            save.is_foreground = False
        if entry.get("new"):
            save.created_paths.add(path)

    def _overwrite_in_set_up(self, entry: Entry, current: SaveId) -> None:
        """Release a file that is overwritten before the first step.

        The exception is a script that loads a save and at once writes it again. The file is then still that save's.
        """
        path = path_of(entry["path"])
        owner = self._owners.get(path)
        if owner is not None and owner.id != save_of(entry):
            self._release(path, by=self.saves.get(current))

    def _remove(self, entry: Entry, current: SaveId) -> None:
        path = path_of(entry["path"])
        owner = self._owners.get(path)
        if owner is None:
            return

        # Say that a restarted script loads model.pt, and then deletes the save's eval.pt unread. It has resumed without
        # that file, so the save does not need it.
        loaded = self._loaded.get(current.attempt, {})
        is_unneeded = owner.id in loaded.values() and path not in loaded
        # A release by the owner itself does not damage it.
        self._release(path, by=owner if is_unneeded else self.saves.get(current))

    def _move(self, entry: Entry, current: SaveId) -> None:
        """Follow a rename. The file stays with its save, and any file that it overwrites is released."""
        source = path_of(entry["path"])
        owner = self._owners.get(source)
        if owner is None:
            return

        target = path_of(entry["target"])
        self._release(target, by=self.saves.get(current))
        self._owners[target] = self._owners.pop(source)
        owner.files[target] = owner.files.pop(source)
        if owner.contents_by_file.get(source) or owner.contents_by_file.get(target):
            self._state_files.pop(owner, None)  # the checkpoint may be in another folder now
        if source in owner.contents_by_file:
            owner.contents_by_file[target] = owner.contents_by_file.pop(source)
        if (state_files := self._state_files.get(owner)) is not None:
            state_files.discard(source)
            state_files.add(target)

        if owner.id == current:  # the save is still under way, and gives a file its final name
            owner.layout.discard(source)
            owner.layout.add(target)
            if entry.get("new"):
                owner.created_paths.add(target)

    def _release(self, path: Path, by: Save | None) -> None:
        """Take the file from its owner. `by` is the save that replaces or deletes it, or None outside any save."""
        owner = self._owners.pop(path, None)
        if owner is None:
            return
        if owner is by:
            owner.layout.discard(path)  # as if the save had never written it
        elif path in self._find_state_files(owner):  # it held training state, unlike a log or a plot
            owner.lost_files.add(path)
        del owner.files[path]
        if (state_files := self._state_files.get(owner)) is not None:
            state_files.discard(path)

    def _find_state_files(self, save: Save) -> _StateFiles:
        if save not in self._state_files:
            self._state_files[save] = _StateFiles(save)
        return self._state_files[save]
