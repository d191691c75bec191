"""Notices that two of the script's process groups run at the same time, and that both save.

Say that a sweep trains two models at once, and rank 0 of each saves at step 100. The ledger tells saves apart only by
step and rank. So a restart must not rely on it.
"""

import fcntl
import os
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.hooks.patches import is_on
from zrun.formats.script_saves.file_types import Kind
from zrun.formats.script_saves.history import CONCURRENT_GROUPS
from zrun.formats.script_saves.ledger import Entry

if TYPE_CHECKING:
    from zrun.restart.script_saves.tracker import Tracker

_WARNING: Final = (
    "several process groups train at the same time. zrun looks for hangs only in the oldest, and cannot tell their "
    "checkpoints apart, so after a restart each group must find its own, and its resume is not checked"
)


class SaverLock:
    """Detects that a rank with the same number saves in another group.

    A rank locks a file for its number from its first save until it leaves its group or exits. Its forks do not inherit
    the lock. The file holds the time of the last save, which reveals a group that has saved beside this one and has
    ended since.
    """

    def __init__(self, tracker: "Tracker") -> None:
        self._tracker = tracker
        self._guard = Guard("the search for other groups that save", tracker.rank.warn)
        self._joined_ns = time.monotonic_ns()
        self._descriptor: int | None = None
        tracker.ledger.listeners.append(self._on_entry)

    def _on_entry(self, entry: Entry) -> None:
        """If the script has written training state after its set-up, take the lock and note the time."""
        if entry["event"] != "written" or entry["kind"] != Kind.STATE or entry["setup"]:
            return
        tracker = self._tracker
        with self._guard, tracker.paused():
            if self._descriptor is None:
                path = Path(env.get(env.SHM_DIR), f"saver-{tracker.rank.rank}")
                self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
                if not self._lock_as_only_saver(self._descriptor):
                    tracker.ledger.append(CONCURRENT_GROUPS)
                    tracker.rank.warn(_WARNING)
            os.pwrite(self._descriptor, time.monotonic_ns().to_bytes(8, "big"), 0)

    def _lock_as_only_saver(self, descriptor: int) -> bool:
        """Return whether this group is the only one that saves."""
        try:
            fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except (BlockingIOError, PermissionError):
            return False  # a rank of another group holds the lock
        # The last save must be from before this rank joined its group. A new, empty file reads as time 0.
        return int.from_bytes(os.pread(descriptor, 8, 0), "big") < self._joined_ns

    def release(self) -> None:
        self._tracker.ledger.listeners.remove(self._on_entry)
        if self._descriptor is not None:
            os.close(self._descriptor)


def follow_saves() -> SaverLock | None:
    """Begin to check whether another group saves at the same time, if the script's saves are tracked."""
    if not is_on("checkpoint-tracking"):
        return None
    from zrun.restart.script_saves import hooks

    tracker = hooks.current()
    return None if tracker is None else SaverLock(tracker)
