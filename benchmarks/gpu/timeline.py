"""Derives times from the events of one job. Pure, apart from `Timeline.read`.

An event has a `kind` and a Unix time `at`, and most have an `attempt`. A `step` is recorded at its end. A snapshot or
a checkpoint is `valid` from the moment at which a restart could use it. A figure is None if its events are missing.
"""

import json
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import fmean, median

EVENTS = "events.jsonl"
BUDGET = 0.005
"""The share of the training's time that the baseline may spend on its saves."""
_PHASES = {
    "first-line": "to the script's first line",
    "main": "imports",
    "model": "the model",
    "trainer": "Trainer()",
    "train-begin": "to on_train_begin",
    "step": "to the first step's end",
}
"""The phases of a start, by the event that ends each."""
_WARM_UP_STEPS = 2
_AFFECTED_STEPS = 2
"""A copy delays this many steps at least. The host runs ahead of the device, and so may notice a delay a step later."""


@dataclass(frozen=True)
class Restart:
    attempt: int
    """The attempt that follows the kill."""
    restart_s: float | None
    """From the kill to the end of that attempt's first step."""
    recovery_s: float | None
    """From the kill to the end of the first step that the job had not done before."""
    repeated_steps: int | None
    phases: dict[str, float]


def median_of(values: Iterable[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return median(known) if known else None


def mean_of(values: Iterable[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return fmean(known) if known else None


def periodic_loss_s(interval_s: float, write_s: float, step_s: float) -> float:
    """Return the mean time of the steps that a fault repeats, if a save is valid `write_s` after its step.

    The unfinished step is not repeated: it is the one with which the job passes its furthest.
    """
    return write_s + interval_s / 2 - step_s / 2


def affordable_interval_s(cost_s: float, write_s: float) -> float:
    return max(cost_s / BUDGET, write_s)


class Timeline:
    def __init__(self, events: Iterable[dict] = ()) -> None:
        self._by_kind: dict[str, list[dict]] = defaultdict(list)
        self._steps: dict[int, dict[int, float]] = defaultdict(dict)
        for event in events:
            self.add(event)

    @staticmethod
    def read(folder: Path) -> "Timeline":
        """Read a job's events, and the durations of its restores from zrun's own record."""
        timeline = Timeline(_read_lines(folder / EVENTS))
        for entry in _read_lines(folder / "run" / "events.jsonl"):
            if entry.get("event") == "AttemptStarted" and entry["resumed_step"] and entry["restore_s"]:
                restore = {"attempt": entry["attempt"], "seconds": entry["restore_s"], "source": entry["resumed_tier"]}
                timeline.add({"kind": "restore", **restore})
        return timeline

    def add(self, event: dict) -> None:
        self._by_kind[event["kind"]].append(event)
        if event["kind"] == "step":
            self._steps[event["attempt"]][event["step"]] = event["at"]

    def of_kind(self, kind: str, attempt: int | None = None) -> list[dict]:
        return [event for event in self._by_kind[kind] if attempt is None or event["attempt"] == attempt]

    def first(self, kind: str, attempt: int | None = None) -> dict | None:
        return next(iter(self.of_kind(kind, attempt)), None)

    # Steps

    def steps(self, attempt: int) -> dict[int, float]:
        """Return the time at which each step has ended."""
        return self._steps[attempt]

    def durations(self, attempt: int, since: float = 0, until: float = float("inf")) -> dict[int, float]:
        """Return the duration of each step that ends between these times, apart from the attempt's first few."""
        ends = [*self.steps(attempt).items()][_WARM_UP_STEPS - 1 :]
        return {step: end - start for (_, start), (step, end) in pairwise(ends) if since < end <= until}

    def steady_period(self, attempt: int) -> tuple[float, float]:
        """Return the second half of the attempt's training, cut to whole intervals between snapshots if it has any."""
        ends = [*self.steps(attempt).values()]
        if not ends:
            return 0, 0
        middle = (ends[0] + ends[-1]) / 2
        valid_at = [event["at"] for event in self.snapshots(attempt) if middle <= event["at"] <= ends[-1]]
        if len(valid_at) >= 2 and valid_at[-1] - valid_at[0] >= (ends[-1] - middle) / 2:
            return valid_at[0], valid_at[-1]
        return middle, ends[-1]

    # Snapshots, or the baseline's saves

    def snapshots(self, attempt: int) -> list[dict]:
        """Return those of the attempt's own steps. zrun may also take one of the step that it starts from."""
        return [event for event in self.of_kind("valid", attempt) if event["step"] in self.steps(attempt)]

    def first_snapshot_s(self, attempt: int) -> float | None:
        """Return the time from the end of the attempt's first step until one of its steps is in a valid snapshot."""
        snapshots = self.snapshots(attempt)
        return snapshots[0]["at"] - min(self.steps(attempt).values()) if snapshots else None

    def latency_s(self, snapshot: dict) -> float:
        """Return the time from the end of the snapshot's step until it was valid."""
        return snapshot["at"] - self.steps(snapshot["attempt"])[snapshot["step"]]

    def affected_steps(self, snapshot: dict, *, until_valid: bool = True) -> range:
        """Return the steps that a snapshot may have delayed, up to the next snapshot's step."""
        attempt = snapshot["attempt"]
        step = snapshot["step"]
        last = step + _AFFECTED_STEPS
        if until_valid:
            ended = [number for number, end in self.steps(attempt).items() if end <= snapshot["at"]]
            last = max(last, max(ended, default=step) + 1)
        # It is unknown whether a step's end is recorded before its snapshot begins, so the step itself counts.
        later = [other["step"] - 1 for other in self.snapshots(attempt) if other["step"] > step]
        return range(step, min([last, *later]) + 1)

    def quiet_step_s(self, attempt: int, since: float = 0) -> float | None:
        """Return the median of the steps during which no snapshot was under way."""
        affected = {step for snapshot in self.snapshots(attempt) for step in self.affected_steps(snapshot)}
        return median_of(seconds for step, seconds in self.durations(attempt, since).items() if step not in affected)

    def cost_s(self, snapshot: dict, step_s: float | None, *, until_valid: bool = True) -> float | None:
        """Return by how much the steps that a snapshot has affected took longer than `step_s` each."""
        durations = self.durations(snapshot["attempt"])
        steps = self.affected_steps(snapshot, until_valid=until_valid)
        if step_s is None or not all(step in durations for step in steps):
            return None
        return sum(durations[step] - step_s for step in steps)

    def mean_repeated_steps(self, attempt: int, since: float, until: float) -> float | None:
        """Return how many steps a kill would have repeated, averaged over all moments between these times."""
        if until <= since or not self.steps(attempt):
            return None
        finished = [(end, step) for step, end in self.steps(attempt).items()]
        saved = [(event["at"], event["step"]) for event in self.snapshots(attempt)]
        resumed_step = min(self.steps(attempt)) - 1
        return _time_average(finished, resumed_step, since, until) - _time_average(saved, resumed_step, since, until)

    # Starts and restarts

    def phases(self, attempt: int, began_at: float) -> dict[str, float]:
        ends = [(name, event["at"]) for kind, name in _PHASES.items() if (event := self.first(kind, attempt))]
        return {name: end - start for (_, start), (name, end) in pairwise([("", began_at), *ends])}

    def restarts(self) -> list[Restart]:
        return [self._restart_after(kill) for kill in self.of_kind("kill")]

    def _restart_after(self, kill: dict) -> Restart:
        attempt = kill["attempt"] + 1
        furthest = max((step for earlier in range(1, attempt) for step in self.steps(earlier)), default=0)
        steps = self.steps(attempt)
        passed_at = steps.get(furthest + 1)
        return Restart(
            attempt,
            restart_s=min(steps.values()) - kill["at"] if steps else None,
            recovery_s=passed_at - kill["at"] if passed_at else None,
            repeated_steps=furthest + 1 - min(steps) if steps else None,
            phases=self.phases(attempt, kill["at"]),
        )


def _time_average(changes: Sequence[tuple[float, int]], initial: int, since: float, until: float) -> float:
    """Return the mean of a value that begins as `initial`, and takes a new one at each of the (time, value) pairs."""
    periods = pairwise([(since, initial), *sorted(changes, key=lambda change: change[0]), (until, 0)])
    area = sum(value * max(0, min(end, until) - max(start, since)) for (start, value), (end, _) in periods)
    return area / (until - since)


def _read_lines(path: Path) -> list[dict]:
    """The last line is incomplete if its writer was killed."""
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [json.loads(line) for line in lines]
