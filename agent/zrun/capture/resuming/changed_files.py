"""Follows the files that the loop writes and deletes, because a resume takes the variables back but not the files.

This module must not import torch.
"""

from pathlib import Path

from zrun.capture.resuming.files_ahead import FilesAhead
from zrun.capture.resuming.protected_files import ProtectedFiles
from zrun.capture.saving.file_changes import CHANGED, ChangeRecorder
from zrun.formats.script_saves.file_types import Kind
from zrun.restart.script_saves.tracker import Tracker
from zrun.watch.process.file_events import FileEvent


class ChangedFiles:
    """Passes one rank's file operations, which the `Tracker` reports, to three parts."""

    def __init__(self, tracker: Tracker) -> None:
        self.recorder = ChangeRecorder(tracker)
        """Tells later attempts which files the loop has changed."""
        self.protected = ProtectedFiles(tracker)
        """In a restart, keeps those files from being lost in the set-up."""
        self.newer_than_state = FilesAhead(tracker)
        """After a resume, keeps the loop from reading those that are newer than its state."""
        self._tracker = tracker
        tracker.listeners.insert(0, self._on_event)  # to see each file before the existing listeners can act on it

    def _on_event(self, event: FileEvent) -> None:
        if self.newer_than_state.files:
            self.newer_than_state.check(event)
        for path, kind in event.changes():
            if self.protected.paths:
                self.protected.before_change(path)
            self.recorder.before_change(path, is_checkpoint=kind != Kind.OTHER)

    def prepare_resume(self, training_id: str, attempt: int) -> None:
        """Read what earlier attempts have recorded, before the script runs. `attempt` is the last that has trained."""
        all_changes = (entry for entry in self._tracker.entries if entry["event"] == CHANGED)
        changes = [entry for entry in all_changes if entry["training"] == training_id]
        self.newer_than_state.earlier_changes = changes
        self.protected.protect({Path(entry["path"]) for entry in changes}, attempt)

    def end(self) -> None:
        self.recorder.end()
        self.newer_than_state.end()
