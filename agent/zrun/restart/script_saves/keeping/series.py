"""Tells the series of checkpoints from which a script has resumed from its other saves. It does no I/O.

A *series* is the files whose paths differ only in their numbers, such as `out/step-N/model.pt`. Say that a script has
loaded `out/last.pt`. It is then expected to replace that file, but not `out/best.pt` or those in `out/best/`.

A script under Session, Trainer or Lightning need not load anything. It is expected to replace its framework's
checkpoints, and the series that it has pruned before.
"""

from collections import defaultdict
from collections.abc import Collection, Sequence
from pathlib import Path

from zrun.formats.script_saves.file_types import Kind, is_temporary
from zrun.formats.script_saves.history import Files, SavedFile, SaveId
from zrun.formats.script_saves.ledger import Entry
from zrun.formats.script_saves.saves import TENSOR_FORMATS, pattern


def may_hold_training(path: Path, file: SavedFile) -> bool:
    """False for a log, and for a file in which zrun has seen neither weights nor an optimizer's state."""
    is_unknown = file.holds is None or path.suffix in TENSOR_FORMATS  # a merged adapter goes unrecognized
    return bool(file.kind) and (bool(file.holds) or (file.kind is Kind.STATE and is_unknown))


def find_rotating(files: Files, checkpoints: Collection[Path], deleted: Collection[Path]) -> set[Path]:
    """Return the `files` that are or lie in a framework's `checkpoints`, or are of the series of a `deleted` file."""
    pruned_patterns = {pattern(path) for path in deleted if path not in files}
    return {
        path
        for path in files
        if pattern(path) in pruned_patterns or any(root in checkpoints for root in (path, *path.parents))
    }


class OtherSaves:
    """The `files` of the earlier attempts that belong to no series of the `loaded` ones.

    The `job_folders`, such as the working directory, belong to no single save.
    """

    def __init__(
        self, files: Files, loaded: Collection[Path], entries: Sequence[Entry], job_folders: Collection[Path]
    ) -> None:
        # If the script has earlier renamed last.pt to previous.pt, those two are one series.
        names = set(map(str, loaded))
        names |= {entry["target"] for entry in entries if entry["event"] == "moved" and entry["path"] in names}
        self._loaded_patterns = set(map(pattern, names))
        self.files = {
            path: file
            for path, file in files.items()
            if may_hold_training(path, file) and not self.is_loaded(path) and not is_temporary(path)
        }

        common_folders = {pattern(folder) for path in (*loaded, *job_folders) for folder in (path, *path.parents)}
        self.folders = {path.parent for path in self.files if pattern(path.parent) not in common_folders}
        """The folders that these saves have to themselves. Their other files, such as config.json, belong to them."""

        self._saves_by_pattern: defaultdict[str, set[SaveId]] = defaultdict(set)
        for path, file in self.files.items():
            self._saves_by_pattern[pattern(path)].add(SaveId(file.attempt, file.step))
        self._newest_by_pattern = {name: max(saves) for name, saves in self._saves_by_pattern.items()}

    def is_loaded(self, path: Path) -> bool:
        return pattern(path) in self._loaded_patterns

    def is_rotated(self, path: Path, continued_patterns: Collection[str]) -> bool:
        """Whether the file is one of several in its series, and a later one exists, so that it is merely pruned.

        This attempt has added files to the series with the `continued_patterns`.
        """
        name = pattern(path)
        if (file := self.files.get(path)) is None or len(self._saves_by_pattern[name]) < 2:
            return False
        return name in continued_patterns or SaveId(file.attempt, file.step) < self._newest_by_pattern[name]
