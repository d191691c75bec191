"""Keeps the originals of the files that a restart replaces, empties or deletes, for as long as zrun may end it.

zrun may end a restart that follows an error after the training. It no longer puts anything back once the script has
resumed, or has gone on past its first save or its first WARM_UP_STEPS steps.

The same holds for a restart that may turn out to be back at the job's beginning; see verify/beginning.py.

formats/script_saves/originals.py has the store.
"""

import os
import stat
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Final

from zrun.core.diagnosis.risks import TRAINING_RESET
from zrun.core.guard import Guard
from zrun.core.host.probe_files import stat_new_file
from zrun.core.host.procfs import list_files_open_for_writing
from zrun.core.storage import reads
from zrun.formats.script_saves import history, kept_files, originals
from zrun.formats.script_saves.file_types import Kind
from zrun.formats.script_saves.ledger import Entry
from zrun.formats.script_saves.originals import Originals, Version, version_of
from zrun.restart.script_saves.keeping.tracker_parts import TrackerParts
from zrun.restart.script_saves.own_files import is_the_scripts
from zrun.restart.script_saves.resumption.machine import WARM_UP_STEPS
from zrun.restart.verify.verification import verifier_of
from zrun.watch.process import file_stream
from zrun.watch.process.file_events import FileEvent, Operation

_MAX_NOTED: Final = 1000
"""Further files that the process creates or appends to get no record."""
_OPENED_WITHIN_S: Final = 0.05
"""An operation is reported just before it begins."""


@dataclass(frozen=True, slots=True)
class _Write:
    """A write that may still be going on."""

    thread: int
    began_at: float
    version_before: Version | None


