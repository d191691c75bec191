"""Ends an automatic restart with edited files before it replaces a *foreign* model file.

A file is foreign if someone else has written it since the job began, as the next experiment does. zrun sees that from
its time of modification: it is later than the job's start, and than the end of the job's own last write there.

The script's download of its own checkpoint looks the same. So once a resume is verified, the files that it has read are
not foreign. If they have arrived during this attempt's set-up, neither is any other file that has.
"""

import os
import stat
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core.host.probe_files import stat_new_file
from zrun.formats.script_saves.file_types import Holds, Kind, kind_of_name
from zrun.formats.script_saves.history import SaveId
from zrun.formats.script_saves.kept_files import files_of
from zrun.formats.script_saves.ledger import Entry
from zrun.formats.script_saves.save_replay import replay_saves
from zrun.restart.script_saves.file_events import FileEvent, Operation, is_the_scripts
from zrun.restart.verify.edits import STARTED, edits_of
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

_WROTE: Final = "wrote"
"""A ledger event: the script writes the model file `path` outside of any save. None stands for all further files."""
_MAX_RECORDED: Final = 100
_MARGIN_S: Final = 2.0
"""For the resolution of a file's time, and for the clocks of different nodes."""
_PLAIN_EVENTS: Final = frozenset({"written", "moved", "removed", "resumed", "read"})
"""Any other event about a file may mean that zrun itself has moved or copied it."""


class ForeignFiles:
    """Listens to the script's file operations, also under a Session."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._edits = edits_of(rank)
        self._training = training_of(rank)
        self._recorded: set[Path] = set()
        self._reads: dict[Path, tuple[SaveId, os.stat_result]] = {}
        """The earlier checkpoint files that the script has read, each with its save and its status at that time."""

    def note_read(self, path: Path, save: SaveId | None) -> None:
        """Call when the script reads a file that belongs to an earlier attempt's `save`."""
        if save is not None and path not in self._reads and self._edits.is_automatic_restart:
            with suppress(OSError):
                self._reads[path] = (save, path.stat())

    def on_event(self, event: FileEvent) -> None:
        if event.operation in (Operation.WRITE, Operation.MOVE) and event.kind is Kind.STATE:
            self._before_write(event)
        # A later deletion prunes the job's own saves, among which are some that native code has written unseen.
        elif event.is_removal and not self._training.step and self._edits.unaccepted() and event.changes():
            for path in files_of(event.path):
                if kind_of_name(path) is Kind.STATE:
                    self._end_if_foreign(path)

    def _before_write(self, event: FileEvent) -> None:
        path = event.target or event.path
        # Trained tensors may go unrecognized in safetensors, as after the merge of an adapter.
        is_other_data = event.state_parts == Holds(0) and path.suffix != ".safetensors"
        if not is_other_data and self._edits.unaccepted():
            self._end_if_foreign(path)

        # The ledger has only the files of saves, and none under a Session.
        if self._training.uses_session or not self._training.step:
            self._record(path)

    def _end_if_foreign(self, path: Path) -> None:
        if self._is_foreign(path):
            self._edits.end_job(f"the script was about to replace {path}, which someone else has written meanwhile")

    def _record(self, path: Path) -> None:
        if path in self._recorded or len(self._recorded) > _MAX_RECORDED or not is_the_scripts(str(path)):
            return
        self._recorded.add(path)
        self._edits.record(_WROTE, path=str(path) if len(self._recorded) <= _MAX_RECORDED else None)

    def _is_foreign(self, path: Path) -> bool:
        try:
            status = path.lstat()
            # zrun does not see who makes a link. It may have made one itself since the read, to preserve the file.
            links = min(status.st_nlink, self._reads[path][1].st_nlink) if path in self._reads else status.st_nlink
            if not stat.S_ISREG(status.st_mode) or links > 1 or not is_the_scripts(str(path)):
                return False
            entries = self._edits.read_ledger()
            own_until = find_end_of_own_writes(entries, path, self._rank.world_size)
            if own_until is None or status.st_mtime <= own_until + _MARGIN_S:
                return False
            lead_s = _measure_clock_lead(path.parent)
            return status.st_mtime - lead_s > own_until + _MARGIN_S and not self._is_download(status, entries, lead_s)
        except OSError:
            return False

    def _is_download(self, status: os.stat_result, entries: Sequence[Entry], lead_s: float) -> bool:
        """Whether the script has verifiably resumed from this file, or has fetched it together with one that it has."""
        if self._edits.verified_resume is None:
            return False
        save, verified_at = self._edits.verified_resume
        resumed = [read for read_save, read in self._reads.values() if read_save == save]
        if any((read.st_ino, read.st_mtime_ns) == (status.st_ino, status.st_mtime_ns) for read in resumed):
            return True

        attempt = self._rank.attempt
        starts = (entry["at"] for entry in entries if entry["event"] == STARTED and entry["attempt"] == attempt)
        started_at = min(starts, default=verified_at)

        def has_arrived_in_set_up(file: os.stat_result) -> bool:
            # A download may set the time of modification to that of the upload, but cannot set `st_ctime`.
            return bool(started_at <= file.st_ctime - lead_s <= verified_at)

        return has_arrived_in_set_up(status) and any(map(has_arrived_in_set_up, resumed))


def find_end_of_own_writes(entries: Sequence[Entry], path: Path, world_size: int) -> float | None:
    """Return the Unix time after which this job has not written `path`, or None if the ledger does not tell."""
    trained_ranks = {entry["rank"] for entry in entries if entry["event"] in ("stepped", "session")}
    if world_size > 1 and len(trained_ranks) < world_size:
        return None  # another node may have a run directory of its own
    if any(entry["event"] == _WROTE and entry["path"] is None for entry in entries):
        return None

    events = {entry["event"] for entry in entries if str(path) in (entry.get("path"), entry.get("target"))}
    if not events:
        first_attempt = min((entry["attempt"] for entry in entries), default=0)
        # If an older release has begun the job, its record of the first attempts is incomplete.
        starts = [entry["at"] for entry in entries if entry["event"] == STARTED and entry["attempt"] == first_attempt]
        return min(starts, default=None)

    save = next((save for save in replay_saves(entries) if path in save.files), None)
    if save is None or not (save.finished and save.is_foreground and events <= _PLAIN_EVENTS):
        return None
    ends = [
        entry.get("at")
        for entry in entries
        if entry["event"] == "continued" and (entry["attempt"], entry["step"]) == save.id
    ]
    return None if None in ends else max(filter(None, ends), default=None)


def _measure_clock_lead(folder: Path) -> float:
    """Return the seconds by which the clock of the folder's file server is ahead of this node's."""
    return max(0.0, stat_new_file(folder).st_mtime - time.time())
