"""Copies the values that the ranks report from their spools to the run directory, and summarizes them for charts.

A *spool* is a node-local file to which a rank appends one line per record of values, such as a step's loss. All ranks'
lines go to one file per node. The summaries go to the coordinator with the agent's reports, for the dashboard.
"""

import contextlib
import math
import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from zrun.agent.launch.torchrun import AttemptPaths
from zrun.agent.logs.appender import Appender
from zrun.agent.logs.spool import HOLE, punch
from zrun.core.host.private_files import make_folder, write_text
from zrun.core.host.storage_thread import StorageStalledError, StorageThread
from zrun.core.strings.redact import Redactor
from zrun.formats.metrics.losses import loss_priority
from zrun.formats.metrics.points import MAX_CHARTS, Points, Summary
from zrun.formats.metrics.records import Record, to_number
from zrun.wire.metrics import MAX_NAME_LENGTH, ChartData, LastLoss

WRITE_EVERY_S: Final = 1.0
CLOSE_AFTER_S: Final = 3.0
"""The node's file is closed after this long without an append."""
BLOCK: Final = 1 << 16
"""Bytes that a poll reads per rank, unless one line is longer."""
MAX_WAITING: Final = 8 << 20
"""Bytes that wait in memory for stalled storage. The rest waits in the spools."""


