"""Warns of a rotation that deletes the script's newest save and keeps older ones, as one that sorts names as text."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from zrun.core.storage import reads
from zrun.formats.script_saves import history
from zrun.formats.script_saves.file_types import Kind
from zrun.formats.script_saves.history import Files, SaveId
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.formats.script_saves.saves import pattern
from zrun.watch.rank.context import RankContext

_WARNED: Final = "newest-save-deleted"
"""A ledger event: the job has had its warning."""


class RotationWarning:
    """Listens to the ledger. It waits until the training continues, since a script may be deleting all its saves."""

    def __init__(self, rank: RankContext, ledger: Ledger, entries: Sequence[Entry], earlier: Files) -> None:
        self._rank = rank
        self._ledger = ledger
        self._is_due = all(entry["event"] != _WARNED for entry in entries)
        self._saves = {path: file.save for path, file in earlier.items() if file.save and file.kind is Kind.STATE}
        """The files with state that exist, each with its save."""
        self._newest: SaveId | None = None
        """This attempt's newest save."""
        self._deleted: tuple[Path, SaveId] | None = None

    def on_ledger_entry(self, entry: Entry) -> None:
        if not self._is_due or self._rank.rank != 0:
            return
        match entry["event"]:
            case "written" if entry["kind"] == Kind.STATE and not entry["setup"] and (save := history.save_of(entry)):
                self._saves[Path(entry["path"])] = save
                self._newest = max(save, self._newest or save)
            case "moved" if (save := self._saves.pop(Path(entry["path"]), None)) is not None:
                self._saves[Path(entry["target"])] = save
            case "removed" if (save := self._saves.pop(Path(entry["path"]), None)) and save == self._newest:
                self._deleted = (Path(entry["path"]), save)
            case "continued" if self._deleted is not None:
                path, save = self._deleted
                self._deleted = None
                self._warn_if_older_stays(path, save)

    def _warn_if_older_stays(self, deleted: Path, deleted_save: SaveId) -> None:
        if deleted_save in self._saves.values():  # the script has only deleted a part, or one of two copies
            return
        # A file of another series, such as the best model, is kept on purpose.
        older = (
            path for path, save in self._saves.items() if save < deleted_save and pattern(path) == pattern(deleted)
        )
        if (kept := next(filter(reads.exists, older), None)) is not None:
            self._is_due = False
            self._ledger.append(_WARNED)
            self._rank.warn(
                f"the script has deleted its newest save, {deleted} of step {deleted_save.step}, and kept older ones "
                f"such as {kept}. A restart may go back that far, so check how the script numbers and prunes its saves"
            )
