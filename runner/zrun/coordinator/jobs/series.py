"""A bounded time series of a job's step, step time and reported metrics.

It is stored in the run directory so that it survives coordinator restarts. It is used only for display.
"""

import json
import math
import struct
from pathlib import Path
from typing import Any, Final

from zrun.coordinator.jobs.writer import FileWriter
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.metric_limits import LOSS, MAX_CHARTS
from zrun.core.ipc.rows import ROW, RankRow
from zrun.core.run_dir import RunFolder

FILE: Final = "series.json"
MAX_POINTS: Final = 720
"""Maximum points. Beyond it, adjacent points are merged and the sampling interval doubles."""
FIRST_EVERY_S: Final = 0.5
SAVE_EVERY_S: Final = 10.0
_FIXED: Final = ("at_s", "attempt", "step", "step_s")


class Series:
    """`columns` maps names to equally long lists of values, with None where a value was not reported."""

    def __init__(self, folder: RunFolder, file_writer: FileWriter) -> None:
        self._folder = folder
        self._file_writer = file_writer
        self.every_s = FIRST_EVERY_S
        self.saving_s = 0.0
        """Time that rank 0 has spent saving."""
        self.columns: dict[str, list[float | None]] = {name: [] for name in _FIXED}
        self._sampled_at: float | None = None
        self._saved_at = -math.inf
        self._changed = False
        self._read(folder.root / FILE)

    def sample(self, now: float, attempt: int, rows: bytes, metrics: dict[str, Any]) -> None:
        """Add a sample if one is due. `now` is machine time; `rows` come from rank 0's node and may be empty."""
        before, self._sampled_at = self._sampled_at, now
        try:
            row = RankRow.unpack(rows[: ROW.size])
        except (struct.error, ValueError):
            return  # no rank yet, or an incompatible row format
        if before is not None and row.phase is Phase.SAVE:
            self.saving_s += max(0.0, now - before)
        times = self.columns["at_s"]
        if row.step and (not times or now - (times[-1] or 0.0) >= self.every_s):
            numbers = {str(name): value for name, value in metrics.items() if isinstance(value, int | float)}
            self._add({**numbers, "at_s": now, "attempt": attempt, "step": row.step, "step_s": row.step_s or None})

    def save(self, now: float, *, over: bool) -> None:
        """Write the file periodically, and when the job finishes."""
        if self._changed and (over or now - self._saved_at >= SAVE_EVERY_S):
            self._saved_at, self._changed = now, False
            self._file_writer.put_json(self._folder.root, self._folder.root / FILE, self.to_dict())

    def to_dict(self) -> dict[str, Any]:
        columns = {name: list(values) for name, values in self.columns.items()}
        return {"every_s": self.every_s, "saving_s": round(self.saving_s, 3), "columns": columns}

    def newest(self) -> dict[str, float | None]:
        """The last point; {} if there is none."""
        return {name: values[-1] for name, values in self.columns.items()} if self.columns["at_s"] else {}

    def _add(self, point: dict[str, float | None]) -> None:
        length = len(self.columns["at_s"])
        for name in point:
            if name not in self.columns and (name == LOSS or len(self.columns) < len(_FIXED) + MAX_CHARTS):
                self.columns[name] = [None] * length
        for name, values in self.columns.items():
            values.append(_round(point.get(name)))
        self._changed = True
        if length >= MAX_POINTS:
            self.columns = {name: _downsample(name, values) for name, values in self.columns.items()}
            self.every_s *= 2

    def _read(self, path: Path) -> None:
        try:
            stored = json.loads(path.read_text())
            columns = {str(name): [_round(v) for v in values] for name, values in stored["columns"].items()}
            lengths = {len(values) for values in columns.values()}
            if len(lengths) == 1 and set(_FIXED) <= set(columns) and None not in columns["at_s"]:
                self.columns = columns
                self.every_s, self.saving_s = float(stored["every_s"]), float(stored["saving_s"])
        except (OSError, ValueError, TypeError, KeyError, AttributeError):
            return  # missing or invalid


def _round(value: float | None) -> float | None:
    """Round to six digits, enough for a chart. Non-finite values become gaps."""
    if value is None or not math.isfinite(value):
        return None
    return float(f"{value:.6g}") if abs(value) < 1e5 else round(float(value), 2)


def _downsample(name: str, values: list[float | None]) -> list[float | None]:
    """Merge adjacent pairs: the later value for time, attempt and step, otherwise the mean."""
    pairs = zip(values[::2], values[1::2], strict=False)
    if name in _FIXED[:3]:
        return [later for _, later in pairs]
    return [_round((a + b) / 2) if a is not None and b is not None else b if a is None else a for a, b in pairs]
