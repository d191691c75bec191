"""Notices that a script without a torch optimizer, such as Keras's `fit`, may have resumed by itself."""

import os
from typing import Final

from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.restart.script_saves.own_files import is_the_scripts
from zrun.watch.process.file_events import FileEvent, Operation
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

_WRITTEN: Final = "written-uncounted"
"""An event in the job's log of saves: the script has written `path` after a backward pass, but before any step."""
_MAX_FILES: Final = 1000


class UncountedSaves:
    """Such a script takes no step that zrun could count, and may save in a format that zrun does not know.

    This records all files that it writes after its first backward pass. A restart that reads one of them before its
    own first backward pass may have resumed, and is not said to have started over. See early_saves.py for those that
    count as saves.
    """

    def __init__(self, rank: RankContext, ledger: Ledger, entries: list[Entry]) -> None:
        self.were_read = False
        self._ledger = ledger
        self._training = training_of(rank)
        self._earlier = {entry["path"] for entry in entries if entry["event"] == _WRITTEN}
        self._names = set(map(os.path.basename, self._earlier))
        """The names of those files. Most reads have another name, so their paths need not be resolved."""
        self._written: set[str] = set()

    def on_event(self, event: FileEvent) -> None:
        if self._training.step:
            return
        # Early passes are backward passes before any counted step.
        if self._training.protection_reporter.has_early_passes:
            if event.operation in {Operation.WRITE, Operation.MOVE}:
                self._record(str(event.target or event.path))
        elif event.operation is Operation.READ and os.path.basename(event.name) in self._names:  # noqa: PTH119 - a str
            self.were_read |= str(event.path) in self._earlier

    def _record(self, path: str) -> None:
        if path not in self._written and len(self._written) < _MAX_FILES and is_the_scripts(path):
            self._written.add(path)
            self._ledger.append(_WRITTEN, path=path)
