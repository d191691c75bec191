"""Records the values that a script or its framework reports, and notices a loss that is not finite.

Reports are appended to a file on the node's own storage, from which the agent copies it to the run directory. The
latest values also go to the heartbeat, for the status. This module must not import torch.
"""

import functools
import json
import math
import os
import threading
import time
from collections import deque
from collections.abc import Mapping
from typing import Any, Final

from zrun.core.host.private_files import identify_file, open_append
from zrun.core.ipc.events import RankEventKind, RankEventWriter
from zrun.core.ipc.heartbeat import METRICS_MAX
from zrun.core.strings.text import encodable
from zrun.formats.metrics.losses import loss_priority
from zrun.formats.metrics.records import Record, to_value
from zrun.watch.guard import Guard
from zrun.watch.rank.context import RankContext

LASTING_STEPS: Final = 10
"""A loss that is not finite in this many consecutive reported steps is more than one bad batch."""


class BoundedMetrics:
    """The latest value of each metric, for the status. Losses have priority, then the names that came first."""

    def __init__(self) -> None:
        self._values: dict[str, Any] = {}

    def update(self, reported: Mapping[str, Any]) -> dict[str, Any]:
        """Merge one report and return the metrics to publish."""
        values = {**self._values, **reported}
        if _size(values) > METRICS_MAX:
            fitting = set()
            free_bytes = METRICS_MAX
            for name in sorted(values, key=lambda name: -loss_priority(name)):
                if (size := _size({name: values[name]})) <= free_bytes:  # its braces count as much as a separator
                    fitting.add(name)
                    free_bytes -= size
            values = {name: value for name, value in values.items() if name in fitting}
        self._values = values
        return values


_encodable_name: Final = functools.lru_cache(maxsize=1024)(encodable)


def _size(values: dict[str, Any]) -> int:
    """Return the length of the values as JSON. Values that cannot be encoded count as too large."""
    try:
        return len(json.dumps(values))
    except (TypeError, ValueError):
        return METRICS_MAX + 1