class OriginalKeeper:
    """Follows one process of an automatic restart. Call `on_event` under the tracker's pause."""

    def __init__(self, tracker: TrackerParts) -> None:
        self.is_active = False
        """True while zrun may put something back."""
        self._tracker = tracker
        self._rank = tracker.rank
        self._guard = Guard("the keeping of replaced files", self._rank.warn)
        self._store: Originals | None = None
        """None unless zrun has a reason for which it may end this restart."""
        self._started_at = time.time()
        self._workdir = Path.cwd()
        self._steps = 0
        self._has_saved = False
        self._saved_after_passes = 0

        self._recorded: set[Path] = set()
        """The files that existed before, and whose replacement is on record."""
        self._created: set[Path] = set()
        self._appended: set[Path] = set()
        self._skipped: set[Path] = set()
        """The files and folders that were too many."""
        self._writes: dict[Path, _Write] = {}

        requested_attempt = self._rank.settings.requested_attempt
        entries = [entry for entry in tracker.entries if entry["attempt"] > requested_attempt]
        first_attempt = originals.find_open_restart(entries)
        may_spoil_training = bool(tracker.earlier_files) and self._rank.is_fatal(TRAINING_RESET)
        may_spoil_training |= any(entry["event"] == "session" for entry in tracker.entries)  # see audit/lost_state.py
        if first_attempt is not None or self._rank.settings.late_error or may_spoil_training:
            with self._guard:
                self._begin(first_attempt or self._rank.attempt)

    # For how long originals are kept

    def _begin(self, first_attempt: int) -> None:
        ledger = self._tracker.ledger
        # A script may start new workers for each stage of its training.
        events = (entry["event"] for entry in ledger.read_attempt())
        has_workers = self._rank.is_spawned_worker or self._tracker.resumption.has_workers
        if has_workers and originals.GONE_ON in events:
            return
        self.is_active = True
        self._store = Originals(ledger, first_attempt)
        self._store.create()
        ledger.append(originals.KEEPING, first_attempt=first_attempt)

    def hold(self, paths: Sequence[Path]) -> None:
        """Keep these files at once, whatever their size. Raises OSError."""
        if self._store is None or self._guard.disabled:
            raise OSError("zrun cannot write to the run directory")
        for path in paths:
            with suppress(FileNotFoundError):  # another node's disk has it, or it is held and has been deleted
                self._store.hold(path)

    def find_places(self) -> dict[Path, Path]:
        """Return where the originals are kept, by their paths."""
        records = [] if self._store is None else self._store.read()
        return {Path(original.path): Path(original.place) for original in records if original.place}

    def on_ledger_entry(self, entry: Entry) -> None:
        if not self.is_active or entry["event"] != "written" or entry["kind"] != Kind.STATE:
            return
        # zrun may yet end the restart at another file of this save, so wait until the training continues.
        if not entry["setup"]:
            self._has_saved = True
        # In a job with steps, zrun decides only at the first step, whatever the script has saved before that.
        elif entry.get("passes") and not self._tracker.has_job_stepped:
            self._saved_after_passes = entry["passes"]

    def backward_counted(self, passes: int) -> None:
        """Call after each backward pass before the first step. A script without a torch optimizer has only those."""
        if self.is_active and 0 < self._saved_after_passes < passes:
            with self._tracker.paused():
                self._go_on()

    def step_counted(self, step: int) -> None:
        if not self.is_active:
            return
        self._steps += 1
        with self._guard, self._tracker.paused(), file_stream.LOCK:
            # zrun may still end the restart in its first step.
            has_resumed = self._steps > 1 and (step > self._steps or self._tracker.resumption.has_resumed())
            has_gone_on = has_resumed or self._has_saved or self._steps > WARM_UP_STEPS
            if has_gone_on and not verifier_of(self._rank).is_undecided:
                self._go_on()
            self._note_finished_writes()

    def script_ended(self, *, has_failed: bool) -> None:
        """Call unless the script is going to be started again in another way, for the same restart."""
        with self._guard, self._tracker.paused():
            is_keeping = self.is_active and self._store is not None and not self._rank.is_forked_child
            if is_keeping and (not has_failed or self._tracker.resumption.has_resumed()):
                self._go_on()

    def _go_on(self) -> None:
        """Keep no more originals. The last rank to get here deletes them, since zrun may yet end an earlier one."""
        with self._guard, file_stream.LOCK:
            was_active = self.is_active
            self.is_active = False
            self._writes.clear()
            if was_active and self._store is not None:
                ledger = self._tracker.ledger
                ledger.append(originals.GONE_ON)
                if originals.find_open_restart([*self._tracker.entries, *ledger.read_attempt()]) is None:
                    self._store.delete()

    # The script's operations

    def on_event(self, event: FileEvent) -> None:
        is_write = event.operation is Operation.WRITE or event.flags & (os.O_WRONLY | os.O_RDWR)
        is_change = is_write or event.is_removal or event.target is not None
        if not self.is_active or not is_change or self._guard.disabled:
            return
        # After these errors the operation itself fails, or another rank has just deleted the file or the store.
        with self._guard, file_stream.LOCK, suppress(FileNotFoundError, NotADirectoryError, PermissionError):
            if self.is_active and self._store is not None:
                self._follow(self._store, event)

    def _follow(self, store: Originals, event: FileEvent) -> None:
        if event.target is not None:
            for file in self._list_files(store, event.path):
                # The file lives on under its new name, where the script may write into it. So a link will not do.
                self._before_removal(store, file, is_unlinked=False)
                self._before_write(store, event.target / file.relative_to(event.path), is_unlinked=True)
        elif event.is_removal:
            for root, _ in event.changes():  # none if the removal is bound to fail
                for file in self._list_files(store, root):
                    self._before_removal(store, file, is_unlinked=True)
        elif event.flags & os.O_APPEND and not event.flags & os.O_TRUNC:
            self._before_append(store, event.path)
        else:  # also with the mode "r+", after which the script may empty the file unseen
            self._before_write(store, event.path, is_unlinked=False)

    def _list_files(self, store: Originals, root: Path) -> list[Path]:
        """Return the files of a folder, the smallest first, or else `root` itself."""
        if self._skipped and not self._skipped.isdisjoint(root.parents):
            return []
        if not kept_files.is_folder(root):
            return [root]
        limit = store.count_files_left() // 2
        files = list(islice(_walk_files_and_links(root), limit + 1))
        if len(files) > limit and is_the_scripts(f"{root}/"):
            self._skip(store, root)
        return sorted(files[:limit], key=lambda file: _read_version(file) or [])

    def _before_write(self, store: Originals, path: Path, *, is_unlinked: bool) -> None:
        if path not in self._recorded and path not in self._created:
            # If zrun has renamed the output folder for the set-up, the new file is going to take the old one's place.
            source = path if os.path.lexists(path) else self._tracker.earlier_output_handler.locate(path)
            if os.path.lexists(source):
                self._keep(store, path, source, is_unlinked=is_unlinked)
            else:
                self._note_creation(store, path)
        self._note_write(store, path)

    def _before_append(self, store: Originals, path: Path) -> None:
        is_known = path in self._recorded or path in self._created or path in self._appended
        if not is_known and len(self._appended) < _MAX_NOTED and is_the_scripts(str(path)):
            if not os.path.lexists(path):
                self._note_creation(store, path)
            elif stat.S_ISREG((status := path.lstat()).st_mode):
                self._appended.add(path)
                store.record_append(path, status)
        self._note_write(store, path)

    def _before_removal(self, store: Originals, path: Path, *, is_unlinked: bool) -> None:
        with suppress(FileNotFoundError):  # another rank removes the same folder
            is_known = path in self._recorded or path in self._created
            if not is_known and (path in self._appended or not self._is_recent(path)):
                self._keep(store, path, path, is_unlinked=is_unlinked)
        if path in self._recorded:
            self._writes.pop(path, None)
            store.writes.append(originals.LEFT, path=str(path), pid=os.getpid(), version=None)

    def _is_recent(self, path: Path) -> bool:
        """Whether the file was written since this process began, like a temporary one that native code has made."""
        modified_at = path.lstat().st_mtime
        if modified_at <= self._started_at:
            return False
        server_lead_s = max(0.0, stat_new_file(path.parent).st_mtime - time.time())  # its clock may be ahead
        return modified_at - server_lead_s > self._started_at

    def _keep(self, store: Originals, path: Path, source: Path, *, is_unlinked: bool) -> None:
        status = source.lstat()
        is_link = stat.S_ISLNK(status.st_mode)
        preserved = None if is_link else self._find_preserved(path, status)
        if not (is_link or stat.S_ISREG(status.st_mode)) or not (preserved or is_the_scripts(str(path))):
            return
        if store.keep(path, source, is_unlinked=is_unlinked, preserved=preserved):
            self._recorded.add(path)
        elif len(self._skipped) < _MAX_NOTED:
            self._skip(store, path)

    @cached_property
    def _earlier_files(self) -> history.Files:
        return history.existing_saved_files(self._tracker.entries)

    def _find_preserved(self, path: Path, status: os.stat_result) -> Path | None:
        """Return the copy that backups.py has just made of an earlier attempt's save, if it has."""
        if (file := self._earlier_files.get(path)) is None:
            return None
        place = self._tracker.handover.backup_dir / kept_files.name_in(file.attempt, path, self._workdir)
        with suppress(OSError):
            copy = place.stat()
            # Another file system may round the time.
            if copy.st_size == status.st_size and abs(copy.st_mtime - status.st_mtime) < 1:
                return place
        return None

    def _skip(self, store: Originals, path: Path) -> None:
        if path not in self._skipped:
            self._skipped.add(path)
            store.writes.append(originals.SKIPPED, path=str(path))

    def _note_creation(self, store: Originals, path: Path) -> None:
        if is_the_scripts(str(path)):
            self._created.add(path)
            if len(self._created) <= _MAX_NOTED:
                store.record_creation(path)

    # The state in which the restart leaves each file. Any other state is someone else's work.

    def _note_write(self, store: Originals, path: Path) -> None:
        # Another rank may have deleted the original of a file that this one creates or appends to.
        is_noted = path in self._appended or (path in self._created and len(self._created) <= _MAX_NOTED)
        if path not in self._recorded and not is_noted:
            return
        if path not in self._writes:
            store.writes.append(originals.WRITING, path=str(path), pid=os.getpid())
        self._writes[path] = _Write(threading.get_ident(), time.monotonic(), _read_version(path))

    def poll(self, _at_boundary: bool) -> None:
        # The watcher thread must not wait while the script's thread copies a file.
        if self._writes and file_stream.LOCK.acquire(blocking=False):
            try:
                with self._guard, self._tracker.paused():
                    self._note_finished_writes()
            finally:
                file_stream.LOCK.release()

    def _note_finished_writes(self) -> None:
        if not self._writes or self._store is None:
            return
        begun_paths = [path for path, write in self._writes.items() if _has_begun(path, write)]
        with suppress(OSError):  # no descriptor is left for the listing
            for path in set(begun_paths).difference(list_files_open_for_writing()):
                del self._writes[path]
                self._store.writes.append(originals.LEFT, path=str(path), pid=os.getpid(), version=_read_version(path))


def _walk_files_and_links(root: Path) -> Iterator[Path]:
    for folder, subfolders, names in os.walk(root):
        yield from (Path(folder, name) for name in names)
        yield from filter(reads.is_link, (Path(folder, name) for name in subfolders))


def _has_begun(path: Path, write: _Write) -> bool:
    if write.thread == threading.get_ident():
        return True
    return time.monotonic() > write.began_at + _OPENED_WITHIN_S and _read_version(path) != write.version_before


def _read_version(path: Path) -> Version | None:
    try:
        return version_of(path.lstat())
    except OSError:
        return None
