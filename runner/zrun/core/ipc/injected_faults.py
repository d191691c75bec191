"""The faults that `zrun drill` injects, and the files that record them.

A drill runs a job twice, undisturbed and with faults, and compares the *traces* that the ranks write at each step. Each
rank gets a `Drill` as JSON in its environment. A fault leaves a file when it fires, so that it does not fire again
after the restart.
"""

import json
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

from zrun.core.host import atomic_files
from zrun.core.lenient_json import read_json

TRACE_SUFFIX: Final = ".jsonl"

# A trace labels each model and optimizer. The ranks that write the labels and the code that reads them share these.
UNTRAINED: Final = "untrained "
"""Begins the label of a model that no optimizer updates."""
OTHER_UPDATE: Final = "other update"
"""Marks an optimizer whose update does not count as a step, such as the second optimizer of a GAN."""
OUTSIDE_MODULES: Final = "the optimizer's own parameters"
"""The label of the optimized tensors that belong to no module."""


@dataclass(frozen=True, slots=True)
class InjectedFault:
    """A fault that `rank` suffers at `step`, normally only once across all attempts.

    Two kinds recur, as the real faults would. A poisoned batch raises whenever it is read, and a storage outage fires
    again in the next attempt.
    """

    number: int
    kind: str
    rank: int
    step: int


@dataclass(frozen=True, slots=True)
class Drill:
    """The settings of one of a drill's two runs. Its traces and the records of its fired faults go below `folder`."""

    folder: str
    faults: tuple[InjectedFault, ...] = ()
    steps: int = 0
    """After this many steps the ranks wait to be stopped. With 0, they run to the end."""
    last_step: int = 0
    """The step at which the undisturbed run has ended. It is 0 during that run."""
    baseline: str = ""
    """The directory of the undisturbed run's traces."""

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> "Drill":
        """Raises ValueError, KeyError or TypeError for malformed input."""
        value: dict[str, Any] = json.loads(text)
        value["faults"] = tuple(InjectedFault(**fault) for fault in value["faults"])
        return cls(**value)

    @property
    def traces_dir(self) -> Path:
        """The directory of per-step traces, named JOB/attempt-A.rank-R.jsonl."""
        return Path(self.folder) / "traces"

    def trace_file(self, attempt: int, rank: int, job: str = "") -> Path:
        return self.traces_dir / job / f"attempt-{attempt}.rank-{rank}{TRACE_SUFFIX}"

    def baseline_trace(self, rank: int) -> Path:
        """Return the rank's trace from the first attempt of the undisturbed run."""
        return Path(self.baseline, self.trace_file(1, rank).name)

    @property
    def fired_dir(self) -> Path:
        """The directory in which N.json records when and where fault N fired."""
        return Path(self.folder) / "came"

    def has_fired(self, number: int) -> bool:
        return (self.fired_dir / f"{number}.json").exists()

    def fired_in_attempt(self, number: int) -> int:
        """Return the attempt in which the fault has fired, or 0."""
        return int(read_json(self.fired_dir / f"{number}.json").get("attempt", 0))

    def mark_fired(self, number: int, **where: Any) -> bool:
        """Record that fault `number` fires now. Return False if it has already fired. Raises OSError."""
        try:
            atomic_files.create_exclusive(
                self.fired_dir / f"{number}.json", json.dumps({"at": time.time(), **where}).encode() + b"\n"
            )
        except FileExistsError:
            return False
        return True
