"""The benchmark's cells, one for each job, launcher and fault, and the file that stores their outcomes."""

import json
import math
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple, Self

from benchmarks.recovery.launchers import LAUNCHERS

PUBLISHED: Final = Path(__file__).resolve().with_name("results.json")
GUILTY_RANK: Final = 1
FAULTS: Final = {
    "early": "An early kill",
    "kill": "A kill",
    "exception": "An exception",
    "frozen": "A frozen rank",
    "sleep": "A sleeping rank",
    "collectives": "Different collectives",
}
JOBS: Final = {"trainer": ("early", "kill"), "loop": ("kill", "exception", "frozen", "sleep", "collectives")}
"""Each job's faults, in their order. The early kill comes while the job is too young for the others."""
SAVE_EVERY: Final = {"trainer": 50, "loop": 20}


def launchers_of(job: str) -> list[str]:
    return [name for name, launcher in LAUNCHERS.items() if job == "loop" or launcher.runs_trainer]


class Turn(NamedTuple):
    """One launcher's part of a round: a new job, which has each of its faults once."""

    job: str
    launcher: str
    trial: int


def turns(trials: int) -> list[Turn]:
    """Let the launchers alternate, so that a change in the machine's speed affects them all."""
    return [
        Turn(job, name, trial)
        for job in JOBS
        for trial in range(trials)
        for name in (reversed(launchers_of(job)) if trial % 2 else launchers_of(job))
    ]


@dataclass(frozen=True)
class Settings:
    trials: int = 5
    warm_up_s: float = 60.0
    limit_s: float = 5.0


@dataclass(frozen=True)
class Outcome:
    """Times are seconds since the fault. None means that it never came to that."""

    named_s: float | None
    named_ranks: list[int]
    next_step_s: float | None
    all_ranks_s: float | None
    """Until every rank has completed a step. torchft takes its next step without the failed rank."""
    repeated_steps: int | None
    had_standbys: bool


@dataclass
class Results:
    settings: Settings
    versions: dict[str, str] = field(default_factory=dict)
    cells: dict[str, list[Outcome]] = field(default_factory=dict)

    @classmethod
    def load(cls, path: Path) -> Self:
        stored = json.loads(path.read_text())
        cells = {key: [Outcome(**outcome) for outcome in cell] for key, cell in stored["cells"].items()}
        return cls(Settings(**stored["settings"]), stored["versions"], cells)

    def save(self, path: Path) -> None:
        partial = path.with_suffix(".partial")
        partial.write_text(json.dumps(asdict(self), indent=1) + "\n")
        partial.replace(path)

    def cell(self, job: str, launcher: str, fault: str) -> list[Outcome]:
        return self.cells.setdefault(f"{job}/{launcher}/{fault}", [])

    def missing(self, turn: Turn) -> list[str]:
        """Return the faults that are still to be measured in this `turn`."""
        return [fault for fault in JOBS[turn.job] if len(self.cell(turn.job, turn.launcher, fault)) <= turn.trial]

    @property
    def is_complete(self) -> bool:
        return not any(map(self.missing, turns(self.settings.trials)))

    def next_step_s(self, job: str, launcher: str, fault: str) -> float | None:
        """Return a cell's median time, in which a failed recovery is the slowest. It is None if half have failed."""
        times = [outcome.next_step_s or math.inf for outcome in self.cell(job, launcher, fault)]
        middle = median(times or [math.inf])
        return middle if math.isfinite(middle) else None
