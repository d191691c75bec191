"""Adds the inputs that one process reads to the record, and the files that it writes, whose changes are no edits."""

import math
import os
import stat
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from zrun.core.host.storage_thread import StorageThread
from zrun.formats.inputs import record, versions
from zrun.formats.inputs.record import Entry
from zrun.formats.inputs.summary import digest_of
from zrun.restart.inputs.limits import MAX_SETTINGS_BYTES, FirstFiles
from zrun.restart.inputs.readings import Reading, Readings
from zrun.restart.inputs.selection import InputSelection, absolute
from zrun.restart.inputs.write_backs import WriteBacks
from zrun.watch.process import file_stream

_MOST_UNREAD: Final = 1000
"""The limit for files that this process writes although no process of its node has read them."""
_MOST_COPIES: Final = 10_000


@dataclass(frozen=True, slots=True)
class ProcessOrigin:
    """Where and when a process runs. It holds only built-in types, so that a spawned worker can unpickle it."""

    node_dir: str
    place: int
    """The node's rank."""
    attempt: int
    requested: int
    rank: int | None = None
    """None unless the process is a rank itself."""

    @property
    def run_dir(self) -> Path:
        return Path(self.node_dir).parent

    def for_child(self) -> "ProcessOrigin":
        return replace(self, rank=None)


