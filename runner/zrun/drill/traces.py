"""Incrementally reads the traces that `zrun.restart.drill.trace` writes during a drill.

Each rank has one file per attempt. One key gives the kind of a line:

    pid        the rank has started
    step       it has completed a step; see Step
    losses_of  the losses of a step, as the rank counts it; they may come before or after that step's line
    tensors    the names of the tensors of some models, and those that are `unread`
    waits      it has done the steps that the drill asks for
    ended      its Session has ended; see FinalState
"""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from zrun.core.ipc.events import RankEventReader
from zrun.core.ipc.injected_faults import TRACE_SUFFIX
from zrun.core.run_dir import RunFolder
from zrun.formats.batches.records import RankRecord


@dataclass(slots=True)
class Step:
    """One step that one rank completed. Numbers are given by `repr`."""

    attempt: int
    rank: int
    step: int
    counted: int
    """Its number in the run directory, which is lower after a resume that zrun did not see."""
    at: float
    session: bool
    metrics: dict[str, str]
    batch: str | None
    """The id that a Session has given it."""
    rates: list[str]
    """Of each update."""
    weights: dict[str, str]
    """By a model's label, `digest:prints`, with two characters of `prints` for each tensor."""
    losses: dict[str, list[str]]
    """Of a script without a Session, with one value per micro-batch."""
    samples: list[str] = field(default_factory=list)
    """The indices that its DataLoader has read, once the run has ended."""


@dataclass(frozen=True, slots=True)
class FinalState:
    """A rank's state (name -> digest) when its Session ended after `step`."""

    attempt: int
    rank: int
    step: int
    state: dict[str, str]