class MetricRecorder:
    """Writes a rank's reports and watches its loss. It never raises, and records nothing without an agent.

    `record` writes a report, and `watch` checks it. `loss_priority` rates how much a name looks like the training loss,
    with 0 for not at all. Only the names with the highest rating so far are watched.

    A *run* is a series of consecutive reported steps whose loss is NaN or infinite. The agent is told:

        at once                    of the process's first run
        after LASTING_STEPS        of every run, so that one early overflow does not hide a later divergence
        at the next finite loss    that an announced run has ended
    """

    def __init__(self, rank: RankContext) -> None:
        self.rank = rank
        self._guard = Guard("recording metrics", rank.warn)
        self._latest = BoundedMetrics()
        self._queued: deque[tuple[float, int, Mapping[str, Any]]] = deque()
        """The time, step and values of each report that is not written yet."""
        self._lock = threading.RLock()
        self._report_count = 0
        self._spool: tuple[int, object] | None = None
        """The descriptor of the metrics file, and that file's identity."""
        self._write_failed = False

        self._priority = 0
        """The highest `loss_priority` of any name so far, or 0 before the first loss."""
        self._non_finite: dict[str, int] = {}
        """The watched names whose newest value is not finite, with its step."""
        self._run_start: tuple[int, str, float] = (0, "", 0.0)
        """The step, name and value with which the current run of non-finite losses began."""
        self._run_length = 0
        self._finite_step: int | None = None
        """The newest step in which the watched losses were finite."""
        self._announced = False
        """Whether this process has announced any run."""
        self._owes_recovery = False
        """A run was announced, and its end has not been yet."""

    def finite_loss(self) -> bool | None:
        """Whether the newest loss is finite, or None if there has been none."""
        return not self._non_finite if self._priority else None

    def diverged_at(self) -> int | None:
        """The step since which the loss has not been finite, if this process has seen a finite one before it."""
        return self._run_start[0] if self._non_finite and self._finite_step is not None else None

    def record(self, step: int, values: Mapping[str, Any]) -> None:
        """Write one report."""
        self.record_later(step, values)
        self.flush()

    def record_later(self, step: int, values: Mapping[str, Any]) -> None:
        """Queue one report for `flush`. Writing it in each step would cost several times as much, with cold caches."""
        rank = self.rank
        if values and rank.heartbeat is not None and rank.notes is not None and not self._guard.disabled:
            self._queued.append((time.time(), step, values))

    def flush(self, *, older_than_s: float = 0.0) -> None:
        """Write the queued reports, if the first has waited that long. Any thread may call it."""
        rank = self.rank
        if not self._queued or rank.heartbeat is None or rank.notes is None:
            return

        with self._lock, self._guard:
            if not self._queued or (older_than_s and abs(time.time() - self._queued[0][0]) < older_than_s):
                return
            reports = [self._queued.popleft() for _ in range(len(self._queued))]
            try:
                os.write(self._open(rank.notes), b"".join(self._encode(*report) for report in reports))
            except OSError as error:
                if not self._write_failed:
                    self._write_failed = True
                    rank.warn(f"metrics are being lost from step {reports[0][1]} on: {error}")
            newest = {name: value for _, _, values in reports for name, value in values.items()}
            rank.heartbeat.put_metrics(self._latest.update(newest))

    def _encode(self, at: float, step: int, values: Mapping[str, Any]) -> bytes:
        self._report_count += 1
        stored = {_encodable_name(str(name)): to_value(value) for name, value in values.items()}
        return Record(round(at, 3), self.rank.attempt, self.rank.rank, step, self._report_count, stored).to_line()

    def _open(self, notes: RankEventWriter) -> int:
        """Return the metrics file's descriptor. Open it again if the script has closed it, and perhaps reused it."""
        if self._spool is None or identify_file(self._spool[0]) != self._spool[1]:
            handle = open_append(notes.path.with_name(f"rank-{self.rank.rank}.metrics"))
            self._spool = (handle, identify_file(handle))
        return self._spool[0]

    def watch(self, step: int, values: Mapping[str, Any], *, announce: bool = True) -> None:
        """Check the losses among `values`. Without `announce`, the agent is not told of a loss that is not finite."""
        losses = {name: value for name, value in values.items() if isinstance(value, float) and loss_priority(name)}
        # A drill traces the losses, to compare them with those of an undisturbed run.
        if self.rank.trace is not None:
            self.rank.trace.record_losses(step, losses)

        if (priority := max(map(loss_priority, losses), default=0)) > self._priority:
            self._priority = priority
            self._non_finite = {}
        for name, value in losses.items():
            if loss_priority(name) < self._priority:
                continue
            if not math.isfinite(value):
                self._count_bad(step, name, value, announce=announce)
            elif self._non_finite.get(name) != step:  # a finite micro-batch does not clear a bad one of the same step
                self._non_finite.pop(name, None)

        # This report has a watched loss, and all watched losses are finite now.
        if priority and priority == self._priority and not self._non_finite:
            self._finite_step = step
            if self._owes_recovery:
                self._owes_recovery = False
                self.rank.note(RankEventKind.LOSS_COURSE, step=step, finite=True)

    def _count_bad(self, step: int, name: str, value: float, *, announce: bool) -> None:
        """Add a non-finite loss to the current run, and announce that run if it is due."""
        if not self._non_finite:
            self._run_start = (step, name, value)
            self._run_length = 0
        is_new_step = step not in self._non_finite.values()
        self._non_finite[name] = step
        self._run_length += is_new_step

        lasting = is_new_step and self._run_length == LASTING_STEPS
        if announce and (lasting or not self._announced):
            self._announced = True
            self._owes_recovery = True
            first_step, name, value = self._run_start
            last_finite_step = self._finite_step if lasting else None
            self.rank.note(
                RankEventKind.BAD_LOSS, step=first_step, name=name, value=str(value), lasts_after=last_finite_step
            )
            self.rank.note(RankEventKind.LOSS_COURSE, step=step, finite=False)


def recorder_of(rank: RankContext) -> MetricRecorder:
    """Return the rank's recorder, which Session and the frameworks share."""
    return rank.part(MetricRecorder)
