"""Finds the complete save of a script that hangs before its next step, as in a barrier after `torch.save`.

The script may only be pausing between two files of that save. So the agent keeps the result to itself until the attempt
is over, and the script's next file or step withdraws it.
"""

import threading
from contextlib import suppress
from typing import Final

from zrun.core.guard import Guard
from zrun.core.ipc.events import RankEventKind
from zrun.formats.script_saves.save_replay import replay_saves
from zrun.restart.script_saves import held_files, latest
from zrun.restart.script_saves.announcements.judge import SaveJudge
from zrun.restart.script_saves.tracker import Tracker
from zrun.watch.rank.context import RankContext

_WAIT_S: Final = 0.2
"""The agent is waiting for the rank's stacks. On slow storage, the check goes on in the background after this time."""


class StallCheck:
    """Makes a restart's choice among the saves, from the ledger and the disk. It runs on rank 0."""

    def __init__(self, rank: RankContext, tracker: Tracker, judge: SaveJudge) -> None:
        self._rank = rank
        self._tracker = tracker
        self._judge = judge
        self._guard = Guard("the search for a stalled script's save", rank.warn)
        self._thread: threading.Thread | None = None
        self._is_outdated = False
        self._has_announced = False

    def run(self) -> None:
        if self._has_announced or (self._thread is not None and self._thread.is_alive()):
            return
        self._is_outdated = False
        self._thread = threading.Thread(target=self._guard.wrap(self._check), name="zrun-saves", daemon=True)
        with suppress(RuntimeError):  # no thread can start while Python exits
            self._thread.start()
            self._thread.join(_WAIT_S)

    def withdraw(self) -> None:
        """Call for each new entry in the ledger."""
        self._is_outdated = True
        if self._has_announced:
            self._has_announced = False
            self._rank.note(RankEventKind.SAVE_FOUND)

    def _check(self) -> None:
        with self._tracker.paused(), suppress(OSError):
            newest = latest.newest_complete(replay_saves(held_files.without_undone(self._tracker.ledger.read())))
            if newest is not None and newest.attempt == self._rank.attempt:
                self._judge.announce_found(newest)
                self._has_announced = True
        if self._is_outdated:  # the script has gone on during the check
            self.withdraw()
