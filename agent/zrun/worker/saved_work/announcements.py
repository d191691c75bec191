"""Tells the agent when a save of the script's own is on disk, and when the next one is due."""

import atexit
import os
import signal
import time
from pathlib import Path

from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Flag
from zrun.worker.guard import Guard
from zrun.worker.rank import sigterm
from zrun.worker.rank.context import RankContext
from zrun.worker.saved_work import latest, saves, shield
from zrun.worker.saved_work.ledger import Entry, Ledger


def announce(rank: RankContext, step: int, path: str | Path, next_s: float = 0.0) -> None:
    """A preemption may wait `next_s` for the next save, unless zrun or the script's handler can save at once."""
    if rank.rank == 0 and rank.heartbeat is not None:
        obeys = rank.heartbeat.has_flag(Flag.SESSION)
        next_s = 0.0 if obeys or sigterm.scripts_handler(signal.SIGTERM) else next_s
        place = str(path if "://" in str(path) else Path(path).absolute())
        rank.note(RankEventKind.SCRIPT_SAVED, step=step, path=place, seconds=next_s, obeys=obeys)


class Announcer:
    """Follows rank 0's ledger, and announces a save that the training thread has written once training has continued.

    A script that ends or is stopped may not get that far. Its last save is checked at its exit, as by a restart.
    """

    def __init__(self, rank: RankContext, ledger: Ledger) -> None:
        self._rank, self._ledger = rank, ledger
        self._entries: list[Entry] = []
        """Since the last finished save."""
        self._saved_at = time.monotonic()
        guard = Guard("the report of the script's saves", rank.warn)
        ledger.listeners.append(guard.wrap(self._follow))
        atexit.register(guard.wrap(self._at_exit))

    def _follow(self, entry: Entry) -> None:
        if entry["event"] == "stepped":
            self._saved_at = time.monotonic()
        self._entries.append(entry)
        if entry["event"] != "continued":
            return
        found = saves.replay(self._entries)
        self._entries = [one for one in self._entries if one.get("step", 0) > entry["step"]]
        for save in found:
            if save.finished and save.foreground and save.state_files and not self._rank.announces_saves:
                before, self._saved_at = self._saved_at, time.monotonic()
                announce(self._rank, save.id.step, os.path.commonpath(save.state_files), self._saved_at - before)

    def _at_exit(self) -> None:
        if not self._rank.child and saves.replay(self._entries):
            newest = latest.newest_complete(saves.replay(shield.without_undone(self._ledger.read())))
            if newest is not None and newest.attempt == self._rank.attempt:
                announce(self._rank, newest.step, newest.path)
