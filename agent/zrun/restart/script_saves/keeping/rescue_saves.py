"""Keeps the saved files that the script's cleanup replaces, in case its save is left incomplete.

formats/script_saves/rescue_files.py explains why, and later puts them back or deletes them.
"""

import hashlib
import os
import shutil
import sys
import threading
from contextlib import suppress
from pathlib import Path

from zrun.core import env
from zrun.core.storage import reads
from zrun.formats.script_saves import kept_files, rescue_files
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.restart.script_saves.recording.recorder import SaveRecorder
from zrun.watch.errors import report, unwinding
from zrun.watch.process.file_events import FileEvent, Operation
from zrun.watch.rank.context import RankContext


class RescueGuard:
    """A listener of the tracker. It moves files away, so it must come after the others."""

    def __init__(self, rank: RankContext, ledger: Ledger, recorder: SaveRecorder) -> None:
        self._rank = rank
        self._ledger = ledger
        self._recorder = recorder
        self._written: set[Path] = set()
        """The paths that the cleanup has written. Only what was there before it is worth keeping."""

    def on_event(self, event: FileEvent) -> None:
        if event.operation not in {Operation.WRITE, Operation.MOVE} or sys.exc_info()[1] is None:
            return
        path = event.target or event.path
        is_new_part_of_save = path in self._recorder.save_ids_by_path and path not in self._written
        if is_new_part_of_save and self._is_leaving():
            self._written.add(path)
            with suppress(OSError):  # the script then goes ahead as it would without zrun
                self._keep(path, in_place=event.target is None)

    def _is_leaving(self) -> bool:
        """Whether this thread runs for an exception that is certain to end the script."""
        error = sys.exc_info()[1]
        if error is None or self._rank.script_caller is None or not report.is_failure(error):
            return False
        outcome = unwinding.predict_safely(error, threading.get_ident(), self._rank.script_caller)
        return outcome is unwinding.Outcome.LEAVES

    def _keep(self, path: Path, *, in_place: bool) -> None:
        """Raises OSError."""
        status = path.lstat()
        # The kept files must leave room for the new ones of all ranks.
        if shutil.disk_usage(path.parent).free < (self._rank.world_size + 1) * status.st_size:
            return
        if reads.is_link(path) or (in_place and status.st_nlink > 1):
            return  # the script may rely on its other names

        store = Path(env.get(env.RUN_DIR), kept_files.STORE)
        name = Path(f"replaced-{self._rank.attempt}-{hashlib.sha256(os.fsencode(path)).hexdigest()[:12]}")
        in_store, nearby = kept_files.places(store, name, path.parent.parent)
        folder = in_store if store.parent.stat().st_dev == status.st_dev else nearby
        folder.mkdir(parents=True)  # fails if another rank is first

        place = folder / path.name
        heartbeat = self._rank.heartbeat
        is_joint = heartbeat is not None and heartbeat.collective_entered_at() > 0
        self._ledger.append(
            rescue_files.KEPT, path=str(path), place=str(place), step=self._recorder.step_of(path), joint=is_joint
        )
        if self._ledger.is_written:  # otherwise the next attempt would not find it
            (kept_files.move if in_place else kept_files.link)(path, place)


def settle_earlier_rescue(rank: RankContext, ledger: Ledger, entries: list[Entry]) -> list[Entry]:
    """Return the `entries` of the earlier attempts, after undoing a rescue save that has ruined a checkpoint."""
    if (undone := rescue_files.settle(entries)) is None:
        return entries
    ledger.append(rescue_files.UNDONE, **undone.fields)
    if rank.rank == 0:
        rank.warn(undone.warning)
    return rescue_files.without_undone(entries, [undone.fields])
