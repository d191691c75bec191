"""Warns if the *prologue* writes a file. That is the start of an epoch, up to the loop that takes the steps.

A resume runs the prologue again with later weights, and is refused if that would replace a file.
"""

import os
import sys
from pathlib import Path

from zrun.capture.script.nest import Nest
from zrun.restart.script_saves.own_files import is_the_scripts
from zrun.restart.script_saves.tracker import Tracker
from zrun.watch.process.file_events import FileEvent


class PrologueWatch:
    """Finds out while the job is healthy that a resume would be refused.

    That is only a warning, because the prologue of another epoch may write nothing.
    """

    def __init__(self, tracker: Tracker, nest: Nest) -> None:
        self._tracker = tracker
        self._nest = nest
        self._written: Path | None = None
        tracker.listeners.append(self._on_event)

    def _on_event(self, event: FileEvent) -> None:
        for path, _ in event.changes():
            if is_the_scripts(str(path)) and self._nest.is_in_prologue(sys._getframe()):  # noqa: SLF001 - documented
                self._written = path

    def report(self) -> None:
        """Warn if the prologue has written a file. Call it after a step, when a temporary file is gone."""
        path = self._written
        self._written = None
        if path is not None and os.path.exists(path):  # noqa: PTH110 - a warning is not worth an error
            self.end()
            finding = f"the start of an epoch has written {path}"
            self._tracker.rank.warn(
                f"{finding}, so zrun would refuse a resume in this epoch; write it at the epoch's end"
            )

    def end(self) -> None:
        if self._on_event in self._tracker.listeners:
            self._tracker.listeners.remove(self._on_event)
