"""Copies the ranks' records of their batches from the spool directory to the run directory.

A rank writes them to numbered files, its *segments*, on node-local storage, so that slow shared storage cannot delay a
step. Only the newest segments are kept.
"""

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.agent.logs.appender import Appender
from zrun.core.host.private_files import make_folder, open_plain
from zrun.core.host.storage_thread import StorageThread
from zrun.formats.batches.records import KEPT_SEGMENTS, list_segments, segment_path

COPY_EVERY_S: Final = 5.0


class BatchRecords:
    """Copies one attempt's segments every few seconds.

    Each round appends what a copy still lacks. So it repairs a failed round, and a restarted agent can continue.
    Without a `storage` thread, there are no periodic rounds, and only `drain` copies.
    """

    def __init__(self, source: Path, target: Path, storage: StorageThread | None) -> None:
        self._source = source
        self._target = target
        self._storage = storage
        self._copied_bytes: dict[tuple[int, int], int] = {}
        """The bytes copied so far, by rank and segment number."""
        self._appenders: dict[tuple[int, int], Appender] = {}
        """The copies to which the last round has appended, which are still open."""
        self._due_at = time.monotonic() + COPY_EVERY_S

    def poll(self) -> None:
        if time.monotonic() >= self._due_at and self._storage is not None and self._storage.idle:
            self._due_at = time.monotonic() + COPY_EVERY_S
            self._storage.start(self._copy_all_segments)

    def drain(self, *, remove: bool = False) -> None:
        """Copy what is left. If the storage is stalled, return and let the copy happen once it answers.

        Pass `remove` once the ranks have ended, to delete their node-local segments.
        """
        if self._storage is None:
            self._copy_and_close(remove=remove)
        else:
            with suppress(OSError):
                self._storage.post(lambda: self._copy_and_close(remove=remove))

    def _copy_and_close(self, *, remove: bool) -> None:
        self._copy_all_segments(remove=remove)
        while self._appenders:
            self._appenders.popitem()[1].close()

    def _copy_all_segments(self, *, remove: bool = False) -> None:
        copied_before = dict(self._copied_bytes)
        for segment in list_segments(self._source):
            with suppress(OSError):  # no warning here, since the writer of the ranks' logs reports a full disk
                self._copy_segment(*segment)
                if remove:
                    segment_path(self._source, *segment).unlink()

        for segment in list(self._appenders):
            if self._copied_bytes.get(segment) in (None, copied_before.get(segment)):
                self._appenders.pop(segment).close()

    def _copy_segment(self, rank: int, number: int) -> None:
        with os.fdopen(open_plain(segment_path(self._source, rank, number)), "rb") as source:
            if os.fstat(source.fileno()).st_size == self._copied_bytes.get((rank, number)):
                return
            target = self._appenders.setdefault((rank, number), Appender(segment_path(self._target, rank, number)))
            try:
                source.seek(target.open())
            except FileNotFoundError:
                make_folder(self._target)
                source.seek(target.open())
            target.append(source.read())
            self._copied_bytes[rank, number] = source.tell()

        # Keep only this rank's newest KEPT_SEGMENTS copies.
        for old_rank, old_number in list(self._copied_bytes):
            if old_rank == rank and old_number <= number - KEPT_SEGMENTS:
                del self._copied_bytes[rank, old_number]
                segment_path(self._target, rank, old_number).unlink(missing_ok=True)