class _RankSpool:
    """The file to which one rank appends its metrics.

    This agent has read it up to `read_offset`, and the run directory has it up to `stored_offset`. A restarted
    agent continues from `stored_offset`, which is kept in a second file.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset_file = path.with_suffix(".metrics-offset")
        self.read_offset = 0
        with contextlib.suppress(OSError, ValueError):
            self.read_offset = int(self._offset_file.read_text())
        self.stored_offset = self.read_offset

    def new_lines(self) -> list[bytes]:
        try:
            if self._path.stat().st_size <= self.read_offset:
                return []
            with self._path.open("rb") as file:
                file.seek(self.read_offset)
                lines = [line for line in file.readlines(BLOCK) if line.endswith(b"\n")]
        except OSError:
            return []  # the rank has reported nothing
        self.read_offset += sum(map(len, lines))
        return lines

    def mark_stored(self, offset: int) -> None:
        before = self.stored_offset
        self.stored_offset = offset
        if offset == before:
            return
        with contextlib.suppress(OSError):  # a later agent would repeat lines, which readers drop
            write_text(self._offset_file, str(offset))
            # Free the disk space of the stored part, in units of HOLE bytes. A hole leaves all offsets valid.
            if offset // HOLE > before // HOLE:
                with self._path.open("r+b") as file:
                    punch(file.fileno(), 0, offset // HOLE * HOLE)

    def remove(self) -> None:
        with contextlib.suppress(OSError):
            self._path.unlink(missing_ok=True)
            self._offset_file.unlink(missing_ok=True)


class MetricLog:
    """The metrics of one attempt on this node.

    Lines move from the spools to `_waiting`, and from there in one append a second to the node's file. They stay in
    `_waiting` until that append has succeeded, so a stall or a full disk only delays them. A poll never waits for the
    storage. Once the file holds `cap_bytes`, only the node's lowest reporting rank is still stored.
    """

    def __init__(
        self,
        paths: AttemptPaths,
        ranks: list[int],
        cap_bytes: int,
        warn: Callable[[str], None],
        redactor: Callable[[], Redactor],
        storage: StorageThread | None,
    ) -> None:
        self._job = paths.job
        self._attempt = paths.attempt
        self._file = paths.folder.node_metrics(paths.node)
        self._appender = Appender(self._file)
        self._is_close_due = False
        self._cap_bytes = cap_bytes
        self._warn = warn
        self._redactor = redactor
        self._storage = storage

        self._spool_dir = paths.spool_dir
        self._spools: dict[int, _RankSpool] = {}
        self.add_ranks(ranks)

        self._waiting = bytearray()
        self._pending_append: tuple[Future[int], int, dict[int, int]] | None = None
        """A future of the file's new size, the count of appended bytes, and each rank's spool offset after them."""
        self._written_at = -math.inf
        self._file_bytes = 0
        self._warned: set[str] = set()

        self._points = Points()
        self._charted: set[str] = set()
        self._has_omitted_chart = False
        """Whether a value has got no chart, because there are too many names."""
        self._main_loss: LastLoss | None = None

    def add_ranks(self, ranks: list[int]) -> None:
        self._spools |= {rank: _RankSpool(self._spool_dir / f"rank-{rank}.metrics") for rank in sorted(ranks)}

    def poll(self) -> None:
        self._read_spools()
        self._finish_write()
        if time.monotonic() >= self._written_at + WRITE_EVERY_S:
            self._write(wait=False)
        if time.monotonic() >= self._written_at + CLOSE_AFTER_S:
            self.close_file()

    def drain(self) -> None:
        """Read and store everything, unless the storage stalls or fails."""
        while self._read_spools():
            pass
        if self._pending_append is not None and self._storage is not None:
            with contextlib.suppress(StorageStalledError):
                self._storage.call(lambda: None)  # the thread works in order, so this waits for the append
        self._finish_write()
        # Each write makes room in `_waiting` for more of the spools.
        while self._write(wait=True):
            while self._read_spools():
                pass
        self.close_file()

    def close_file(self) -> None:
        """Close the node's file after any queued append. The next append opens it again."""
        if self._storage is None:
            self._appender.close()
        elif self._is_close_due:
            with contextlib.suppress(StorageStalledError):
                self._storage.start(self._appender.close)
                self._is_close_due = False

    def remove_drained(self) -> None:
        """Delete the spools of a finished attempt if all is stored. Otherwise they remain for the next agent."""
        self.drain()
        if not self._waiting:
            for spool in self._spools.values():
                spool.remove()

    def take_chart_data(self) -> ChartData:
        """Return the points that were read since the last call, each with its age in place of its time."""
        points = self._points.ordered()
        self._points = Points()
        now = time.time()
        aged = [replace(point, at=max(0.0, now - point.at)) for point in points]
        return ChartData(self._job, self._attempt, aged, self._main_loss, omitted=self._has_omitted_chart)

    def _read_spools(self) -> bool:
        """Read one block of each rank, and return whether there was any."""
        has_read = False
        redactor = self._redactor()
        for rank, spool in self._spools.items():
            lines = spool.new_lines() if len(self._waiting) < MAX_WAITING else []
            has_read |= bool(lines)
            should_store = bool(lines) and self._should_store(rank)
            for line in lines:
                if (record := Record.parse(line)) is None:
                    # A damaged line is neither stored nor charted.
                    continue
                if redactor.active:  # the job has secrets, which a value might contain
                    record = replace(record, values=redactor.value(record.values))
                if should_store:
                    self._waiting += record.to_line() if redactor.active else line
                self._summarize(record)
        return has_read

    def _should_store(self, rank: int) -> bool:
        """Whether this rank's new lines are still to be written to the node's file."""
        lowest = next(number for number, spool in self._spools.items() if spool.read_offset)
        if rank == lowest or self._file_bytes < self._cap_bytes:
            return True
        self._warn_once(f"{self._file.name} has reached its share of logs.max_size, so only rank {lowest} is recorded")
        return False

    def _summarize(self, record: Record) -> None:
        """Add the record's numbers to the charts. The first MAX_CHARTS names get one, and the main loss always does."""
        values: dict[str, Summary] = {}
        for full_name, value in record.values.items():
            if (number := to_number(value)) is None:
                continue
            name = full_name[:MAX_NAME_LENGTH]
            # Several names may look like a loss, and `replaces` picks the main one.
            loss = LastLoss(record.step, name, number, record.rank) if loss_priority(name) else None
            if loss is not None and loss.replaces(self._main_loss):
                self._main_loss = loss
            is_main_loss = loss is not None and self._main_loss is loss
            if name in self._charted or len(self._charted) < MAX_CHARTS or is_main_loss:
                self._charted.add(name)
                values[name] = Summary.of(number)
            else:
                self._has_omitted_chart = True
        if values:
            self._points.add(self._attempt, record.step, record.at, values)

    def _write(self, *, wait: bool) -> bool:
        """Start an append if none is in progress, and return whether it has already succeeded."""
        if self._pending_append is not None:
            return False
        offsets = {rank: spool.read_offset for rank, spool in self._spools.items()}
        if not self._waiting:
            return False

        self._written_at = time.monotonic()
        self._is_close_due = True
        work = partial(_append, self._appender, self._file, bytes(self._waiting))
        try:
            if self._storage is None:
                future: Future[int] = Future()
                future.set_result(work())
            else:
                # Both queue the work, and `post` also waits for it unless the storage stalls.
                future = self._storage.post(work) if wait else self._storage.start(work)
        except OSError as error:
            self._report_failure(error)
            return False
        self._pending_append = (future, len(self._waiting), offsets)
        return self._finish_write()

    def _finish_write(self) -> bool:
        """Take the result of the append if it has ended, and return whether it has succeeded."""
        if self._pending_append is None:
            return False
        future, length, offsets = self._pending_append
        if not future.done():
            return False

        self._pending_append = None
        if (error := future.exception()) is not None:
            self._report_failure(error)
            return False

        self._file_bytes = future.result()
        del self._waiting[:length]
        for rank, offset in offsets.items():
            self._spools[rank].mark_stored(offset)
        return True

    def _report_failure(self, error: BaseException) -> None:
        if not isinstance(error, StorageStalledError):  # a stall is reported once it lasts
            self._warn_once(f"metrics cannot be written: {error}")

    def _warn_once(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            self._warn(text)


def _append(appender: Appender, path: Path, lines: bytes) -> int:
    """Append the lines, and return the file's new size. Runs on the storage thread. Raises OSError."""
    try:
        return appender.append_lines(lines)
    except FileNotFoundError:
        # The folder is missing. `path` is PROJECT/RUNS/JOB/metrics/NODE.jsonl, so this raises if the user has deleted
        # the whole project, which must not be created again.
        path.parent.parent.parent.parent.stat()
        make_folder(path.parent)
        return appender.append_lines(lines)