class InputRecorder:
    """A forked child goes on with its copy. The caller must not pass on the recorder's own file operations."""

    def __init__(self, origin: ProcessOrigin, selection: InputSelection, *, is_below_wrapper: bool = False) -> None:
        self.origin = origin
        self.selection = selection
        self.is_below_wrapper = is_below_wrapper
        self.sources: set[str] = set()
        """The inputs of this process that are sources, if it is rank 0."""
        self._seen: set[str] = set()
        """The inputs that this process has dealt with."""
        self._settings = FirstFiles()
        self._readings = Readings()
        self._originals: dict[str, str] = {}
        """The source of each copy that the process has made."""
        self._unread_counts: Counter[tuple[bool, bool]] = Counter()
        """By whether the file existed and lies outside the roots, so that no series crowds out a rewritten one."""
        self._own_entries: list[Entry] = []
        self._unwritten: list[Entry] = []

        # What is known of the record, which the node's other processes extend too
        self._offset = 0
        self._job_began_at = math.inf
        self._requested_at = math.inf
        """When the latest attempt began that the user has requested."""
        self._inputs: set[str] = set()
        self._folders: set[str] = set()
        """The folders above the inputs."""
        self._written: set[str] = set()
        self._new: set[str] = set()
        """The inputs that the job itself may have made, such as the parts of a checkpoint."""
        self._written_back: set[str] = set()
        self._ignored: set[str] = set()
        self._of_set_up: set[str] = set()
        """The inputs that some process has read before its first step. A resumed one may count steps by then."""
        self._digests: dict[str, str] = {}
        """Of the inputs that this node has read in this attempt."""
        self._trees: dict[str, str] = {}
        """By the digest of the content."""
        self._uses: set[tuple[str, int | None]] = set()
        """The key of each named file that was used, with the launch of its reading, or None for a writing."""
        self._storage: StorageThread | None = None
        self._write_backs = WriteBacks()

    def after_fork(self) -> None:
        self.origin = self.origin.for_child()
        self._storage = None
        self._write_backs = WriteBacks()
        self._unwritten = []

    def learn(self, entries: Sequence[Entry]) -> None:
        node = Path(self.origin.node_dir).name
        for entry in entries:
            if entry["event"] == record.STARTED:
                self._job_began_at = min(self._job_began_at, entry["at"])
                if entry["requested"] == self.origin.requested:
                    self._requested_at = min(self._requested_at, entry["at"])
            elif entry["event"] == record.WRITTEN:
                self._written.add(entry["file"])
            elif entry["event"] == record.IGNORED and entry["requested"] == self.origin.requested:
                self._ignored.add(entry["file"])
            elif entry["event"] == record.WRITING:
                self._written_back.add(entry["file"])
            elif entry["event"] in (record.SAMPLED, record.OVERWRITTEN):
                self._uses.add((entry["key"], entry.get("launch")))
            elif entry["event"] == record.READ:
                self._trees[entry["digest"]] = entry["tree"]
                if entry["attempt"] == self.origin.attempt and entry.get("node", node) == node:
                    self._digests.setdefault(entry["file"], entry["digest"])
                if entry["is_new"] and entry["file"] not in self._inputs:
                    self._new.add(entry["file"])
                if not entry.get("is_late"):
                    self._of_set_up.add(entry["file"])
                self._add_input(entry["file"])

    def _add_input(self, file: str) -> None:
        if file not in self._inputs:
            self._inputs.add(file)
            self._folders.update(map(str, Path(file).parents))

    def move_to(self, origin: ProcessOrigin) -> None:
        """Continue in another job, and record there what is known so far."""
        with file_stream.LOCK:
            if self._storage is not None:
                self._storage.finish()
            self.origin = origin
            self._offset = 0
            entries = self._own_entries
            self._own_entries = []
            for entry in entries:
                self.add(**entry)

    # Reading

    def note_executed(self, name: str) -> None:
        """Call when the code of a module begins to run."""
        self._note_input(absolute(name), is_module=True)

    def note_read(self, name: str) -> None:
        """Call when the set-up opens a file in order to use its content."""
        self._note_input(absolute(name), is_module=False)

    def may_need(self, file: str) -> bool:
        """Whether a read of the file can still change the record. This spares polled files and data further cost."""
        is_settled = file in self._ignored or file in self._written or self.selection.is_far(file)
        return not is_settled or file in self._originals

    def is_data(self, file: str, reading: Reading) -> bool:
        return file not in self._inputs and self._readings.is_data(reading.site)

    def note_doubtful_read(self, file: str, reading: Reading) -> None:
        """Like `note_read`, for a file that may well be data or another program's output. See readings.py."""
        if not reading.step:
            self._note_original(file, is_module=False)
        if file in self._seen or not self.selection.may_be_input(file):
            return
        with file_stream.LOCK:
            if self._readings.admit(file, reading):
                self._examine(file, is_module=False, may_be_output=True, is_late=bool(reading.step))
            self._ignore(self._readings.take_data(reading.site))

    def look_for_polling(self, file: str, reading: Reading) -> None:
        # A script may write its defaults into a control file, and poll that from another line.
        from_any_site = file not in self._of_set_up or file in self._written_back
        if file in self._inputs:
            with file_stream.LOCK:
                if self._readings.note_again(file, reading, from_any_site=from_any_site):
                    self._ignore([file])

    def _ignore(self, files: Sequence[str]) -> None:
        for file in files:
            if file in self._inputs and file not in self._ignored:
                self.add(record.IGNORED, file=file)

    def note_copied(self, source: str, target: str) -> None:
        """A file that is merely copied is no input. It becomes one if the job uses the copy."""
        if len(self._originals) < _MOST_COPIES and self.selection.may_be_input(original := absolute(source)):
            self._originals[absolute(target)] = original

    def _note_original(self, file: str, *, is_module: bool) -> None:
        if (original := self._originals.pop(file, None)) is not None:
            self._note_input(original, is_module=is_module)

    def _note_input(self, file: str, *, is_module: bool) -> None:
        self._note_original(file, is_module=is_module)
        if file in self._seen or not self.selection.may_be_input(file):
            return
        with file_stream.LOCK:
            # This comes before any call to the storage, because a loader's worker opens each of its samples.
            if is_module or file in self.selection.named or self._settings.admit(file):
                # The shell's writes are unseen.
                self._examine(file, is_module=is_module, may_be_output=self.is_below_wrapper and not is_module)

    def _examine(self, file: str, *, is_module: bool, may_be_output: bool, is_late: bool = False) -> None:
        """With `may_be_output`, a file that is newer than the job counts as written by one of its programs."""
        with suppress(OSError):
            status = os.stat(file)  # noqa: PTH116
            if not stat.S_ISREG(status.st_mode) or (not is_module and status.st_size > MAX_SETTINGS_BYTES):
                return
            content = Path(file).read_bytes()
            self._seen.add(file)
            if b"\0" in content or self.selection.is_signal(file, content) or self.selection.links_away(file):
                return
            self._catch_up()
            # A shell's `cp -a`, `rsync` or `tar` gives a new file an old time of modification.
            made_at = max(status.st_mtime, status.st_ctime) if self.is_below_wrapper else status.st_mtime
            if not (may_be_output and made_at > self._requested_at) or file in self._inputs:
                is_source = not is_late and (is_module or file.endswith(".py") or self.selection.may_be_source(file))
                is_new = made_at > self._job_began_at
                self._add_version(file, content, is_new=is_new, is_late=is_late, is_source=is_source)

    def _add_version(self, file: str, content: bytes, *, is_new: bool, is_late: bool, is_source: bool) -> None:
        if is_source:
            self.sources.add(file)
        # A launch goes by what rank 0 has read, so another process's entry does not replace that rank's.
        is_known = file in self._digests and not (is_source and self.origin.rank == 0)
        if is_known or file in self._written or file in self._ignored:
            return
        digest = digest_of(content)
        if tree := self._trees.get(digest):  # parsing takes far longer than hashing
            version = versions.InputVersion(len(content), digest, tree if file.endswith(".py") else "")
        else:
            version = versions.describe(file, content)
        self.add(record.READ, file=file, **asdict(version), is_new=is_new, is_late=is_late, is_source=is_source)

    # Writing

    def note_written(self, name: str, *, is_set_up: bool) -> None:
        """Call before the process opens a file for writing, or renames another one to it."""
        file = absolute(name)
        if file in self._written or not self.selection.may_be_input(file):
            return
        with file_stream.LOCK:
            if file not in self._inputs:
                # Another process may have read the file, or may do so in its set-up.
                exists = os.path.lexists(file)
                is_outside = self.selection.is_outside(file)  # a new file there is never recorded as read
                if not (exists or (is_set_up and not is_outside) or file.endswith(".py")):
                    return
                self._unread_counts[exists, is_outside] += 1
                if self._unread_counts[exists, is_outside] > _MOST_UNREAD:
                    return
            for spelling in sorted({file, os.path.realpath(file)}):
                self.add(record.WRITTEN, file=spelling)

    def note_replaced(self, name: str, *, is_set_up: bool) -> bool:
        """Call before a file gets a whole new content. Return whether that is a write-back, and so needs no more.

        Only the set-up writes settings back, and only to a file that the command names. Any other may be a counter, a
        registry or a table of results, which the other jobs of a sweep rewrite too.
        """
        file = absolute(name)
        is_given = file in self.selection.named and not file.endswith(".py")
        is_settings = is_set_up and is_given and file in self._seen and file in self._inputs
        if not is_settings or file in self._new or file in self._written or file in self._ignored:
            return False
        with file_stream.LOCK:
            if not self._write_backs.begin(file):
                return False
            self.add(record.WRITING, file=file, pid=os.getpid())
            return True

    @property
    def awaits_write_back(self) -> bool:
        return bool(self._write_backs.pending)

    def finish_write_backs(self) -> None:
        """Record the content of those that are complete. It never waits for another thread's turn."""
        if file_stream.LOCK.acquire(blocking=False):
            try:
                for file, content in self._write_backs.take_complete().items():
                    self.add(record.WROTE, file=file, pid=os.getpid(), **asdict(versions.describe(file, content)))
            finally:
                file_stream.LOCK.release()

    def note_removed(self, name: str) -> None:
        """Call before the process deletes, moves or replaces a file, a link or a folder."""
        path = absolute(name)
        if path in self._inputs or path in self._folders:
            with file_stream.LOCK:
                gone = {file for file in self._inputs if file == path or file.startswith(f"{path}/")}
                for file in sorted(gone - self._written):
                    self.add(record.WRITTEN, file=file)

    # The record

    def has_use(self, key: str, launch: int | None) -> bool:
        """Whether the record has a named file's reading after that launch, or without a launch its writing."""
        with file_stream.LOCK:
            self._catch_up()
            return (key, launch) in self._uses

    def add(self, event: str, **fields: Any) -> None:
        """Append an entry. If that fails, it is written with the next one."""
        origin = self.origin
        entry = {"event": event, "attempt": origin.attempt, "requested": origin.requested, **fields}
        entry |= {"rank": origin.rank, "format": record.FORMAT}
        if event == record.READ:
            entry["place"] = origin.place
        with file_stream.LOCK, suppress(OSError):  # a full disk is reported by whatever needs it more
            self._own_entries.append({"event": event, **fields})
            self.learn([entry])
            self._unwritten.append(entry)
            self._start_storage().post(self._write)

    @file_stream.paused()
    def _write(self) -> None:
        if entries := self._unwritten[:]:
            record.append(Path(self.origin.node_dir), entries)
            del self._unwritten[: len(entries)]

    def _catch_up(self) -> None:
        with suppress(OSError):
            read = file_stream.paused()(partial(record.read_from, Path(self.origin.node_dir), self._offset))
            entries, self._offset = self._start_storage().call(read)
            self.learn(entries)

    def _start_storage(self) -> StorageThread:
        """Return the thread that uses the run directory, so that a stall there does not hold the script up for long."""
        if self._storage is None:
            self._storage = StorageThread()
        return self._storage
