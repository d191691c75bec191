"""Notices that a new job's script has begun with a checkpoint from before the job. This only words messages."""

import os
from collections import deque
from pathlib import Path
from typing import Final

from zrun.formats.script_saves import file_types, saves
from zrun.formats.script_saves.file_types import Kind
from zrun.restart.script_saves.resumption.shell import Resumption
from zrun.watch.process.file_events import FileEvent, Operation

_MAX_FILES: Final = 256


class OriginFinder:
    """Collects the state files that the script reads before its first step, while the job has no checkpoint.

    Most are pretrained weights or data. The origin is the one that the script's own saves turn out to be named like.
    """

    def __init__(self, resumption: Resumption) -> None:
        self.path = ""
        self._resumption = resumption
        self._reads: list[Path] = []
        self._writes: deque[Path] = deque(maxlen=_MAX_FILES)

    def on_event(self, event: FileEvent) -> None:
        if self._resumption.has_taken_step or self._resumption.checkpoints or len(self._reads) >= _MAX_FILES:
            return

        if event.operation is not Operation.READ:
            self._writes.extend(path for path, kind in event.changes() if kind is Kind.STATE)
        elif file_types.kind_of_name(Path(event.name)) is Kind.STATE:
            # A script may pass its initial weights to its ranks in a file, or try to open one that is not there.
            is_older = event.path not in self._writes and os.access(event.path, os.R_OK)
            if is_older:
                self._reads.append(event.path)

    def compare_with(self, save: saves.Save) -> None:
        """Set `path` to the last file that the set-up has read and that is named like a file of `save`."""
        patterns = set(map(saves.pattern, save.state_files))
        for path in self._reads:
            if saves.pattern(path) in patterns:
                self.path = str(path)
