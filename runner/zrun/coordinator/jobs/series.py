"""The data of a job's charts: reported metrics and step time by step, and memory and GPU use by time.

It is bounded, and stored in the run directory so that it survives the coordinator. It is used only for display; the
complete record is in `metrics/`.
"""

import json
import math
import struct
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Final

from zrun.coordinator.jobs.chart_columns import AXES, SUFFIXES, from_columns, round_for_chart, to_columns
from zrun.coordinator.jobs.speed_meter import SpeedMeter
from zrun.coordinator.jobs.time_chart import TimeChart
from zrun.coordinator.jobs.writer import FileWriter
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import ROW, RankRow
from zrun.core.ipc.time_account import Account, unpack_accounts
from zrun.core.release import stamp
from zrun.core.run_dir import RunFolder
from zrun.decisions.scheduling.capacity import Devices
from zrun.decisions.views.save_time import SaveTime
from zrun.decisions.views.schema import LastLossStatus
from zrun.decisions.views.standstill import ADVANCING, LastProgress, ProgressByAttempt, Standstill
from zrun.formats.metrics.points import MAX_CHARTS, Points, Summary
from zrun.migrations.series import upgrade_series
from zrun.wire.metrics import ChartData, LastLoss
from zrun.wire.report import Vitals
from zrun.wire.usage import NodeUsage

FILE: Final = "series.json"
FIRST_EVERY_S: Final = 1.0
"""The interval of usage samples. At first each gets its own point, until the table has to merge them."""
SAVE_EVERY_S: Final = 10.0
_STEP_TIME: Final = "step_s"
_UNKNOWN_RANK: Final = -1
_INVALID: Final = (OSError, ValueError, TypeError, KeyError, AttributeError, OverflowError)


