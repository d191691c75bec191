"""Collects an attempt's output on this node: two spools per rank, their last lines, and warnings to forward.

A *spool* is a node-local file with one stream's raw output. Each rank's output takes this way:

    rank-R.out, rank-R.err -> Spool, which makes JSON lines -> LogFile, in the run directory

A DeferredLog in front of the LogFile keeps stalled storage from blocking the agent, and an OffsetFile tells a restarted
agent where to continue. The ranks' metrics and records of batches are copied along with the output.
"""

import time
from collections import deque
from collections.abc import Callable
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import Final, TypeVar

from zrun.agent.launch.torchrun import AttemptPaths
from zrun.agent.logs.batch_records import BatchRecords
from zrun.agent.logs.converted import LAST_LINES, ConvertedBlock
from zrun.agent.logs.deferred import DeferredLog
from zrun.agent.logs.metrics import MetricLog
from zrun.agent.logs.offsets import OffsetFile
from zrun.agent.logs.parse import LogSource
from zrun.agent.logs.spool import Spool
from zrun.agent.logs.writer import SMALLEST_CAP, LogFile
from zrun.agent.monitor.communicator_errors import CommunicatorErrors
from zrun.agent.monitor.log_steps import LogSteps
from zrun.core.host.storage_thread import StorageStalledError, StorageThread
from zrun.core.strings.redact import Redactor
from zrun.formats.logs.spools import spool_path
from zrun.wire.report import WarnLine

MAX_FORWARDED_LINES: Final = 100
"""How many warnings, and as many errors, are forwarded per report. The rest are only counted."""
MAX_FORWARDED_LENGTH: Final = 2000
POLL_S: Final = 0.1
"""Time budget of one poll, so that the agent's loop is never blocked. The remaining output waits in the files."""
_RAW_SUFFIXES: Final = {".out", ".err", ".notes", ".stacks", ".metrics"}
_BY_TIME: Final = attrgetter("ts")
_T = TypeVar("_T")
_S = TypeVar("_S")
STREAMS: Final = ((1, "stdout"), (2, "stderr"))


