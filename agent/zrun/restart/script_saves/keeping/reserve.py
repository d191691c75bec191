"""Gives up zrun's copies before they take room that the script needs.

zrun can repeat a failed `torch.save` to a path, but not a write to an open file, whose size it does not know either. So
copies stay only while their disk also has room for the *reserve*: the largest saved file of each rank. That is checked
before each write of the script, and after a step with a write. The rank's own share is only a margin, unless it is
about to add a file. A job without copies causes no I/O here.

A quota does not show in the free space. So before the script opens a save, a probe allocates the rank's share.
"""

import errno
import os
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.host import file_system
from zrun.core.host.probe_files import unnamed_probe
from zrun.core.storage import reads
from zrun.formats.script_saves import file_types, replaced_saves
from zrun.formats.script_saves.file_types import Kind
from zrun.formats.script_saves.ledger import Entry
from zrun.restart.script_saves import room
from zrun.restart.script_saves.keeping.copies import copies_of
from zrun.restart.script_saves.keeping.tracker_parts import TrackerParts
from zrun.watch.process import file_stream
from zrun.watch.process.file_events import FileEvent, Operation
from zrun.watch.steps.training import training_of

_MARGIN_BYTES: Final = 64 << 20
"""For logs, and for a file that grows as it is overwritten."""
_PROBE_PIECE_BYTES: Final = 64 << 20
_MAX_PROBE_S: Final = 1.0
"""Without fallocate, a whole probe would take as long as a save. It then ends early, and only a new copy repeats it."""
_LARGE_SHARE: Final = 0.01
"""A file below this share of the rank's largest, such as a status file of each step, calls for no further probe."""
_REASON: Final = "to leave room for the script's saves"


def _frees_its_room(path: Path) -> bool:
    """Whether a write replaces content that nothing else holds. A temporary file may be a fragment. Raises OSError."""
    if file_types.is_temporary(path) or not reads.exists(path):
        return False
    status = path.stat()
    return status.st_size > 0 and status.st_nlink == 1


