"""Keeps the script's last save from before a non-finite loss, which its own rotation would soon delete."""

import os
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from zrun.core.ipc.events import RankEventKind
from zrun.core.storage import reads
from zrun.formats.script_saves import kept_files
from zrun.formats.script_saves.history import SaveId
from zrun.restart.script_saves.keeping.backups import Backups
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.metrics import recorder_of

_MAX_SAVES: Final = 3
"""The most saves that a process keeps, so that a loss that often overflows cannot fill the disk."""


@dataclass(slots=True)
class _Choice:
    """What is kept from before one run of bad losses. zrun advises going back to the *safe* save."""

    unpreserved_files: set[Path]
    safe_step: int = 0
    safe_files: frozenset[Path] = frozenset()
    safe_backups: list[Path] = field(default_factory=list)
    is_announced: bool = False


def _choose(saves: Mapping[Path, SaveId | None], bad_step: int) -> _Choice:
    """Choose the newest save before `bad_step`, and also the one before it if the newest may hold bad weights.

    Another rank's bad loss shows in this rank's loss only one update later. So if step 101 is bad here, the save of
    step 100 may be bad too. It is kept together with the previous save, to which the user is told to go back.
    """
    earlier_saves = {save for save in saves.values() if save is not None and save.step < bad_step}
    if not earlier_saves:
        return _Choice(set())
    newest_save = max(earlier_saves)
    safe_save = max((save for save in earlier_saves if save.step < bad_step - 1), default=newest_save)
    files = {path for path, save in saves.items() if save in (safe_save, newest_save)}
    return _Choice(files, safe_save.step, frozenset(path for path in files if saves[path] == safe_save))


def _files_to_preserve(destroyed: list[Path], chosen: set[Path], known: Collection[Path]) -> list[Path]:
    """Return the `destroyed` files that are `chosen`, and the unknown ones beside them, which are other ranks'."""
    folders = {path.parent for path in destroyed if path in chosen}
    return [path for path in destroyed if path in chosen or (path.parent in folders and path not in known)]


class LastHealthySave:
    """Does nothing until a file is about to be destroyed while the loss is not finite.

    The save is chosen at that moment, while all its files still exist. Its files are then preserved as each is
    destroyed.
    """

    def __init__(self, rank: RankContext, backups: Backups) -> None:
        self._rank = rank
        self._backups = backups
        self._choices: dict[int, _Choice] = {}
        """The choices so far, by the first step with a bad loss."""
        self._unrecorded: list[tuple[Path, Path]] = []
        """The paths and places of the copies that make room for no write yet."""

    @property
    def is_needed(self) -> bool:
        return recorder_of(self._rank).diverged_at() is not None

    def release(self) -> None:
        """Call once the loss is finite again. Until then the copies have the only good weights, and stay."""
        while self._unrecorded:
            self._backups.record(*self._unrecorded.pop())

    def protect(
        self, paths: Iterable[Path], root: Path, saves: Mapping[Path, SaveId | None], *, in_place: bool
    ) -> None:
        """Preserve those of the `paths` that belong to the last healthy save.

        `paths` are the files that an operation on `root` destroys, and `saves` has the save of each known file.
        """
        bad_step = recorder_of(self._rank).diverged_at()
        if bad_step is None:
            return
        if bad_step not in self._choices:
            if len(self._choices) >= _MAX_SAVES:
                return  # nothing is kept from before this bad loss, and the script deletes its files as without zrun
            self._choices[bad_step] = choice = _choose(saves, bad_step)
            self._report(choice.safe_step, choice.safe_files)

        choice = self._choices[bad_step]
        paths_to_preserve = _files_to_preserve(list(paths), choice.unpreserved_files, known=saves)
        choice.unpreserved_files.difference_update(paths_to_preserve)

        # `keep` tries these folders and these ways of keeping a file in turn. `in_place` says that the script is about
        # to write into the file, which would change a hard link to it too.
        places = kept_files.places(self._backups.folder, Path(f"before-step-{bad_step}"), root.parent)
        means = kept_files.means_against(in_place=in_place)
        try:
            for path in filter(reads.is_file, paths_to_preserve):
                relative_path = path.relative_to(root.parent)
                backup = kept_files.keep(path, [place / relative_path for place in places], *means)
                self._unrecorded.append((path, backup))
                if path in choice.safe_files:
                    choice.safe_backups.append(backup)
                if not choice.is_announced:
                    choice.is_announced = True
                    backup_folder = backup.parents[len(relative_path.parts) - 1]
                    self._rank.warn(f"{root} was saved before the bad loss, so it is preserved in {backup_folder}")
        except OSError as error:
            self._rank.warn(f"{root} was saved before the bad loss, and could not be preserved: {error}")
        if paths_to_preserve:
            # The script is about to destroy the originals, so point the user to the backups from now on.
            self._report(choice.safe_step, choice.safe_backups)

    def _report(self, step: int, files: Collection[Path]) -> None:
        """Tell the agent where the safe save is."""
        if files and self._rank.rank == 0:  # the others have written only their own parts of it
            self._rank.note(RankEventKind.HEALTHY_SAVE, step=step, path=os.path.commonpath(files))
