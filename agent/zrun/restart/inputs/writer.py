"""Appends one process's entries to its node's record, and reads those of the node's other processes.

A thread uses the run directory, so that a stall there does not hold the script up for long.
"""

import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from zrun.core.host.storage_thread import StorageThread
from zrun.formats.inputs import contents, record
from zrun.formats.inputs.record import Entry
from zrun.watch.process import file_stream

_BATCH_S: Final = 0.1


class RecordWriter:
    """Call it under the lock of the file stream. `offset` is how far the process has read the record."""

    def __init__(self, node_dir: str, offset: int = 0) -> None:
        self.offset = offset
        self.has_open_batch = False
        self._node_dir = Path(node_dir)
        self._unwritten: list[tuple[Entry, bytes | None]] = []
        self._storage: StorageThread | None = None

    def add(self, entry: Entry, content: bytes | None, *, may_wait: bool) -> None:
        """Append an entry, and keep the file's `content`. If that fails, they are written with the next one.

        With `may_wait`, the entry is written a moment later, together with those that follow.
        """
        self._unwritten.append((entry, content))
        with suppress(OSError):  # a full disk is reported by whatever needs it more
            if not may_wait:
                self._start_storage().post(self._write)
            elif not self.has_open_batch:
                self.has_open_batch = True
                self._start_storage().start(self._write_batch)

    def read_new(self) -> list[Entry]:
        with suppress(OSError):
            read = file_stream.paused()(partial(record.read_from, self._node_dir, self.offset))
            entries, self.offset = self._start_storage().call(read)
            return entries
        return []

    def finish(self) -> None:
        if self._storage is not None:
            self._storage.finish()

    @file_stream.paused()
    def _write_batch(self) -> None:
        time.sleep(_BATCH_S)
        self.has_open_batch = False
        # The node's ranks import the same modules at the same time.
        may_repeat = any(entry["rank"] != 0 for entry, _ in self._unwritten[:])
        known = record.read_from(self._node_dir, self.offset)[0] if may_repeat else []
        self._write(frozenset(map(_identify, known)))

    @file_stream.paused()
    def _write(self, known: frozenset[tuple[object, ...]] = frozenset()) -> None:
        taken = self._unwritten[:]
        new = [(entry, content) for entry, content in taken if not _is_repetition(entry, known)]
        if kept := {entry["digest"]: content for entry, content in new if content is not None}:
            contents.append(self._node_dir, kept)
        if new:
            record.append(self._node_dir, [entry for entry, _ in new])
        del self._unwritten[: len(taken)]

    def _start_storage(self) -> StorageThread:
        if self._storage is None:
            self._storage = StorageThread()
        return self._storage


def _identify(entry: Entry) -> tuple[object, ...]:
    return entry["event"], entry["attempt"], entry.get("file")


def _is_repetition(entry: Entry, known: frozenset[tuple[object, ...]]) -> bool:
    """A launch goes by what rank 0 has read, so another process's entry does not replace that rank's."""
    return entry["event"] == record.READ and entry["rank"] != 0 and _identify(entry) in known