class AttemptLogs:
    """The logs of all local ranks.

    Each rank has a Spool for its raw stdout and one for its stderr, which both write to its LogFile. `poll` advances
    them in turn. Each converted block is also searched for steps and communicator errors, and its warnings and errors
    wait for `take_alerts`. Disk errors are passed to `warn` instead of being raised.
    """

    def __init__(
        self,
        paths: AttemptPaths,
        ranks: list[int],
        cap_bytes: int,
        warn: Callable[[str], None],
        redactor: Callable[[], Redactor] = Redactor,
        steps: LogSteps | None = None,
        storage: StorageThread | None = None,
    ) -> None:
        self._job = paths.job
        self._attempt = paths.attempt
        self._warn = warn
        self._paths = paths
        self._redactor = redactor
        self._storage = storage

        self._files: list[LogFile] = []
        self._tails: dict[int, deque[str]] = {}
        self._spools: dict[int, list[Spool]] = {}
        self._sinks: list[LogFile | DeferredLog] = []
        """What the spools write to: each of `_files`, behind a DeferredLog if there is a storage thread."""
        self._offset_files: dict[int, OffsetFile] = {}
        self._next_position = 0
        """The position of the rank that the next poll serves first."""
        self.is_behind = False
        """The last poll has left output unread."""

        self._warnings: list[WarnLine] = []
        self._errors: list[WarnLine] = []
        """Errors have their own queue, so that warnings cannot crowd them out."""
        self._steps = steps or LogSteps(None)
        self.communicator_errors = CommunicatorErrors({})
        self._dropped_alerts = 0
        self._last_error = ""

        self.metrics = MetricLog(paths, [], cap_bytes * len(ranks), warn, redactor, storage)
        self._batches = BatchRecords(paths.spool_dir, paths.folder.batch_records(paths.attempt), storage)
        self._first_rank = min(ranks, default=0)
        self.add_ranks(ranks, cap_bytes)

    def add_ranks(self, ranks: list[int], cap_bytes: int) -> None:
        """Collect the output of these ranks too. The cap also applies to the earlier ones."""
        paths = self._paths
        for log in self._files:
            log.cap = max(cap_bytes, SMALLEST_CAP)
        self.metrics.add_ranks(ranks)

        for rank in sorted(ranks):
            offsets = self._offset_files[rank] = OffsetFile(paths.spool_dir / f"rank-{rank}.offset")
            log = LogFile(paths.folder.rank_log(paths.attempt, rank), cap_bytes, offsets)
            sink = log if self._storage is None else DeferredLog(log, self._storage)
            self._files.append(log)
            self._sinks.append(sink)
            self._tails[rank] = deque(maxlen=LAST_LINES)
            self._spools[rank] = [
                Spool(
                    source=spool_path(paths.spool_dir, rank, number),
                    place=LogSource(self._job, paths.attempt, paths.node, rank, rank - self._first_rank, stream),
                    sink=sink,
                    offsets=offsets,
                    tail=self._tails[rank],
                    on_block=partial(self._on_block, rank),
                    redactor=self._redactor,
                )
                for number, stream in STREAMS
            ]

    def poll(self) -> None:
        """Process new output round-robin, so that one noisy rank cannot starve the others."""
        self._batches.poll()
        self.metrics.poll()

        pending_ranks = list(self._spools)
        pending_ranks = pending_ranks[self._next_position :] + pending_ranks[: self._next_position]
        self._next_position = (self._next_position + 1) % max(1, len(pending_ranks))
        until = time.monotonic() + POLL_S
        while pending_ranks and time.monotonic() < until:
            # Each round converts one block per spool, and keeps the ranks that may have more.
            pending_ranks = [rank for rank in pending_ranks if any(self._for_each_spool(rank, Spool.poll))]
        self.is_behind = bool(pending_ranks)

    def drain(self, ranks: list[int] | None = None) -> None:
        """Process all remaining output of ranks that have exited."""
        self.metrics.drain()
        if ranks is None:
            ranks = list(self._spools)
        for rank in ranks:
            self._for_each_spool(rank, Spool.drain)
        self._batches.drain()

    def append_message(self, rank: int, text: str, level: str = "error") -> None:
        """Append a zrun message to an exited rank's log. It does not count among the rank's last lines."""
        self.drain([rank])
        # Both spools write to the same log, so one of them is enough.
        for spool in self._spools.get(rank, [])[-1:]:
            self._guard(rank, spool, lambda spool: spool.append_message(text, level))

    def remove_drained(self) -> None:
        """Delete the fully processed raw files of a finished attempt. The others remain for the next agent."""
        self.drain()
        self._batches.drain(remove=True)
        self.metrics.remove_drained()
        for rank in self._spools:
            # The offsets may go only once both raw files are gone.
            if all(self._for_each_spool(rank, Spool.remove)):
                self._guard(rank, self._offset_files[rank], OffsetFile.remove)

    def last_lines(self, rank: int) -> list[str]:
        return list(self._tails.get(rank, ()))

    def take_alerts(self) -> tuple[list[WarnLine], int]:
        """Return the warnings and errors since the last call, and the number dropped."""
        alerts = sorted([*self._warnings, *self._errors], key=_BY_TIME)
        dropped = self._dropped_alerts
        self._warnings = []
        self._errors = []
        self._dropped_alerts = 0
        return alerts, dropped

    def close(self) -> None:
        self.metrics.close_file()
        for spools in self._spools.values():
            for spool in spools:
                spool.close()
        for sink in self._sinks:
            sink.close()
        for offsets in self._offset_files.values():
            offsets.close()

    def _for_each_spool(self, rank: int, operation: Callable[[Spool], _T]) -> list[_T | int]:
        """Apply `operation` to each of the rank's spools. A disk error gives the result 0."""
        return [self._guard(rank, spool, operation) for spool in self._spools.get(rank, [])]

    def _guard(self, rank: int, target: _S, operation: Callable[[_S], _T]) -> _T | int:
        """Return `operation(target)`. A disk error or a stall gives 0, which callers take for "nothing was done"."""
        try:
            return operation(target)
        except StorageStalledError:  # the output waits in the spool; a lasting stall is reported elsewhere
            return 0
        except OSError as error:  # a full disk must not end training: the rest waits in the spool
            if str(error) != self._last_error:
                self._last_error = str(error)
                self._warn(f"log of rank {rank} cannot be written: {error}")
            return 0

    def _on_block(self, rank: int, block: ConvertedBlock) -> None:
        self._steps.scan(rank, block.texts, time.monotonic())
        self.communicator_errors.scan(rank, block.texts, time.monotonic())
        for alert in block.alerts:
            # An alert stands for `count` lines of one level. Those that do not fit in the queue stay only in the log.
            queue = self._warnings if alert.level == "warning" else self._errors
            texts = alert.texts[: MAX_FORWARDED_LINES - len(queue)]
            queue += [
                WarnLine(self._job, self._attempt, rank, alert.at, alert.level, text[:MAX_FORWARDED_LENGTH])
                for text in texts
            ]
            self._dropped_alerts += alert.count - len(texts)


def cap_per_rank(max_size_bytes: int, ranks: int) -> int:
    """Return the size cap per rank that keeps an attempt's logs within logs.max_size."""
    return max_size_bytes // max(1, ranks)


def unread_attempts(node_folder: Path, before: int | None = None) -> list[tuple[int, list[int]]]:
    """List (attempt, ranks) that still have raw output, oldest first; with `before`, only earlier attempts."""
    attempts: list[tuple[int, list[int]]] = []
    for folder in node_folder.glob("attempt-*"):
        ranks = sorted(
            {int(path.stem.removeprefix("rank-")) for path in folder.glob("rank-*") if path.suffix in _RAW_SUFFIXES}
        )
        number = folder.name.removeprefix("attempt-")
        if ranks and number.isdigit() and (before is None or int(number) < before):
            attempts.append((int(number), ranks))
    return sorted(attempts)