class Reserve:
    """A listener of the tracker. It must come after those that make copies."""

    def __init__(self, tracker: TrackerParts) -> None:
        self._tracker = tracker
        self._rank = tracker.rank
        self._guard = Guard("the check of the room that preserved saves take", self._rank.warn)
        self._copies = copies_of(self._rank)
        self._stores: dict[Path, list[Path]] = {}
        """The places in each store, until none is left."""
        self._places: dict[Path, Path] = {}
        """The newest copy of each of the script's paths."""
        earlier_files = tracker.earlier_files | tracker.session_saves.earlier_files
        self._unmeasured = {path: file.rank for path, file in earlier_files.items() if file.kind}
        self._largest: dict[tuple[int, int], int] = {}
        """The size of the largest saved file, by device and rank."""
        self._has_written = True
        self._is_probe_due = True
        self._is_probe_fast = True

        self._rank.part(room.HolderSources).sources.append(self._list_holders)
        for entry in tracker.entries:
            self._follow(entry)

    def on_ledger_entry(self, entry: Entry) -> None:
        if entry["event"] in replaced_saves.EVENTS:
            self._copies.own_entries.append(entry)
            self._follow(entry)

    def _follow(self, entry: Entry) -> None:
        if entry["event"] in replaced_saves.EVENTS:
            place = Path(entry["place"])
            self._stores.setdefault(Path(entry["folder"]).parent, []).append(place)
            self._places[Path(entry["path"])] = place
            self._unmeasured[place] = entry["rank"]
            self._is_probe_due = True

    # Before a write

    def on_event(self, event: FileEvent) -> None:
        if not self._stores or event.operation is Operation.READ or self._is_zruns(event.target or event.path):
            return
        self._has_written = True
        if event.operation is Operation.WRITE:
            is_opened_save = bool(event.flags) and (event.kind is Kind.STATE or file_types.is_temporary(event.path))
            self._check(event.path, is_opened_save=is_opened_save)
        if event.operation in {Operation.WRITE, Operation.MOVE} and training_of(self._rank).step:
            self._unmeasured[event.target or event.path] = self._rank.rank  # the next check finds its new size

    def _is_zruns(self, path: Path) -> bool:
        """zrun's checkpoints make their own room. Under a Session, the tracker does not know their directory."""
        if not self._tracker.recorder.is_tracked(path):
            return True
        directory = env.get(env.CHECKPOINT_DIR) if training_of(self._rank).uses_session else ""
        return bool(directory) and path.is_relative_to(os.path.realpath(directory))

    def step_counted(self, _step: int) -> None:
        """Leave room for the writes that zrun does not see, such as those to an open log."""
        if self._stores and self._has_written:
            self._has_written = False
            self._check(None, is_opened_save=False)

    def _check(self, path: Path | None, *, is_opened_save: bool) -> None:
        if self._guard.disabled:
            return
        with self._guard, file_stream.LOCK, self._tracker.paused():
            self._measure_files()
            is_probed = is_opened_save and self._is_probe_due
            for store, places in list(self._stores.items()):
                with suppress(OSError):  # the next check tries again
                    while places and not reads.exists(places[-1]):
                        places.pop()
                    if places:
                        self._leave_room(store, path, is_probed=is_probed)
                    else:
                        del self._stores[store]

    def _measure_files(self) -> None:
        while self._unmeasured:
            path, rank = self._unmeasured.popitem()
            with suppress(OSError):  # it is gone, or on another node
                status = path.stat()
                key = (status.st_dev, rank)
                self._largest[key] = max(self._largest.get(key, 0), status.st_size)
                self._is_probe_due |= self._is_probe_fast and status.st_size >= _LARGE_SHARE * self._largest[key]

    def _leave_room(self, store: Path, path: Path | None, *, is_probed: bool) -> None:
        """`path` is about to be written. Raises OSError."""
        device = store.stat().st_dev
        if path is not None and path.parent.stat().st_dev != device:
            return
        sizes = {rank: size for (disk, rank), size in self._largest.items() if disk == device}
        # A copy tells the size of its successor, and must outlast that write if there is room for both.
        if path in self._places and reads.exists(self._places[path]):
            sizes[self._rank.rank] = self._places[path].stat().st_size
        if path is None or _frees_its_room(path):
            sizes[self._rank.rank] = min(sizes.get(self._rank.rank, 0), _MARGIN_BYTES)
        needed = sum(sizes.values())

        if 0 <= file_system.free_bytes(store) < needed:
            # The list comes before the measurement, so that ranks which check together choose the same copies.
            all_copies = self._copies.find()
            in_store = [copies for copies in all_copies if copies.store == store]
            for copies in replaced_saves.choose(in_store, needed - file_system.free_bytes(store)):
                self._copies.delete(copies, all_copies, _REASON)

        size = sizes.get(self._rank.rank, 0)
        while is_probed and reads.exists(store) and self._is_refused(store, size):
            if not self._copies.free_next(store, _REASON):
                return

    def _is_refused(self, folder: Path, size: int) -> bool:
        """Whether a file of that size lacks room. Another error proves nothing."""
        deadline = time.monotonic() + _MAX_PROBE_S
        try:
            with unnamed_probe(folder) as handle:
                for offset in range(0, size, _PROBE_PIECE_BYTES):
                    if time.monotonic() >= deadline:
                        return False
                    os.posix_fallocate(handle, offset, min(_PROBE_PIECE_BYTES, size - offset))
                os.fsync(handle)  # NFS reports a full disk only now
        except OSError as error:
            return error.errno in {errno.ENOSPC, errno.EDQUOT}
        finally:
            self._is_probe_due = False
            self._is_probe_fast = time.monotonic() < deadline
        return False

    # After a write has failed all the same

    def _list_holders(self) -> list[room.SpaceHolder]:
        """Include what other ranks have kept, or have just deleted, after which a second write may succeed."""
        entries = [entry for entry in self._copies.read_entries() if entry["event"] in replaced_saves.EVENTS]
        stores = dict.fromkeys(Path(entry["folder"]).parent for entry in entries)
        return [
            room.SpaceHolder(store, partial(self._free, store), partial(self._free_next, store)) for store in stores
        ]

    def _free(self, store: Path) -> None:
        """Delete all, for a write that zrun cannot repeat. A restart's new copy would make it fail again."""
        if not self._free_next(store):
            return
        while self._free_next(store):
            pass
        with self._tracker.paused():
            self._tracker.ledger.append(replaced_saves.GIVEN_UP)

    def _free_next(self, store: Path) -> bool:
        return self._copies.free_next(store, f"to make room for a save after step {training_of(self._rank).step}")
