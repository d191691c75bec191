"""Incrementally reads the traces that `zrun.restart.drill.trace` writes during a drill.

A *drill* runs a job without and with faults, and compares the runs by these traces. Each rank has one file per attempt.
Each line is a JSON object, in which one key gives the kind of the line:

    pid        the rank has started
    before     it is about to update the weights in this step (by its own count), and has this `state`
    step       it has completed a step; see Step and zrun.formats.step_records
    losses_of  the losses of a step, as the rank counts it; they may come before or after that step's line
    tensors    the names of the tensors of some models; `unread` has those that the rank could not read
    waits      it has done the steps that the drill asks for
    ended      its Session has ended; see FinalState

A step has two numbers. `step` is its place in the whole training. `rank_counted_step` is lower if the script has
resumed without zrun seeing it: after a checkpoint of step 20, the rank then counts step 21 as 1.
"""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from zrun.core.ipc.events import RankEventReader
from zrun.core.ipc.injected_faults import TRACE_SUFFIX
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.formats.batches.records import RankRecord
from zrun.formats.step_records import Part, StepRecord, Value

State = dict[str, str]
"""Digests of the parameters of each class of model, and of the state of each optimizer, by name."""


@dataclass(slots=True)
class Step:
    """One step that one rank completed. Numbers are given by `repr`."""

    attempt: int
    rank: int
    step: int
    rank_counted_step: int
    at: float
    """When the step was completed, as Unix time."""
    session: bool
    """Whether a Session has counted the step."""
    record: StepRecord
    """The step's samples, learning rates, losses and weights.

    Each model's weights are a text `digest:prints`, where `prints` has a fingerprint of two characters for each tensor.
    """
    metrics: dict[str, str]
    """What a Session has reported, other than losses."""
    state: State
    """The state after the step's update."""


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
    final_states: list[FinalState] = field(default_factory=list)
    pids: dict[tuple[int, int], int] = field(default_factory=dict)
    """(attempt, rank) -> pid."""
    world_size: int = 0
    last_completed_steps: dict[int, dict[int, int]] = field(default_factory=dict)
    """attempt -> rank -> the last step it completed."""
    first_step_by_attempt: dict[int, int] = field(default_factory=dict)
    tensors: dict[str, list[str]] = field(default_factory=dict)
    """The names of each model's tensors."""
    unreadable_weights: set[str] = field(default_factory=set)
    waiting_attempt: int = 0
    """The attempt in which a rank waits to be stopped."""
    uses_framework: bool = False
    """Trainer, Lightning or another framework has counted the steps."""
    _losses: dict[tuple[int, int, int], dict[str, Value]] = field(default_factory=dict)
    """(attempt, rank, counted step) -> the step's losses by name."""
    _states_before_update: dict[tuple[int, int, int], State] = field(default_factory=dict)
    """(attempt, rank, counted step) -> the state before the step's updates."""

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
        return max((step.step for step in self.steps), default=0)

    @property
    def uses_session(self) -> bool:
        """Whether a Session has counted the steps."""
        return any(step.session for step in self.steps)

    def done_by_all(self, attempt: int) -> int:
        """The last step that every rank of that attempt has completed."""
        done = self.last_completed_steps.get(attempt, {})
        ranks = [rank for rank_attempt, rank in self.pids if rank_attempt == attempt]
        return min((done.get(rank, 0) for rank in ranks), default=0)

    def done_by_any(self, attempt: int) -> int:
        return max(self.last_completed_steps.get(attempt, {}).values(), default=0)

    def is_past(self, count: int) -> bool:
        """Whether all ranks of the newest attempt have completed the job's first `count` steps, and more would follow.

        That shows in a rank that waits to be stopped, or has made a further step. A job with exactly `count` steps is
        left to end by itself.
        """
        if not self.steps or len(self.last_completed_steps.get(self.attempt, ())) < self.world_size:
            return False  # some rank has not completed any step yet
        last = self.start + count - 1
        goes_on = self.waiting_attempt == self.attempt or self.done_by_any(self.attempt) > last
        return goes_on and self.done_by_all(self.attempt) >= last

    def first_step(self, attempt: int) -> Step | None:
        """Return the attempt's first step, as completed by its slowest rank."""
        of_attempt = [step for step in self.steps if step.attempt == attempt]
        first = min((step.step for step in of_attempt), default=0)
        return max((step for step in of_attempt if step.step == first), key=lambda step: step.at, default=None)

    def resumed_at(self, attempt: int) -> int | None:
        """Return the step at which the attempt has resumed, or None if it has started over.

        A script may warm up before it loads a checkpoint, so this is the first step after a gap. The steps 21, 22 and
        the steps 1, 2, 21, 22 both give 21. In a job that starts at 1, the steps 1, 2, 3 give None.
        """
        steps = {step.step for step in self.steps if step.attempt == attempt}
        return min((step for step in steps if step > self.start and step - 1 not in steps), default=None)

    def before_updates(self) -> dict[tuple[int, int, int], State]:
        """Return the state before each step's updates, by attempt, rank and step."""
        # The states are keyed by the ranks' own count. Each attempt's offset turns that into the step of the training.
        offsets = {step.attempt: step.step - step.rank_counted_step for step in self.steps}
        return {
            (attempt, rank, step + offsets.get(attempt, 0)): state
            for (attempt, rank, step), state in self._states_before_update.items()
        }

    def take(self, line: dict[str, Any], attempt: int, rank: int) -> None:
        """Add one line from a rank's trace file."""
        if "pid" in line:
            self.pids[attempt, rank] = int(line["pid"])
            self.world_size = max(self.world_size, int(line["world_size"]))
        elif "ended" in line:
            self.final_states.append(FinalState(attempt, rank, int(line["ended"]), dict(line["state"])))
        elif "waits" in line:
            self.waiting_attempt = max(self.waiting_attempt, attempt)
        elif "tensors" in line:
            self.tensors |= line["tensors"]
            self.unreadable_weights.update(line["unread"])
        elif "losses_of" in line:
            self._take_losses(line, attempt, rank)
        elif "before" in line:
            self._states_before_update.setdefault((attempt, rank, int(line["before"])), {}).update(line["state"])
        elif "step" in line:
            self._take_step(line, attempt, rank)

    def _take_losses(self, line: dict[str, Any], attempt: int, rank: int) -> None:
        """Record a step's losses. Those of further micro-batches are named `NAME #2`, `NAME #3` and so on."""
        losses = self._losses.setdefault((attempt, rank, int(line["losses_of"])), {})
        for name, value in line["losses"].items():
            count = sum(known_name.partition(" #")[0] == name for known_name in losses)
            unique_name = f"{name} #{count + 1}" if count else name
            losses[unique_name] = value

    def _take_step(self, line: dict[str, Any], attempt: int, rank: int) -> None:
        number = int(line["step"])
        rank_counted_step = int(line.get("counted", number))
        # The record shares the dictionary of losses, so it also gets those whose line comes later.
        record = StepRecord(number, {Part.LOSSES: self._losses.setdefault((attempt, rank, rank_counted_step), {})})
        record.add(line["parts"])

        step = Step(
            attempt=attempt,
            rank=rank,
            step=number,
            rank_counted_step=rank_counted_step,
            at=float(line["at"]),
            session=bool(line["session"]),
            record=record,
            metrics=line.get("metrics", {}),
            state=line.get("state", {}),
        )

        self.steps.append(step)
        self.uses_framework |= bool(line.get("framework"))
        self.first_step_by_attempt.setdefault(attempt, number)
        self.last_completed_steps.setdefault(attempt, {})[rank] = number

    def add_samples(self, run: RunFolder) -> None:
        """Give the steps their samples, from the records that every job keeps."""
        records = {(attempt, rank): RankRecord.read(run.batch_records(attempt), rank) for attempt, rank in self.pids}
        for step in self.steps:
            if Part.SAMPLES not in step.record.parts:  # a Session's trace has them already
                # A record's values are stored by name. There is only one list of samples, so its name is empty.
                step.record.add({Part.SAMPLES: {"": records[step.attempt, step.rank].used_in(step.rank_counted_step)}})

    def keep_first_steps(self, count: int) -> None:
        last = self.start + count - 1
        self.steps = [step for step in self.steps if step.step <= last]
        self.final_states = [final_state for final_state in self.final_states if final_state.step <= last]


class TraceReader:
    """Reads one run's trace files; each `read` adds the new lines. A command may run several jobs."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._readers: dict[Path, RankEventReader] = {}
        self._jobs: dict[str, RunTrace] = {}

    def read(self) -> RunTrace:
        """Read the new lines of all jobs. Return the trace of the first job that has trained, or else an empty one."""
        for path in sorted(reads.glob(self._folder, f"*/*{TRACE_SUFFIX}")):
            # The path ends in JOB/attempt-A.rank-R.jsonl.
            attempt, rank = (int(part.rpartition("-")[2]) for part in path.name.removesuffix(TRACE_SUFFIX).split("."))
            traced = self._jobs.setdefault(path.parent.name, RunTrace(path.parent.name))
            for line in self._readers.setdefault(path, RankEventReader(path)).read():
                traced.take(line, attempt, rank)
        return next(iter(self.trainings()), RunTrace())

    def trainings(self) -> list[RunTrace]:
        """Return the jobs that have taken steps, in the order in which they began."""
        return sorted((trace for trace in self._jobs.values() if trace.steps), key=lambda trace: trace.steps[0].at)