class Series:
    """Collects one job's chart data from two sources.

    Agents send the script's metrics, which arrive at `add_reported`. The coordinator's periodic checks take the rest
    from the nodes' reports: they call `sample`, `sample_saves`, `sample_usage` and `add_time`, and now and then `save`.
    In a report, a *row* is a rank's packed heartbeat, and an `Account` says on what a rank has spent its time.

    Values go into two bounded tables of `Points`. A point's `x` is a step in `_steps`, and a time in `_usage`. It sums
    up all ranks' values over the table's `width`, which grows with the job: with a width of 4, a point covers 4 steps.
    """

    def __init__(self, folder: RunFolder, file_writer: FileWriter) -> None:
        self._folder = folder
        self._file_writer = file_writer

        self.save_time = SaveTime()
        self.standstill = ADVANCING
        self.running: ProgressByAttempt = {}
        """Both come from StandstillWatch. They are stored for the goodput, and the API does not return them."""
        self.speed_meter = SpeedMeter()
        self._steps = Points()
        self._usage = Points(FIRST_EVERY_S)
        self._time = TimeChart()
        self._charted_metrics: set[str] = set()
        self._has_uncharted_metrics = False
        self._loss: tuple[int, LastLoss] | None = None
        """The attempt that has reported the newest loss, and that loss."""

        self._is_saving = False
        """Whether rank 0 was writing a checkpoint at the latest sample."""
        self._sampled_step = (0, 0)
        """The attempt and the step of the latest sample."""
        self._timed_account: Account | None = None
        """Rank 0's account when the step time was last charted."""

        self._usage_sampled_at = self._file_written_at = -math.inf
        self._is_file_outdated = False
        self._cached_dict: dict[str, Any] | None = None
        self._read(folder.root / FILE)

    @property
    def every_s(self) -> float:
        """The time that one point of the usage charts covers."""
        return self._usage.width

    @property
    def loss(self) -> LastLossStatus | None:
        """The newest loss."""
        if self._loss is None:
            return None
        _, loss = self._loss
        view: LastLossStatus = {
            "name": loss.name,
            "step": loss.step,
            "value": loss.value if math.isfinite(loss.value) else str(loss.value),
        }
        if loss.rank != _UNKNOWN_RANK:
            view["rank"] = loss.rank
        return view

    def add_reported(self, now: float, data: ChartData) -> None:
        """Add the chart data that an agent has sent. `now` is the time of sending, on the machine clock."""
        self._has_uncharted_metrics |= data.omitted
        if data.loss is not None:
            self._take_loss(data.attempt, data.loss)
        for point in data.points:
            # In an agent's message, a point's `at` is its age, since the agent has another clock.
            self._steps.add(data.attempt, point.x, max(0.0, now - point.at), self._charted(point.values))
        self._note_change()

    def sample(self, now: float, attempt: int, rows: bytes, accounts: bytes = b"") -> None:
        """Sample the step and its duration from the report of rank 0's node, whose `rows` may be empty."""
        self._is_saving = False
        if attempt != self._sampled_step[0]:
            self.speed_meter.clear()
            self._timed_account = None

        try:
            row = RankRow.unpack(rows[: ROW.size])
        except (struct.error, ValueError):
            return  # no rank yet, or a malformed row
        self._is_saving = row.phase is Phase.SAVE
        if not row.step or (attempt, row.step) == self._sampled_step:
            return  # there is no new step
        self._sampled_step = (attempt, row.step)

        values = {}
        if (step_time := self._measure_step_time(row, unpack_accounts(accounts).get(row.rank))) is not None:
            values[_STEP_TIME] = step_time
        if row.step_s:
            # Only a step with a measured time is marked. That leaves out the first, which may compile.
            self.speed_meter.record(now, row.step)
        self._steps.add(attempt, row.step, now, values)
        self._note_change()

    def _measure_step_time(self, row: RankRow, account: Account | None) -> Summary | None:
        """Return the wall time per step since the last sample. Like the speed, it includes the time between steps."""
        if account is None:  # the steps are read from the output, and so are timed from one to the next already
            return Summary.of(row.step_s) if row.step_s else None

        earlier = self._timed_account
        if earlier is not None and account.steps == earlier.steps:
            return None
        self._timed_account = account
        if earlier is None or account.steps < earlier.steps:
            return None

        spent = account.since(earlier)
        # Each step counts once, or a single slow step would outweigh many fast ones when points are merged.
        return replace(Summary.of(spent.total_s / spent.steps), count=int(spent.steps))

    def sample_saves(self, now: float, attempt: int, accounts: Iterable[Account], *, is_stalled: bool) -> None:
        """Update the time spent on saves. Call after `sample`, with the time accounts of the same report."""
        before = self.save_time.seconds
        self.save_time.look(now, attempt, accounts, is_saving=self._is_saving, is_stalled=is_stalled)
        if self.save_time.seconds is not before:  # `look` replaces the dict whenever a value changes
            self._note_change()

    def keep_progress(self, latest: Standstill, running: ProgressByAttempt) -> None:
        """Store the attempts' last progress. The begin or the end of a standstill is written at the next `save`."""
        standstill = Standstill(stalled=latest.stalled, unheard=latest.unheard)
        if standstill != self.standstill:
            self._file_written_at = -math.inf
        self._is_file_outdated |= (standstill, running) != (self.standstill, self.running)
        self.standstill = standstill
        self.running = running

    def add_time(self, now: float, attempt: int, spent: Account) -> None:
        """Add what an average rank has spent since the previous call."""
        self._time.add(now, attempt, spent)
        self._note_change()

    def measured_until(self) -> dict[int, float]:
        """Return when each attempt's last span in the chart of the time ends."""
        return self._time.ends()

    def is_usage_due(self, now: float) -> bool:
        return now >= self._usage_sampled_at + FIRST_EVERY_S

    def sample_usage(self, now: float, attempt: int, nodes: Iterable[tuple[Vitals, Devices, NodeUsage | None]]) -> None:
        """Sample the memory of these nodes, and the job's GPUs and ranks on each."""
        self._usage_sampled_at = now
        samples: dict[str, list[float]] = defaultdict(list)
        for vitals, devices, usage in nodes:
            if usage is not None and usage.ranks:
                samples["rank_memory_bytes"] += [rank.host_bytes for rank in usage.ranks]
                samples["rank_gpu_bytes"] += [rank.gpu_bytes for rank in usage.ranks if rank.gpu_bytes is not None]
                samples["open_files"] += [rank.open_files for rank in usage.ranks]
                samples["shm_bytes"].append(usage.shm_bytes)
            if vitals.memory_bytes:
                samples["node_memory_bytes"].append(vitals.memory_bytes - vitals.memory_free_bytes)
            gpus = [gpu for index, gpu in enumerate(vitals.gpu_readings) if devices is None or index in devices]
            samples["gpu_utilization"] += [gpu.utilization for gpu in gpus if gpu.utilization is not None]
            samples["gpu_memory_bytes"] += [gpu.memory_used_bytes for gpu in gpus if gpu.memory_bytes]

        if values := {name: Summary.of_all(numbers) for name, numbers in samples.items() if numbers}:
            self._usage.add(attempt, now, now, values)
            self._note_change()

    def save(self, now: float, *, over: bool) -> None:
        """Write the file periodically, and when the job finishes."""
        if self._is_file_outdated and (over or now - self._file_written_at >= SAVE_EVERY_S):
            self._file_written_at = now
            self._is_file_outdated = False
            progress = {
                "stalled": _encode_progress(self.standstill.stalled),
                "unheard": _encode_progress(self.standstill.unheard),
                "running": _encode_progress(self.running),
            }
            text = json.dumps(stamp(self.to_dict() | progress), separators=(",", ":"))
            self._file_writer.put(self._folder.root, self._folder.root / FILE, text)

    def to_dict(self) -> dict[str, Any]:
        """Return the form that is stored and served. Do not modify it, because it is cached."""
        if self._cached_dict is None:
            points = self._steps.ordered()
            # Every column has one value per point. That of the step time exists even if no step has been timed.
            columns = {"step": [int(point.x) for point in points], _STEP_TIME: [None] * len(points)}
            self._cached_dict = {
                "every_s": self.every_s,
                "steps_per_point": int(self._steps.width),
                "saving_s": round(sum(self.save_time.seconds.values(), 0.0), 3),
                "saving_by_attempt": {str(attempt): seconds for attempt, seconds in self.save_time.seconds.items()},
                "columns": columns | to_columns(points),
                "usage": to_columns(self._usage.ordered()),
                "time": self._time.to_dict(),
                "loss": self.loss,
                "omitted": self._has_uncharted_metrics,
            }
        return self._cached_dict

    def newest(self) -> dict[str, float | None]:
        """The last point by step, with the means of all metrics; {} if there is none."""
        if (point := self._steps.newest()) is None:
            return {}
        means = {name: round_for_chart(summary.mean) for name, summary in point.values.items() if summary.count}
        axes = {"at_s": round(point.at, 3), "attempt": point.attempt, "step": int(point.x)}
        return {**dict.fromkeys([_STEP_TIME, *self._charted_metrics]), **means, **axes}

    def _note_change(self) -> None:
        """Note a change, which outdates both the file and the cached result of `to_dict`."""
        self._is_file_outdated = True
        self._cached_dict = None

    def _take_loss(self, attempt: int, loss: LastLoss) -> None:
        known_attempt, known_loss = self._loss or (0, None)
        if attempt > known_attempt or (attempt == known_attempt and loss.replaces(known_loss)):
            self._loss = (attempt, loss)

    def _charted(self, values: Mapping[str, Summary]) -> dict[str, Summary]:
        """Leave out the metrics beyond the limit, and those whose names are taken by other columns."""
        for name in values:
            # The loss gets a chart even beyond the limit.
            is_loss = self._loss is not None and self._loss[1].name == name
            has_room = len(self._charted_metrics) < MAX_CHARTS or is_loss
            if has_room and name not in (*AXES, _STEP_TIME) and not name.endswith(SUFFIXES):
                self._charted_metrics.add(name)
        self._has_uncharted_metrics |= not self._charted_metrics.issuperset(values)
        return {name: summary for name, summary in values.items() if name in self._charted_metrics}

    def _read(self, path: Path) -> None:
        """Continue from the stored file, if it is valid."""
        try:
            stored = upgrade_series(json.loads(path.read_text()))
            steps = Points(max(1, int(stored["steps_per_point"])))
            usage = Points(max(FIRST_EVERY_S, float(stored["every_s"])))
            for point in from_columns(stored["columns"], "step"):
                steps.add(point.attempt, point.x, point.at, point.values)
            if stored["usage"]:
                for point in from_columns(stored["usage"], "at_s"):
                    usage.add(point.attempt, point.x, point.at, point.values)

            self._time = TimeChart.from_dict(stored["time"]) if stored["time"] else self._time
            loss = _stored_loss(stored)
            newest = steps.newest()
            has_uncharted_metrics = bool(stored["omitted"])
            saving_by_attempt = stored["saving_by_attempt"]
            save_time = SaveTime({int(attempt): float(seconds) for attempt, seconds in saving_by_attempt.items()})
            stalled, unheard, running = (
                _decode_progress(stored.get(name, {})) for name in ("stalled", "unheard", "running")
            )
            if loss is not None and newest is not None:
                rank = int(loss.get("rank", _UNKNOWN_RANK))
                last_loss = LastLoss(int(loss["step"]), str(loss["name"]), float(loss["value"]), rank)
                self._loss = (newest.attempt, last_loss)
        except _INVALID:
            return  # missing or invalid

        self.save_time = save_time
        self.standstill = Standstill(stalled=stalled, unheard=unheard)
        self.running = running
        self._steps = steps
        self._usage = usage
        self._has_uncharted_metrics = has_uncharted_metrics
        self._charted_metrics = {name for point in steps.ordered() for name in point.values} - {_STEP_TIME}


def _encode_progress(by_attempt: ProgressByAttempt) -> dict[str, Any]:
    return {str(attempt): asdict(progress) for attempt, progress in by_attempt.items()}


def _decode_progress(stored: dict[str, Any]) -> ProgressByAttempt:
    return {
        int(attempt): LastProgress(int(last["step"]), float(last["running_s"]), bool(last.get("is_assumed")))
        for attempt, last in stored.items()
    }


def read_loss(folder: RunFolder) -> LastLossStatus | None:
    """Return the newest loss in a run's file, if it has one."""
    try:
        return _stored_loss(upgrade_series(json.loads((folder.root / FILE).read_text())))
    except (*_INVALID, IndexError):
        return None


def _stored_loss(stored: dict[str, Any]) -> LastLossStatus | None:
    """Return the newest loss in the contents of a file."""
    loss = stored["loss"]
    if not loss:
        return None
    view: LastLossStatus = {"name": loss["name"], "step": loss["step"], "value": loss["value"]}
    if "rank" in loss:
        view["rank"] = loss["rank"]
    return view
