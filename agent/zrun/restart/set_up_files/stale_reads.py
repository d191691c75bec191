"""Finds out whether a file changes after this rank has read it, and before rank 0 has its process group.

Each reader looks for itself, since the same path may be another file on another node. It cannot go by its own group:
under NCCL, `init_process_group` may return before rank 0 has even called it. So rank 0 records when it has its group,
and which of the files that the ranks have read were unchanged then. A later change of those proves nothing.
"""

import os
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NoReturn

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.errors import ZrunError
from zrun.core.strings.formatting import format_list
from zrun.formats import set_ups
from zrun.restart.set_up_files.history import EarlierStarts, Version, read_version
from zrun.watch.errors import report
from zrun.watch.process import file_stream
from zrun.watch.rank.context import RankContext

POLL_S: Final = 0.5
_MOST_FILES: Final = 256
"""A rank follows only this many old files, the first that it reads."""
_REREAD_S: Final = 5.0
"""The time that a script has to read a changed file again, as one does that polls for a value of this attempt."""
_LINGER_S: Final = 2 * POLL_S
"""The time that the other ranks have to record their stale reads, so that one restart serves for all."""
_HOLD_S: Final = 4.0
"""The time that rank 0 gives a rank with a stale read to end the attempt, before the training can begin."""
_AFTER_ERROR_S: Final = 30.0
"""How long a rank that fails after reading an old file gives rank 0 to reach its process group."""
_MOST_RESTARTS_IN_A_ROW: Final = 3
"""After this many restarts for stale reads, another one only gets a warning."""


@dataclass
class _OldRead:
    content: bytes
    """What the script has got."""
    latest: Version
    latest_since: float


