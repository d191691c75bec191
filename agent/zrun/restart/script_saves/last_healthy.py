"""Keeps the script's last save from before a non-finite loss, which its own rotation would soon delete."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from zrun.formats.script_saves import kept_files
from zrun.formats.script_saves.history import SaveId
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.metrics import recorder_of

_MAX_SAVES: Final = 3
"""Per process, so that a loss that often overflows cannot fill the disk."""


class LastHealthySave:
    """Does nothing until a file is about to be destroyed while the loss is not finite.

    The save is chosen at that moment, while all its files still exist. Its files are then preserved as each is
    destroyed, with the unknown files beside them, which other ranks have written.
    """

    def __init__(self, rank: RankContext, backup_dir: Path) -> None:
        self._rank = rank
        self._backup_dir = backup_dir
        self._chosen: dict[int, set[Path]] = {}
        """By the first step with a bad loss: the files of the save that have not been preserved yet."""
        self._announced: set[int] = set()

    @property
    def is_needed(self) -> bool:
        return recorder_of(self._rank).diverged_at() is not None

    def protect(
        self, paths: Iterable[Path], root: Path, saves: Mapping[Path, SaveId | None], *, in_place: bool
    ) -> None:
        """`paths` are the files that an operation on `root` destroys, and `saves` has the save of each known file."""
        step = recorder_of(self._rank).diverged_at()
        if step is None or (step not in self._chosen and len(self._chosen) >= _MAX_SAVES):
            return
        if step not in self._chosen:
            newest = max((save for save in saves.values() if save is not None and save.step < step), default=None)
            self._chosen[step] = {path for path, save in saves.items() if save is not None and save == newest}
        files = self._chosen[step]
        paths = list(paths)
        folders = {path.parent for path in paths if path in files}
        doomed = [path for path in paths if path in files or (path.parent in folders and path not in saves)]
        files.difference_update(doomed)
        places = kept_files.places(self._backup_dir, Path(f"before-step-{step}"), root.parent)
        means = kept_files.means_against(in_place=in_place)
        try:
            for path in filter(Path.is_file, doomed):
                inside = path.relative_to(root.parent)
                backup = kept_files.keep(path, [place / inside for place in places], *means)
                if step not in self._announced:
                    self._announced.add(step)
                    kept = backup.parents[len(inside.parts) - 1]
                    self._rank.warn(f"{root} is the last save before step {step}, so it is preserved in {kept}")
        except OSError as error:
            self._rank.warn(f"{root} is the last save before step {step}, and could not be preserved: {error}")
