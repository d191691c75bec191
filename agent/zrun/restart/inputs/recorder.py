"""Adds the inputs that one process reads to the record, and the files that it writes, whose changes are no edits."""

import io
import math
import os
import stat
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from zrun.core.hooks.patches import is_on
from zrun.formats.inputs import contents, meaning, record, samples
from zrun.formats.inputs.record import Entry
from zrun.formats.inputs.versions import digest_of
from zrun.restart.inputs.data_sets import DataSets
from zrun.restart.inputs.limits import MAX_KEPT_BYTES, MAX_SETTINGS_BYTES, MOST_SAMPLED_FILES
from zrun.restart.inputs.readings import Reading, Readings
from zrun.restart.inputs.selection import InputSelection, absolute
from zrun.restart.inputs.write_backs import WriteBacks
from zrun.restart.inputs.writer import RecordWriter
from zrun.watch.process import file_stream

_MOST_PROMPT: Final = 100
"""Once a process has this many inputs, its modules are recorded in batches."""
_BEGINNING_BYTES: Final = 1 << 16
"""A file of `torch.save` begins with the names of its tensors."""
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
        self._readings = Readings()
        self._originals: dict[str, str] = {}
        """The source of each copy that the process has made."""
        self._unread_counts: Counter[tuple[bool, bool]] = Counter()
        """By whether the file existed and lies outside the roots, so that no series crowds out a rewritten one."""
        self._own_entries: list[Entry] = []

        # What is known of the record, which the node's other processes extend too
        self._has_caught_up = False
        self._command_began_at = math.inf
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
        self._described: dict[str, str] = {}
        """The `tree` of each content that this node has kept or parsed, by its digest."""
        self._data_sets = DataSets()
        self._sampled: set[str] = set()
        """The large or binary inputs."""
        self._uses: set[tuple[str, int | None]] = set()
        """The key of each named file that was used, with the launch of its reading, or None for a writing."""
        self._writer = RecordWriter(origin.node_dir)
        self._write_backs = WriteBacks()

    def after_fork(self) -> None:
        self.origin = self.origin.for_child()
        self._writer = RecordWriter(self.origin.node_dir, self._writer.offset)
        self._has_caught_up = False
        self._write_backs = WriteBacks()

    def learn(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            if entry["event"] == record.STARTED:
                self._job_began_at = min(self._job_began_at, entry["at"])
                if entry["requested"] == self.origin.requested:
                    self._requested_at = min(self._requested_at, entry["at"])
                    self._command_began_at = min(self._command_began_at, entry.get("began_at", math.inf))
            elif entry["event"] == record.DATA and entry["requested"] == self.origin.requested:
                self._data_sets.add(entry["files"])
            elif entry["event"] == record.WRITTEN:
                self._written.add(entry["file"])
            elif entry["event"] == record.IGNORED and entry["requested"] == self.origin.requested:
                self._ignored.add(entry["file"])
            elif entry["event"] == record.WRITING:
                self._written_back.add(entry["file"])
            elif entry["event"] in (record.SAMPLED, record.OVERWRITTEN):
                self._uses.add((entry["key"], entry.get("launch")))
            elif entry["event"] == record.READ:
                self._learn_reading(entry)

    def _learn_reading(self, entry: Entry) -> None:
        file = entry["file"]
        node = self.origin.node_dir.rpartition("/")[2]
        if entry.get("node", node) == node:
            self._described[entry["digest"]] = entry["tree"]
            if entry["attempt"] == self.origin.attempt:
                self._digests.setdefault(file, entry["digest"])
        if entry.get("blocks") and entry["requested"] == self.origin.requested and file not in self._sampled:
            self._sampled.add(file)
            self._data_sets.add([file])
        if not entry.get("is_late"):
            self._of_set_up.add(file)
        if file not in self._inputs:
            if entry["is_new"]:
                self._new.add(file)
            self._inputs.add(file)
            if file.rpartition("/")[0] not in self._folders:
                self._folders.update(map(str, Path(file).parents))

    def move_to(self, origin: ProcessOrigin) -> None:
        """Continue in another job, and record there what is known so far."""
        with file_stream.LOCK:
            self._writer.finish()
            self.origin = origin
            self._writer = RecordWriter(origin.node_dir)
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

    @property
    def _is_worker(self) -> bool:
        """Whether this is a rank's child, which reads data, and hardly any settings."""
        return self.origin.rank is None and not self.is_below_wrapper

    @property
    def _sees_saves(self) -> bool:
        """Whether the job's calls of `torch.save` are noted, which writes in native code."""
        return not self.is_below_wrapper and is_on("torch-files")

    def is_workers_data(self, file: str) -> bool:
        """Unlike `is_data`, this needs no look at the stack, which takes longer than the reading of a small file."""
        is_other = file in self._inputs or file in self.selection.named or file.endswith(".py")
        return self._is_worker and not is_other and self._data_sets.is_beyond_sample(file)

    def is_data(self, file: str, reading: Reading) -> bool:
        return file not in self._inputs and self._readings.is_data(reading.site)

    def note_unnamed_read(self, file: str, reading: Reading) -> None:
        """Like `note_read`, for a file that may well be data or another program's output. See readings.py."""
        if not reading.step:
            self._note_original(file, is_module=False)
        if file in self._seen or not self.selection.may_be_input(file):
            return
        with file_stream.LOCK:
            # This comes before any call to the storage, because a loader's worker opens each of its samples.
            if self._readings.admit(file, reading) and self._examine(file, is_late=bool(reading.step)):
                self._readings.note_sampled(reading.site)
            if sample := [file for file in self._readings.take_data(reading.site) if file in self._inputs]:
                self.add(record.DATA, files=sample)
            if self._is_in_output_folder(file):
                self._ignore([file])

    def _is_in_output_folder(self, file: str) -> bool:
        return self.selection.is_outside(file) and self.selection.find_outer_folder(file) in self._ignored

    def look_for_polling(self, file: str, reading: Reading) -> None:
        # A script may write its defaults into a control file, and poll that from another line.
        from_any_site = file not in self._of_set_up or file in self._written_back
        if file in self._inputs and file not in self._sampled:
            with file_stream.LOCK:
                has_changed = partial(self._has_changed, file)
                if self._readings.note_again(file, reading, from_any_site=from_any_site, has_changed=has_changed):
                    self._ignore([file])

    def _has_changed(self, file: str) -> bool:
        with suppress(OSError):
            is_newer = Path(file).stat().st_ctime > self._requested_at
            return is_newer and digest_of(Path(file).read_bytes()) != self._digests.get(file)
        return False

    def look_for_rolling(self, file: str) -> None:
        """Call for each file that the process reads, also in a loader's worker."""
        if not self._has_caught_up:
            with file_stream.LOCK:
                self._catch_up()
        if rolling := self._data_sets.take_rolling(file, self._requested_at):
            with file_stream.LOCK:
                self._ignore(rolling)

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
            self._examine(file, is_module=is_module)

    def _examine(self, file: str, *, is_module: bool = False, is_late: bool = False) -> bool:
        """Record the file if it is an input. Return whether it is large or binary."""
        with suppress(OSError):
            status = os.stat(file)  # noqa: PTH116
            if not stat.S_ISREG(status.st_mode):
                return False
            is_large = not is_module and status.st_size > MAX_SETTINGS_BYTES
            content = _read(file, _BEGINNING_BYTES if is_large else -1)
            self._seen.add(file)
            is_data = is_large or b"\0" in content
            if self.selection.is_signal(file, content) or self.selection.links_away(file):
                return is_data

            # A shell's `cp -a`, `rsync` or `tar` gives a new file an old time of modification.
            made_at = max(status.st_mtime, status.st_ctime) if self.is_below_wrapper else status.st_mtime
            if not is_data:
                self._add_text(file, content, made_at, is_module=is_module, is_late=is_late)
            elif self.selection.may_be_data(file, content[:_BEGINNING_BYTES], sees_saves=self._sees_saves):
                self._add_sample(file, status.st_size, made_at, is_late=is_late)
            return is_data
        return False

    def _add_text(self, file: str, content: bytes, made_at: float, *, is_module: bool, is_late: bool) -> None:
        may_wait = is_module and len(self._seen) > _MOST_PROMPT
        # Rank 0 records each module anyway, so the other processes' entries would spare it nothing.
        if not (may_wait and (self._writer.has_open_batch or self.origin.rank == 0)):
            self._catch_up()
        is_code = is_module or file.endswith(".py")
        if not is_code and (self._is_output(file, made_at) or self.selection.is_of_checkpoint(file)):
            return

        is_source = not is_late and (is_code or self.selection.may_be_source(file))
        if is_source:
            self.sources.add(file)
        # A launch goes by what rank 0 has read, so another process's entry does not replace that rank's.
        is_known = file in self._digests and not (is_source and self.origin.rank == 0)
        if is_known or file in self._written or file in self._ignored:
            return
        facts = {"is_new": made_at > self._job_began_at, "is_late": is_late, "is_source": is_source}
        is_just_written = self._command_began_at < made_at <= self._requested_at
        if is_just_written and file in self.selection.named:
            facts["is_of_command"] = True
        self._add_version(record.READ, file, content, may_wait=may_wait, **facts)
        is_settings = file in self.selection.named and file.endswith(meaning.SUFFIXES)
        if is_just_written and not (is_code or is_settings):
            self._ignore([file])  # it stays a source, by which a launch tells the members of a sweep apart

    def _is_output(self, file: str, made_at: float) -> bool:
        """Whether a program of the job may have written the file unseen, before the job's first reading."""
        if file in self._inputs:
            return False
        if file in self.selection.named:
            return self.is_below_wrapper and made_at > self._requested_at
        return made_at > self._job_began_at

    def _add_version(self, event: str, file: str, content: bytes, **fields: Any) -> None:
        """Keep the content, so that it need not be parsed yet. That of a file with a credential is never kept."""
        digest = digest_of(content)
        tree = self._described.get(digest, "")
        is_small = file.endswith(".py") or (len(content) <= MAX_KEPT_BYTES and not self._is_worker)
        if digest not in self._described and is_small and file.endswith(meaning.SUFFIXES):
            if not contents.may_have_credential(file, content):
                fields["content"] = content
            elif file.endswith((".py", ".json")):  # another parser would have to be imported
                tree = meaning.digest_meaning(file, content)
        self.add(event, file=file, size=len(content), digest=digest, tree=tree, **fields)

    def _add_sample(self, file: str, size: int, made_at: float, *, is_late: bool) -> None:
        """Raises OSError."""
        self._catch_up()
        is_named = file in self.selection.named
        is_just_written = self._command_began_at < made_at <= self._requested_at
        has_room = is_named or file in self._sampled or len(self._sampled) < MOST_SAMPLED_FILES
        is_settled = file in self._digests or file in self._written or file in self._ignored
        if has_room and not (is_settled or is_just_written or self._is_output(file, made_at)):
            blocks = samples.BLOCKS if is_named else samples.FEW_BLOCKS
            digest = samples.read_sample(Path(file), size, blocks)
            facts: dict[str, Any] = {"is_new": made_at > self._job_began_at, "is_late": is_late, "is_source": False}
            self.add(record.READ, file=file, size=size, digest=digest, tree="", blocks=blocks, **facts)

    # Writing

    def note_created(self, name: str) -> None:
        """Call before the process makes a folder or writes a file, even if that exists.

        A named folder outside the project that holds it is for output or a cache, which other jobs may share.
        """
        path = absolute(name)
        folder = self.selection.find_outer_folder(path)
        # What the command names below that folder is the job's own, and says nothing of its neighbours.
        inner = (name for name in self.selection.named if name.startswith(folder))
        if not folder or folder in self._ignored or any(f"{path}/".startswith(f"{name}/") for name in inner):
            return
        with file_stream.LOCK:
            self.add(record.IGNORED, file=folder)
            self._catch_up()
            self._ignore(sorted(filter(self._is_in_output_folder, self._inputs)))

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
        is_settings &= file not in self._sampled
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
                    self._add_version(record.WROTE, file, content, pid=os.getpid())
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

    def add(self, event: str, *, content: bytes | None = None, may_wait: bool = False, **fields: Any) -> None:
        """Append an entry. See RecordWriter for `content` and `may_wait`."""
        origin = self.origin
        entry = {"event": event, "attempt": origin.attempt, "requested": origin.requested, **fields}
        entry |= {"rank": origin.rank, "format": record.FORMAT}
        if event == record.READ:
            entry["place"] = origin.place
        with file_stream.LOCK:
            self._own_entries.append({"event": event, "content": content, **fields})
            self.learn([entry])
            self._writer.add(entry, content, may_wait=may_wait)

    def _catch_up(self) -> None:
        self._has_caught_up = True
        self.learn(self._writer.read_new())


def _read(file: str, size: int) -> bytes:
    with io.FileIO(file) as stream:
        return stream.read(size)