class StaleReads:
    """The old files that this rank has read. Any thread may call the methods."""

    def __init__(self, rank: RankContext, history: EarlierStarts, records: set_ups.AttemptRecords) -> None:
        self._rank = rank
        self._history = history
        self._records = records
        self._reads: dict[str, _OldRead] = {}
        self.has_arrived = False
        """This rank has called `init_process_group`."""

    def __bool__(self) -> bool:
        return bool(self._reads)

    def has_room_for(self, file: str) -> bool:
        return file not in self._reads and len(self._reads) < _MOST_FILES

    def add(self, file: str) -> bool:
        """Note that the script is about to read an old file. Return False if it `is_too_late` for that."""
        with file_stream.LOCK:
            if (version := read_version(file)) is not None:
                self._records.add_read(file, version.content)
                if self.is_too_late():  # after the record, so that rank 0 is otherwise sure to find that
                    return False
                self._reads[file] = _OldRead(version.content, version, time.monotonic())
        return True

    def is_too_late(self) -> bool:
        """Whether rank 0 may have its group, so that no read from now on can be stale."""
        return (set_ups.arrived(0) if self.has_arrived else set_ups.GROUP) in self._records.names()

    def forget(self, file: str) -> None:
        """The script knows of the file's change, because it makes that itself, or reads the new version."""
        if file in self._reads:
            with file_stream.LOCK:
                if (read := self._reads.pop(file, None)) is not None:
                    self._records.remove_read(file, read.content)

    def arrive(self) -> None:
        """Call before `init_process_group`, where the script commits to what it has read."""
        with file_stream.LOCK:
            if self._rank.rank == 0:
                # Rank 0 may have changed a file in a way that no audit event shows, as through a child process.
                for file in self._find_changed(self._records.names(), is_thorough=True):
                    self.forget(file)
            self.has_arrived = True
        self.check(is_thorough=True)

    def stop(self) -> None:
        with file_stream.LOCK:
            self._reads.clear()

    def after_step(self) -> None:
        """Look once more, and give up if rank 0's record of its group is not to be expected."""
        self.check()
        if self._reads and not (self.has_arrived and set_ups.STARTED in self._records.names()):
            self.stop()

    def after_error(self) -> None:
        """Let rank 0 finish its set-up. With an old port, every attempt might fail before the proof."""
        deadline = time.monotonic() + _AFTER_ERROR_S
        self.has_arrived = True
        while self._reads and time.monotonic() < deadline:
            is_last_look = set_ups.arrived(0) in self._records.names()
            self.check(is_thorough=True)
            if is_last_look:
                return
            self._rank.report_progress()
            time.sleep(POLL_S)

    def check(self, *, is_thorough: bool = False) -> None:
        """End the attempt if a read is stale. Without `is_thorough`, a file's old modification time is trusted."""
        with file_stream.LOCK:
            # A job that never forms a group has no set-up that could end, and its files may change at any time.
            may_judge = self.has_arrived or (self._history.has_had_group and self._rank.rank != 0)
            if not self._reads or not may_judge:
                return
            names = self._records.names()
            if set_ups.STARTED not in names:  # rank 0 is late, or has another run directory
                return

            changed = self._find_changed(names, is_thorough=is_thorough or set_ups.GROUP in names)
            if set_ups.GROUP in names:
                self._reads = {file: self._reads[file] for file in changed}
            # Until rank 0 arrives, it may publish more. But with an old port, this rank may never arrive itself.
            is_settled = self.has_arrived and set_ups.arrived(0) in names
            if any(is_settled or time.monotonic() - self._reads[file].latest_since >= _REREAD_S for file in changed):
                self._handle(changed)

    def _find_changed(self, names: set[str], *, is_thorough: bool) -> list[str]:
        changed = []
        for file, read in self._reads.items():
            # Opening is slower, and closing would release the script's POSIX locks on the file.
            if is_thorough or _modified_ns(file) != read.latest.modified_ns:
                version = read_version(file)
                if version not in (None, read.latest):
                    read.latest = version
                    read.latest_since = time.monotonic()
            content = read.latest.content
            may_be_unfinished = read.content.startswith(content) and set_ups.GROUP not in names
            if content != read.content and not may_be_unfinished:
                changed.append(file)

        # Rank 0 writes these records before it makes a later change, so they must be listed after the files were read.
        newer_names = self._records.names() if changed else names
        return [file for file in changed if set_ups.kept(file, self._reads[file].content) not in newer_names]

    def _handle(self, files: list[str]) -> None:
        """Record the proofs, and restart unless that has been tried, or the next attempt would be none the wiser."""
        rank = self._rank
        newly_proved = []
        for file in files:
            modified_ns = self._reads[file].latest.modified_ns
            change = set_ups.Change(rank.attempt, rank.rank, set_ups.digest(file), modified_ns)
            if set_ups.record_change(self._history.run, change) and not self._history.must_wait(rank.rank, file):
                newly_proved.append(file)

        last_attempts = set(range(rank.attempt - _MOST_RESTARTS_IN_A_ROW, rank.attempt))
        if newly_proved and not last_attempts <= {change.attempt for change in self._history.changes}:
            _end_attempt(rank, newly_proved)
        for file in files:
            del self._reads[file]
            rank.warn(
                f"a rank has read {file} as an earlier start had left it, and the file has changed since, so the "
                "ranks may disagree; have the script delete it once all ranks have read it"
            )


def record_group(history: EarlierStarts, records: set_ups.AttemptRecords) -> float:
    """Record that rank 0 has its group. Return how many seconds it should wait for a rank to end the attempt."""
    hold_s = 0.0
    for read_digest, file in records.reads().items():
        if (version := read_version(file)) is None:
            continue
        if set_ups.digest(file, version.content) == read_digest:
            records.add(set_ups.kept(file, version.content))
        elif history.is_new(version.modified_ns):
            hold_s = _HOLD_S
    records.add(set_ups.GROUP)
    return hold_s


def _modified_ns(file: str) -> int | None:
    with suppress(OSError):
        return Path(file).stat().st_mtime_ns
    return None


def _end_attempt(rank: RankContext, files: list[str]) -> NoReturn:
    """Exit with a refusal. An exception could not reach a script that waits at an old port, and it might be caught."""
    refusal = ZrunError(
        f"a rank has read {format_list(files, 3)} from an earlier start, before it was written again; "
        "from now on, the ranks wait for it"
    )
    refusal.code = ErrorCode.STALE_READ
    rank.has_script_ended = True
    report.send(rank, refusal, final=False)
    time.sleep(_LINGER_S)
    report.send(rank, refusal, final=True)
    os._exit(1)
