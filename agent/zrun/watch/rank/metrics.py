"""Records the values that a script or its framework reports.

Reports are appended to a file on the node's own storage, from which the agent copies it to the run directory. The
latest values also go to the heartbeat, for the status. This module must not import torch.
"""

import functools
import json
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

from zrun.core.guard import Guard
from zrun.core.host.private_files import identify_file, open_append
from zrun.core.ipc.events import RankEventWriter
from zrun.core.ipc.heartbeat import METRICS_MAX
from zrun.core.strings.text import escape_surrogates
from zrun.formats.metrics.losses import loss_priority
from zrun.formats.metrics.records import Record, to_value
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.loss_watch import LossWatch


class BoundedMetrics:
    """The latest value of each metric, for the status. The heartbeat has METRICS_MAX bytes for them.

    Losses have priority, then the names that came first. What does not fit is still written to the metrics file.
    """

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


_encodable_name: Final = functools.lru_cache(maxsize=1024)(escape_surrogates)


def _size(values: dict[str, Any]) -> int:
    """Return the length of the values as JSON. Values that cannot be encoded count as too large."""
    try:
        return len(json.dumps(values))
    except (TypeError, ValueError):
        return METRICS_MAX + 1


class MetricRecorder:
    """Writes a rank's reports. It never raises, and records nothing without an agent."""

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
        self.loss_listeners: list[Callable[[int, float], object]] = []
        """Called with the step and each loss that zrun has seen by itself, once the device has computed it."""
        self.loss_flushes: list[Callable[[], object]] = []
        """Each source of those losses adds a function that waits for the outstanding ones."""

        # The checks for a loss that is not finite. A method that passed them on would cost a call in every step.
        losses = LossWatch(rank)
        self.watch = losses.watch
        self.watch_update = losses.watch_update
        self.finite_loss = losses.finite_loss
        self.diverged_at = losses.diverged_at

    def wait_for_losses(self) -> None:
        """Wait until the `loss_listeners` have all losses so far."""
        for flush in self.loss_flushes:
            with suppress(RuntimeError):  # a sticky device error, which the script's next device call raises too
                flush()

    def record(self, step: int, values: Mapping[str, Any]) -> None:
        """Write one report."""
        self.record_later(step, values)
        self.flush()

    def record_later(self, step: int, values: Mapping[str, Any]) -> None:
        """Queue one report for `flush`. Writing it in each step would cost several times as much, with cold caches."""
        rank = self.rank
        if values and rank.heartbeat is not None and rank.event_writer is not None and not self._guard.disabled:
            self._queued.append((time.time(), step, values))

    def flush(self, *, older_than_s: float = 0.0) -> None:
        """Write the queued reports, if the first has waited that long. Any thread may call it."""
        rank = self.rank
        if not self._queued or rank.heartbeat is None or rank.event_writer is None:
            return

        with self._lock, self._guard:
            if not self._queued:  # another thread has written them
                return
            first_queued_at, _, _ = self._queued[0]
            # With `abs`, a clock that was set back does not hold up the reports.
            if older_than_s and abs(time.time() - first_queued_at) < older_than_s:
                return

            reports = [self._queued.popleft() for _ in range(len(self._queued))]
            try:
                os.write(self._open(rank.event_writer), b"".join(self._encode(*report) for report in reports))
            except OSError as error:
                if not self._write_failed:
                    self._write_failed = True
                    _, first_step, _ = reports[0]
                    rank.warn(f"metrics are being lost from step {first_step} on: {error}")
            newest = {name: value for _, _, values in reports for name, value in values.items()}
            rank.heartbeat.put_metrics(self._latest.update(newest))

    def _encode(self, at: float, step: int, values: Mapping[str, Any]) -> bytes:
        self._report_count += 1
        stored = {_encodable_name(str(name)): to_value(value) for name, value in values.items()}
        return Record(round(at, 3), self.rank.attempt, self.rank.rank, step, self._report_count, stored).to_line()

    def _open(self, event_writer: RankEventWriter) -> int:
        """Return the metrics file's descriptor. Open it again if the script has closed it, and perhaps reused it."""
        if self._spool is not None:
            descriptor, identity = self._spool
            if identify_file(descriptor) == identity:
                return descriptor

        descriptor = open_append(event_writer.path.with_name(f"rank-{self.rank.rank}.metrics"))
        self._spool = (descriptor, identify_file(descriptor))
        return descriptor


def recorder_of(rank: RankContext) -> MetricRecorder:
    """Return the rank's recorder, which Session and the frameworks share."""
    return rank.part(MetricRecorder)
