"""Puts back the saves that a restarted set-up has removed, once zrun has restored a state that may refer to them.

Say that a script clears its output folder at each start. After a restart, that deletes the best checkpoint, which the
restored Trainer will load at its end. So zrun keeps such files in its *store* of preserved files, and notes them in the
ledger.
"""

import os
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path
from typing import Final

from zrun.formats.script_saves import history, kept_files
from zrun.formats.script_saves.history import Files, SavedFile
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.watch.rank.context import RankContext

NOT_PRESERVED: Final = "checkpoint-not-preserved"
_KEPT: Final = "set-up-removed"
"""A ledger event. The set-up has removed the file `path` of the save of `saved_step`. It is now kept at `place`."""


class RemovedSaves:
    """Remembers the files that one rank's set-up removes, in a job that has trained under Trainer or Lightning.

    1. The script is about to remove a file of a save. zrun's file tracker preserves it in the store.
    2. `record_kept_file` writes that to the ledger, so that a later attempt finds the file if this one is killed.
    3. Once zrun has restored its state, `put_back` moves the files back. Without a restore, they stay in the store.

    `entries` are those that earlier attempts have written to the ledger.
    """

    def __init__(self, rank: RankContext, ledger: Ledger, entries: Sequence[Entry]) -> None:
        # A "training" entry records a call of `train()` or `fit()`.
        self.is_watching = any(entry["event"] == "training" for entry in entries)
        """Whether removed files are to be kept. It turns False once the set-up is over."""
        self._rank = rank
        self._ledger = ledger
        self._earlier_entries = entries
        self._kept_in_this_attempt: set[Path] = set()

        # A "stepped" entry records an attempt's first step.
        last_trained_attempt = max((entry["attempt"] for entry in entries if entry["event"] == "stepped"), default=0)
        # An attempt that ended before its first step may have left files in the store, so take those over. It may have
        # had more ranks, whose files the modulo divides among the present ones.
        self._kept_entries = [
            entry
            for entry in entries
            if entry["event"] == _KEPT
            and entry["attempt"] > last_trained_attempt
            and entry["rank"] % rank.world_size == rank.rank
        ]

    def has_kept_file(self, path: Path) -> bool:
        """Whether this attempt has kept the file. The removal of a tree is reported again for each of its files."""
        return path in self._kept_in_this_attempt

    def find_neighbour(self, path: Path) -> SavedFile | None:
        """Return a known file of the save in whose folder `path` lies, if any.

        The ledger may list `checkpoint-500/model.safetensors`, but not `checkpoint-500/tokenizer.json`. The caller then
        gives the latter the attempt and the step of the former.
        """
        folders = self._save_folders
        return next((folders[folder] for folder in path.parents if folder in folders), None)

    @cached_property
    def _save_folders(self) -> Files:
        """For each folder that a save has made, one of that save's files."""
        new_folders = {Path(entry["path"]) for entry in self._earlier_entries if entry["event"] == "made"}
        files = history.checkpoints(history.existing_saved_files(self._earlier_entries))
        return {path.parent: file for path, file in files.items() if path.parent in new_folders}

    def record_kept_file(self, path: Path, place: Path, file: SavedFile) -> None:
        """Record that the file at `path` is now preserved at `place` in the store."""
        fields = {"path": str(path), "place": str(place), "saved_step": file.step}
        self._kept_in_this_attempt.add(path)
        self._ledger.append(_KEPT, **fields)
        self._kept_entries.append({"attempt": self._rank.attempt, **fields})

    def put_back(self, step: int) -> list[Path]:
        """Put back the saves up to the restored `step`, and return their files. The training makes later ones again."""
        self.is_watching = False
        restored_paths = []
        while self._kept_entries:
            entry = self._kept_entries.pop()
            if entry["saved_step"] <= step and self._move_back(Path(entry["place"]), Path(entry["path"])):
                self._ledger.append(history.PUT_BACK, path=entry["path"], removed_in=entry["attempt"])
                restored_paths.append(Path(entry["path"]))

        if restored_paths:
            folder = os.path.commonpath([path.parent for path in restored_paths])
            self._rank.report_change(f"the saves that the script's set-up had removed are back in {folder}")
        return restored_paths

    def _move_back(self, place: Path, path: Path) -> bool:
        if os.path.lexists(path):  # another rank was first, or the set-up has written it again
            return False
        try:
            # Try to move the file from `place` to `path`, and else copy it.
            kept_files.keep(place, [path], kept_files.move, kept_files.copy)
            place.unlink(missing_ok=True)
        except OSError as error:
            self._rank.report_risk(
                NOT_PRESERVED,
                f"the script's set-up has removed {path}, and zrun could not put it back: {error}",
                f"Copy it from {place} before the script needs it.",
            )
            return False
        return True
