"""Reads measured detection, recovery and save times from the verdict.json of earlier runs.

`zrun plan` uses them in place of assumed values. A save has two rates: that of the copy to host memory, which blocks
the training, and that of the whole write to storage.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, Final

from zrun.core.lenient_json import read_json

_MIN_SAMPLES: Final = 3
"""The minimum number of incidents or saves to estimate from."""
_MAX_EXTRAPOLATION: Final = 1000
"""Saves smaller than the planned state by this factor are ignored, because overhead dominates their time."""


@dataclass(frozen=True, slots=True)
class Save:
    """One disk checkpoint across all ranks. It blocked training for `blocked_s`."""

    bytes: int
    seconds: float
    blocked_s: float
    ranks: int


@dataclass(frozen=True, slots=True)
class Rates:
    """Bytes per second, for all ranks (`storage`) and for one (`host_copy_rate`), with a description of the sample."""

    storage: float
    host_copy_rate: float | None
    description: str


@dataclass(frozen=True, slots=True)
class RunHistory:
    """Measurements from earlier runs. Times are medians in seconds, or None with fewer than three incidents."""

    incident_count: int = 0
    detection_s: float | None = None
    restart_s: float | None = None
    saves: tuple[Save, ...] = ()

    def estimate_save_rates(self, state_bytes: float) -> Rates | None:
        """Estimate bandwidths from the largest saves. Return None if they are too few or too small for this state."""
        largest_bytes = max((save.bytes for save in self.saves), default=0)
        if largest_bytes * _MAX_EXTRAPOLATION < state_bytes:
            return None
        large_saves = [save for save in self.saves if save.bytes * 2 >= largest_bytes and save.seconds > 0]
        if len(large_saves) < _MIN_SAMPLES:
            return None

        host_copy_rates = [save.bytes / save.ranks / save.blocked_s for save in large_saves if save.blocked_s > 0]
        return Rates(
            median(save.bytes / save.seconds for save in large_saves),
            median(host_copy_rates) if len(host_copy_rates) >= _MIN_SAMPLES else None,
            f"{len(large_saves)} saves of up to {largest_bytes / 1e9:.3g} GB",
        )


def read_run_history(verdicts: Iterable[Path]) -> RunHistory:
    """Summarize the given verdict files, skipping missing and malformed ones."""
    runs = [read_json(path) for path in verdicts]
    incidents = [incident for verdict in runs for incident in _get_records(verdict, "incidents")]
    return RunHistory(
        incident_count=len(incidents),
        detection_s=_median_s(incidents, "detected_s"),
        restart_s=_median_s(incidents, "recovered_s"),
        saves=tuple(save for verdict in runs for save in _saves(verdict)),
    )


def _median_s(incidents: list[dict[str, Any]], key: str) -> float | None:
    times_s = [float(incident[key]) for incident in incidents if isinstance(incident.get(key), int | float)]
    return median(times_s) if len(times_s) >= _MIN_SAMPLES else None


def _saves(verdict: dict[str, Any]) -> Iterable[Save]:
    """Yield a run's saves to disk. The number of ranks comes from what the run has measured in its first steps."""
    first_steps = verdict.get("measured")
    world = first_steps.get("world") if isinstance(first_steps, dict) else None
    for checkpoint in _get_records(verdict, "checkpoints"):
        if checkpoint.get("tier") == "disk" and checkpoint.get("bytes") and checkpoint.get("seconds"):
            ranks = world if isinstance(world, int) and world > 0 else 0
            # Without the number of ranks, the pause says nothing about one rank's rate.
            blocked_s = float(checkpoint.get("blocked_s") or 0.0) if ranks else 0.0
            yield Save(int(checkpoint["bytes"]), float(checkpoint["seconds"]), blocked_s, ranks or 1)


def _get_records(verdict: dict[str, Any], name: str) -> list[dict[str, Any]]:
    value = verdict.get(name)
    return [record for record in value if isinstance(record, dict)] if isinstance(value, list) else []
