"""Notices that two of the script's process groups train at the same time.

zrun's records tell saves apart by step and rank, which such groups have in common. So a restart must not rely on them.
"""

import fcntl
import os
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.formats.script_saves.history import CONCURRENT_GROUPS
from zrun.formats.script_saves.ledger import Ledger
from zrun.watch.guard import Guard
from zrun.watch.rank.context import RankContext

_WARNING: Final = (
    "several process groups train at the same time. zrun looks for hangs only in the oldest, and cannot tell their "
    "checkpoints apart, so after a restart each group must find its own, and its resume is not checked"
)


class TrainingLock:
    """A group's rank 0 holds this from its first step until it leaves the group or exits. Its forks do not."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._descriptor: int | None = None
        rank.step_listeners.append(self._take)

    def _take(self, _step: int) -> None:
        rank = self._rank
        rank.step_listeners.remove(self._take)
        with Guard("the search for other groups that train", rank.warn):
            self._descriptor = os.open(Path(env.get(env.SHM_DIR), "training"), os.O_RDWR | os.O_CREAT, 0o600)
            try:
                fcntl.lockf(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except (BlockingIOError, PermissionError):
                ledger = Ledger(Path(env.get(env.ATTEMPT_DIR)).parent, rank.attempt, rank.rank, rank.warn)
                ledger.append(CONCURRENT_GROUPS)
                rank.warn(_WARNING)

    def release(self) -> None:
        if self._take in self._rank.step_listeners:
            self._rank.step_listeners.remove(self._take)
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None
