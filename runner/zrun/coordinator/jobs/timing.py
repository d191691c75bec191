"""A job's unjournaled watchdog state: the detectors of hangs and slowness, learned timings and timeout conflicts.

Learned timings are stored in the run directory for later attempts, coordinators and launches. They only affect how soon
a hang is suspected, so a missing or mismatched file is harmless. Replay does not depend on them.

The timings are the usual durations of steps, phases and pauses, from which the hang detector derives its timeouts.
`TimingStore` keeps their file, and `WatchdogState` holds everything else. *Machine time* is the state machines' clock,
and a *sweep* is one round of the coordinator's periodic checks.
"""

import hashlib
import json
import math
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

from zrun.coordinator.jobs.writer import FileWriter
from zrun.core.ipc.time_account import Account
from zrun.core.release import stamp, without_stamp
from zrun.core.run_dir import RunFolder
from zrun.decisions.hang.collective_timeout import collective_limit
from zrun.decisions.hang.detector import HangDetector
from zrun.decisions.hang.stragglers import StragglerDetector
from zrun.decisions.hang.timeouts import LearnedTimings, Limit, Limits
from zrun.decisions.slowness.watch import SlownessWatch
from zrun.migrations.timings import fields_as_hashed
from zrun.spec.job import JobSpec, Watchdog, spec_to_dict

FILE: Final = "learned.json"
EVERY_S: Final = 3.0
_IGNORED_FIELDS: Final = {
    "name",
    "watchdog",
    "restart",
    "logs",
    "notify",
    "labels",
    "allow_changed",
    "has_own_seed",
    "copy_code",
    "code_copy",
    "max_duration_s",
    "stop_grace_s",
    "preempt",
    "standby",
    "torchrun",
    "observe",
}
"""Spec fields that do not affect step time."""


class TimingStore:
    """Persists a job's learned timings. `learned_timings` is the latest value written or queued for writing."""

    def __init__(self, folder: RunFolder, file_writer: FileWriter, spec: JobSpec) -> None:
        self._folder = folder
        self._file_writer = file_writer
        self.learned_timings = _read(folder.root / FILE, spec)
        self._save_called_at = -math.inf

    def due(self, now: float) -> bool:
        """Return whether it is time to call `save` again. `now` is machine time."""
        return now - self._save_called_at >= EVERY_S

    def save(self, learned: LearnedTimings, spec: JobSpec, now: float) -> None:
        self._save_called_at = now
        if learned == self.learned_timings:
            return
        self.learned_timings = learned
        value = stamp({"of": _hash_fields(spec_to_dict(spec)), **asdict(learned)})
        self._file_writer.put(self._folder.root, self._folder.root / FILE, value)


def _hash_fields(spec: dict[str, Any]) -> str:
    """Hash the spec fields that can affect step time."""
    fields = {key: value for key, value in without_stamp(spec).items() if key not in _IGNORED_FIELDS}
    return hashlib.sha256(json.dumps(fields, sort_keys=True, default=str).encode()).hexdigest()[:16]


def _read(path: Path, spec: JobSpec) -> LearnedTimings | None:
    """Return the stored timings, unless they are invalid or were learned with other settings."""
    try:
        value = json.loads(path.read_text())
        if value.get("of") != _hash_fields(fields_as_hashed(spec_to_dict(spec), value)):
            return None
        return LearnedTimings(
            step_s=_seconds(value["step_s"]),
            warm_s=_seconds(value["warm_s"]),
            phases_s={str(name): _seconds(seconds) for name, seconds in value["phases_s"].items()},
            pauses_s=tuple(_seconds(pause) for pause in value["pauses_s"]),
        )
    except (OSError, ValueError, TypeError, KeyError, AttributeError):
        return None


def _seconds(value: Any) -> float:
    seconds = float(value)
    if not 0.0 <= seconds < math.inf:
        raise ValueError(value)
    return seconds


@dataclass
class WatchdogState:
    """A job's watchdog state. `detector_started_at` is the machine time at which the current detector started.

    watchdog.py, slowness.py and stop_deadline.py keep here what they need from one sweep to the next. `begin` replaces
    the detectors whenever the job has new ranks.
    """

    timing_store: TimingStore

    # The detectors of the current ranks.
    hang_detector: HangDetector | None = None
    attempt: int = 0
    group: int = 0
    """Normally 0. If the script starts its own ranks, this numbers their successive process groups from 1."""
    detector_started_at: float = 0.0
    straggler_detector: StragglerDetector = field(default_factory=StragglerDetector)

    stall_lines: dict[int, str] = field(default_factory=dict)
    """The source line of each rank that has made no progress for long."""

    heard_at: float = math.inf
    """The time of the oldest of the latest reports of the attempt's nodes. watch_gaps.py keeps it."""
    quick_checked_at: float = -math.inf
    """When the quick check for hangs last ran. An attempt with many ranks may skip the full check if that passes."""
    fully_checked_at: float = -math.inf
    """When the full check for hangs last ran."""
    timeout_conflict_warning: str = ""
    """A warning that the script's collective timeout would expire before the watchdog acts, or ""."""
    accounts_read_at: float = -math.inf
    """When the ranks' time accounts, which say on what they have spent their time, were last read."""

    judged_deadline: float | None = None
    """The deadline of a stop, once it has been judged whether the final save fits before it."""
    stops_seen_at: dict[int, float] = field(default_factory=dict)
    """By attempt: when a stop with an unknown deadline was first seen."""
    stop_steps: dict[int, int] = field(default_factory=dict)
    """By attempt, the step at which the final save is expected."""

    _slowness: tuple[int, SlownessWatch] | None = None
    """An attempt's number, with its detectors of slowness."""

    def slowness_of(self, attempt: int) -> SlownessWatch:
        """Return the attempt's detectors of slowness, which are new for a new attempt."""
        if self._slowness is None or self._slowness[0] != attempt:
            self._slowness = (attempt, SlownessWatch())
        return self._slowness[1]

    def mean_account(self, attempt: int) -> Account | None:
        """Return the latest mean of the attempt's time accounts, from a sample of its nodes."""
        slowness = self._slowness  # read once: Prometheus asks from another thread
        if slowness is None:
            return None
        watched_attempt, watch = slowness
        return watch.mean_time_account if watched_attempt == attempt else None

    @property
    def learned_timings(self) -> LearnedTimings | None:
        return (
            self.hang_detector.learned_timings()
            if self.hang_detector is not None
            else self.timing_store.learned_timings
        )

    def begin(self, watchdog: Watchdog, attempt: int, now: float, group: int = 0) -> HangDetector:
        """Create the detectors for new ranks.

        They start from the timings learned so far. A script's second or later process group may do other work than the
        first, so it starts from nothing.
        """
        self.hang_detector = HangDetector(watchdog, attempt, None if group > 1 else self.learned_timings)
        if group > 1:  # `slowness_of` renews its detectors only for a new attempt
            self._slowness = None
        self.group = group
        self.attempt = attempt
        self.detector_started_at = self.heard_at = now
        self.straggler_detector = StragglerDetector()
        self.quick_checked_at = self.fully_checked_at = -math.inf
        return self.hang_detector

    def limits(self, watchdog: Watchdog) -> list[Limit]:
        """Return the current timeouts, or those that the next attempt will start with."""
        if self.hang_detector is not None:
            return [*self.hang_detector.limits.list_timeouts(), self.hang_detector.collective_wait_limit]
        return [*Limits(watchdog, self.learned_timings).list_timeouts(), collective_limit(watchdog)]
