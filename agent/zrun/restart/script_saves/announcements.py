"""Tells the agent when a save of the script's own is on disk, and the user whether a restart can resume from it."""

import atexit
import os
import signal
import time
from pathlib import Path

from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Flag
from zrun.formats.script_saves import file_types, saves
from zrun.formats.script_saves.ledger import Entry
from zrun.restart.script_saves import latest, shield
from zrun.restart.script_saves.tracker import FinishedSaves, Tracker
from zrun.watch.guard import Guard
from zrun.watch.rank import sigterm
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of


def announce(rank: RankContext, step: int, path: str | Path, next_s: float = 0.0, *, resumable: bool = True) -> None:
    """A preemption may wait `next_s` for the next save, unless zrun or the script's handler can save at once."""
    if rank.rank == 0 and rank.heartbeat is not None:
        obeys = rank.heartbeat.has_flag(Flag.STOPS_AT_STEP)
        next_s = 0.0 if obeys or sigterm.scripts_handler(signal.SIGTERM) else next_s
        place = str(path if "://" in str(path) else Path(path).absolute())
        rank.note(RankEventKind.SCRIPT_SAVED, step=step, path=place, seconds=next_s, obeys=obeys, resumable=resumable)


class Announcer:
    """Follows rank 0's ledger, and announces a save that the training thread has written once training has continued.

    It announces what a restart would use, so it passes over a save that holds less than an earlier one, such as a copy
    of the best model. A script that ends or is stopped may not get that far. Its last save is checked at its exit, as
    by a restart.
    """

    def __init__(self, rank: RankContext, tracker: Tracker) -> None:
        self._rank = rank
        self._tracker = tracker
        self._entries: list[Entry] = []
        """Since the last finished save."""
        self._saved_at = time.monotonic()
        self._newest: saves.Save | None = None
        """The last save that was announced."""
        self._events = {entry["event"] for entry in tracker.entries}
        """The kinds of ledger event that the job has had so far."""
        guard = Guard("the report of the script's saves", rank.warn)
        tracker.ledger.listeners.append(guard.wrap(self._follow))
        atexit.register(guard.wrap(self._at_exit))

    def _follow(self, entry: Entry) -> None:
        self._events.add(entry["event"])
        if entry["event"] == "stepped":
            self._saved_at = time.monotonic()
        self._entries.append(entry)
        if entry["event"] != "continued":
            return
        found = saves.replay(self._entries)
        self._entries = [one for one in self._entries if one.get("step", 0) > entry["step"]]
        for save in found:
            if save.finished and save.state_files and not training_of(self._rank).announces_saves:
                self._finished(save)

    def _finished(self, save: saves.Save) -> None:
        if self._newest is not None and latest.holds_less(save, self._newest):
            return
        path = os.path.commonpath(save.state_files)
        self._tell_user(path)
        if save.foreground:
            interval_s = time.monotonic() - self._saved_at
            self._saved_at += interval_s
            self._newest = save
            count = self._tracker.finished_saves.count + 1
            self._tracker.finished_saves = FinishedSaves(count, self._saved_at, interval_s)
            announce(self._rank, save.id.step, path, interval_s, resumable=self._is_resumable())

    def _is_zruns_to_resume(self) -> bool:
        """zrun resumes a framework's training by itself, and a loop that it captures."""
        is_captured = "loop" in self._events and "loop-refused" not in self._events
        return "training" in self._events or is_captured or self._rank.settings.committed is not None

    def _is_resumable(self) -> bool:
        tracker = self._tracker
        if self._is_zruns_to_resume() or tracker.resumption.has_resumed():
            return True
        return not tracker.resumption.started_over and tracker.handover.describe_restart() is not None

    def _tell_user(self, path: str) -> None:
        """Say once in a job how a restart will resume the script, while no work depends on it yet."""
        if self._is_zruns_to_resume() or not self._events.isdisjoint({"told", "resumed", "ignored"}):
            return
        handover = self._tracker.handover
        self._tracker.ledger.append("told")
        if (how := handover.describe_restart()) is not None:
            self._rank.say(f"the script has saved {path}. To resume from its newest save, {how}")
        else:
            self._rank.say(
                f"the script has saved {path}, but zrun knows no way to resume it. Unless the script loads its "
                f"checkpoint by itself, a restart trains from step 1 again. {handover.advice}"
            )

    def _at_exit(self) -> None:
        if self._rank.child or not (saves.replay(self._entries) or self._tracker.resumption.workers_have_stepped()):
            return
        found = saves.replay(shield.without_undone(self._tracker.ledger.read()))
        newest = latest.newest_complete(found)
        if newest is not None and newest.attempt == self._rank.attempt:
            announce(self._rank, newest.step, newest.path, resumable=self._is_resumable())
        elif self._newest is not None and found:
            # A last save may be unlike the others, and still have replaced the files that were announced.
            replaced = [path for path in found[-1].state_files if path in self._newest.state_files]
            if replaced and all(map(file_types.is_complete, replaced)):
                announce(self._rank, found[-1].id.step, os.path.commonpath(replaced), resumable=False)
