"""Records which files the loop writes and deletes, because a resume takes the variables back but not the files.

Say that zrun's latest *state*, a snapshot or a checkpoint, is of step 100, and the loop rewrites `best.json` at step
120. After a resume, that file is newer than the variables.

The records go into the ledger. This module must not import torch.
"""

from pathlib import Path
from typing import Final

from zrun.core.storage import reads
from zrun.restart.script_saves.own_files import is_the_scripts
from zrun.restart.script_saves.tracker import Tracker
from zrun.watch.steps.training import training_of

CHANGED: Final = "loop-file"
"""A ledger event: the loop has changed the file `path` when `at` steps were complete.

`after` is the step of the latest state before the change, and `existed` tells whether the file was there before.
Releases up to 0.4.0 have also recorded log files, whose `at` is None.
"""
_MAX_FILES: Final = 256
"""After this many files between two states, only checkpoints are recorded. A resume is unaware of the other changes."""


class ChangeRecorder:
    """From `begin` to `end`, records the first change of each file after each of zrun's states."""

    def __init__(self, tracker: Tracker) -> None:
        self._tracker = tracker
        self._training = training_of(tracker.rank)
        self._training_id: str | None = None
        """The id of the training whose changes are being recorded."""
        self._state_step = 0
        self._recorded: set[Path] = set()
        """The files whose change has been recorded since the latest state."""

    def begin(self, training_id: str) -> None:
        self._training_id = training_id
        self.state_taken()

    def state_taken(self) -> None:
        self._state_step = self._training.step
        self._recorded.clear()

    def end(self) -> None:
        self._training_id = None

    def before_change(self, path: Path, *, is_checkpoint: bool) -> None:
        if self._training_id is None or path in self._recorded:
            return
        has_room = is_checkpoint or len(self._recorded) < _MAX_FILES
        if has_room and is_the_scripts(str(path)):  # not a file of zrun, of a cache or of the system
            self._recorded.add(path)
            steps = {"after": self._state_step, "at": self._training.step}
            self._tracker.ledger.append(
                CHANGED, training=self._training_id, path=str(path), existed=_existed(path), **steps
            )


def _existed(path: Path) -> bool:
    try:
        return reads.exists(path)
    except OSError:  # raising would lose this record and all later ones, while the answer only decides about a warning
        return True
