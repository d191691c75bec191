"""Protects the files that the loop has written from the set-up of a restart.

A set-up may begin with `shutil.rmtree("out")`, although the resumed loop will not write the earlier epochs' results
again. So such files are copied first, and put back. A log is cut to the size that it had when zrun saved its state,
since the resumed loop writes the later lines again.

This module must not import torch.
"""

import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from zrun.capture.saving.logs import LOG, open_files
from zrun.formats.script_saves import kept_files
from zrun.restart.script_saves.tracker import Tracker


class ProtectedFiles:
    """From `protect` to `set_up_ended`, copies each of its `paths` before the script changes it."""

    def __init__(self, tracker: Tracker) -> None:
        self.paths: set[Path] = set()
        self._tracker = tracker
        self._attempt = 0
        self._copies: dict[Path, Path] = {}
        """The path of each preserved file's copy, by the original's path."""

    def protect(self, changed: set[Path], attempt: int) -> None:
        """Protect the files that the loop has `changed`, and its logs. `attempt` is the last that has trained."""
        self._attempt = attempt
        rank = self._tracker.rank.rank
        logs = [entry for entry in self._tracker.entries if entry["event"] == LOG and entry["rank"] == rank]
        self.paths = changed | {Path(entry["path"]).resolve() for entry in logs}

    def before_change(self, root: Path) -> None:
        """Copy the protected files at or below `root`, which is about to change."""
        for path in [protected for protected in self.paths if f"{protected}/".startswith(f"{root}/")]:
            for file in kept_files.files_of(path):
                # The loop may have deleted the file. After any other failure, it is not put back either. The tracker
                # may still back it up, but says nothing if that fails for a log.
                with suppress(OSError):
                    self._copies[file] = self._tracker.preserve(file, self._attempt)

    def set_up_ended(self) -> None:
        self.paths = set()

    def put_back(self, log_sizes: Mapping[str, int]) -> None:
        """Restore the files that the set-up has replaced or deleted.

        Call once the resume is certain. `log_sizes` has each log's size at the save.
        """
        sizes = {Path(name).resolve(): size for name, size in log_sizes.items()}
        # The set-up may have reopened a file. Flush what it has buffered, or that would land in the restored content.
        # Afterwards, it continues at the restored file's end.
        writers = [buffer for buffer, name in open_files().items() if Path(name).resolve() in self._copies]
        for buffer in writers:
            buffer.flush()
        with self._tracker.paused():
            for path, copy in self._copies.items():
                kept_files.copy_back(copy, path, sizes.get(path, sys.maxsize))
        for buffer in writers:
            buffer.seek(0, os.SEEK_END)