@dataclass(slots=True)
class RunTrace:
    """Everything traced by the ranks of one job so far."""

    job: str = ""
    steps: list[Step] = field(default_factory=list)
    ends: list[FinalState] = field(default_factory=list)
    pids: dict[tuple[int, int], int] = field(default_factory=dict)
    """(attempt, rank) -> pid."""
    world_size: int = 0
    completed: dict[int, dict[int, int]] = field(default_factory=dict)
    """attempt -> rank -> the last step it completed."""
    began: dict[int, int] = field(default_factory=dict)
    """attempt -> its first step."""
    tensors: dict[str, list[str]] = field(default_factory=dict)
    """The names of each model's tensors."""
    unread: set[str] = field(default_factory=set)
    waiting_attempt: int = 0
    """The attempt in which a rank waits to be stopped."""
    framework: bool = False
    """Trainer, Lightning or another framework has counted the steps."""
    _losses: dict[tuple[int, int, int], dict[str, list[str]]] = field(default_factory=dict)

    @property
    def attempt(self) -> int:
        """The newest attempt in which a rank has started."""
        return max((attempt for attempt, _ in self.pids), default=0)

    @property
    def start(self) -> int:
        """The first step. It is above 1 if the script has resumed from a checkpoint that it had before the drill."""
        return self.steps[0].step if self.steps else 1

    @property
    def last_step(self) -> int:
        return max((one.step for one in self.steps), default=0)

    @property
    def session(self) -> bool:
        """Did a Session count the steps?"""
        return any(one.session for one in self.steps)

    def done_by_all(self, attempt: int) -> int:
        """The last step that every rank of that attempt has completed."""
        done = self.completed.get(attempt, {})
        ranks = [rank for one, rank in self.pids if one == attempt]
        return min((done.get(rank, 0) for rank in ranks), default=0)

    def done_by_any(self, attempt: int) -> int:
        return max(self.completed.get(attempt, {}).values(), default=0)

    def is_past(self, count: int) -> bool:
        """Whether all ranks of the newest attempt have completed the job's first `count` steps, and it goes on."""
        if not self.steps or len(self.completed.get(self.attempt, ())) < self.world_size:
            return False
        last = self.start + count - 1
        goes_on = self.waiting_attempt == self.attempt or self.done_by_any(self.attempt) > last
        return goes_on and self.done_by_all(self.attempt) >= last

    def first_step(self, attempt: int) -> Step | None:
        """Return the attempt's first step, as completed by its slowest rank."""
        of_attempt = [one for one in self.steps if one.attempt == attempt]
        first = min((one.step for one in of_attempt), default=0)
        return max((one for one in of_attempt if one.step == first), key=lambda one: one.at, default=None)

    def has_resumed(self, attempt: int) -> bool:
        """Whether the attempt has left out steps that an earlier one had done, also after steps that warm up."""
        steps = {one.step for one in self.steps if one.attempt == attempt}
        return bool(steps) and len(steps) < max(steps) - self.start + 1

    def take(self, line: dict[str, Any], attempt: int, rank: int) -> None:
        """Add one line from a rank's trace file."""
        if "pid" in line:
            self.pids[attempt, rank] = int(line["pid"])
            self.world_size = max(self.world_size, int(line["world_size"]))
        elif "ended" in line:
            self.ends.append(FinalState(attempt, rank, int(line["ended"]), dict(line["state"])))
        elif "waits" in line:
            self.waiting_attempt = max(self.waiting_attempt, attempt)
        elif "tensors" in line:
            self.tensors |= line["tensors"]
            self.unread.update(line["unread"])
        elif "losses_of" in line:
            losses = self._losses.setdefault((attempt, rank, int(line["losses_of"])), {})
            for name, value in line["losses"].items():
                losses.setdefault(name, []).append(value)
        elif "step" in line:
            self._take_step(line, attempt, rank)

    def _take_step(self, line: dict[str, Any], attempt: int, rank: int) -> None:
        number = int(line["step"])
        counted = int(line.get("counted", number))
        step = Step(
            attempt=attempt,
            rank=rank,
            step=number,
            counted=counted,
            at=float(line["at"]),
            session=bool(line["session"]),
            metrics=dict(line["metrics"]),
            batch=line["batch"],
            rates=list(line.get("rates", ())),
            weights=dict(line.get("weights", ())),
            losses=self._losses.setdefault((attempt, rank, counted), {}),
        )
        self.steps.append(step)
        self.framework |= bool(line.get("framework"))
        self.began.setdefault(attempt, number)
        self.completed.setdefault(attempt, {})[rank] = number

    def add_samples(self, run: RunFolder) -> None:
        """Give the steps their samples, from the records that every job keeps."""
        records = {key: RankRecord.read(run.batch_records(key[0]), key[1]) for key in self.pids}
        for one in self.steps:
            one.samples = records[one.attempt, one.rank].used_in(one.counted)

    def cut(self, count: int) -> None:
        """Forget what has followed the first `count` steps."""
        last = self.start + count - 1
        self.steps = [one for one in self.steps if one.step <= last]
        self.ends = [one for one in self.ends if one.step <= last]


class TraceReader:
    """Reads one run's trace files; each `read` adds the new lines. A command may run several jobs."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._readers: dict[Path, RankEventReader] = {}
        self._jobs: dict[str, RunTrace] = {}

    def read(self) -> RunTrace:
        """Return the trace of the first job that has trained."""
        for path in sorted(self._folder.glob(f"*/*{TRACE_SUFFIX}")):
            attempt, rank = (int(part.rpartition("-")[2]) for part in path.name.removesuffix(TRACE_SUFFIX).split("."))
            traced = self._jobs.setdefault(path.parent.name, RunTrace(path.parent.name))
            for line in self._readers.setdefault(path, RankEventReader(path)).read():
                traced.take(line, attempt, rank)
        return next(iter(self.trainings()), RunTrace())

    def trainings(self) -> list[RunTrace]:
        """Return the jobs that have taken steps, in the order in which they began."""
        return sorted((one for one in self._jobs.values() if one.steps), key=lambda one: one.steps[0].at)
