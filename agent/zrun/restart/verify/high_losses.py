"""Ends a restart that has the saved weights, but a far higher loss: its tokenizer, a library or its data has changed.

Another batch or other random numbers move a loss about as much as it moves from one step to the next. So that is the
measure of "far", which holds for negative losses too. But other random numbers may also draw another task or episode,
so they leave only a warning, unless the samples are known to be the same.

All of rank 0's losses count as one series, whatever optimizer they belong to. Those around each save are recorded, in
JSON lines such as

    {"losses": [[7, 0.25], [8, 0.5]], "largest_change": 1.5}
"""

import math
import time
from collections import deque
from collections.abc import Callable, Sequence
from itertools import islice, pairwise
from typing import Final, NamedTuple

from zrun.core.diagnosis.risks import LOSS_JUMPED
from zrun.core.guard import Guard
from zrun.formats.step_records import Part, StepRecord, compare
from zrun.restart.verify.repeated_samples import RepeatedSamples
from zrun.restart.verify.repeated_steps import STEPS
from zrun.restart.verify.results import FoundRisk, Risk, describe_resume_command, end_job
from zrun.restart.verify.step_recorder import StepRecorder
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.metrics import recorder_of
from zrun.watch.steps.optimizers import is_capturing
from zrun.watch.steps.training import training_of

_WINDOW: Final = 50
"""The losses of this many steps on each side of a save are those around it."""
_MIN_LOSSES: Final = 20
_NEARBY_FACTOR: Final = 3
_JOB_FACTOR: Final = 2
_MIN_MARGIN: Final = 0.1
"""A loss near zero may stand still for many steps, as while all of a group's rewards are equal."""
_FIRST_STEPS: Final = 25
"""The steep fall in a job's first steps says nothing about later ones."""
_MAX_UNWRITTEN: Final = 4096
_WRITE_EVERY_S: Final = 0.2
_READ_ATTEMPTS: Final = 2
_CAUSES: Final = "check whether the tokenizer, a library or the data has changed"


class _Jump(NamedTuple):
    what: str
    may_be_chance: bool


def find_limit(losses: Sequence[float], largest_change: float) -> float:
    """Return the highest loss that is not far above these. `largest_change` is that between two losses of the job.

    The latter spares a job that stays with one of its tasks for longer than `losses` show, and restarts with another.
    """
    nearby_change = max(abs(second - first) for first, second in pairwise(losses))
    return max(losses) + max(_NEARBY_FACTOR * nearby_change, _JOB_FACTOR * largest_change, _MIN_MARGIN)


class HighLosses:
    """Records the losses around each save. After `expect`, it judges those of the next steps."""

    def __init__(self, rank: RankContext, get_recorder: Callable[[], StepRecorder]) -> None:
        self._rank = rank
        self._get_recorder = get_recorder
        self._guard = Guard("the comparison of the losses after a restart", rank.warn)
        self._metrics = recorder_of(rank)
        self._metrics.loss_listeners.append(self._add)

        self._unwritten: deque[tuple[int, float]] = deque(maxlen=_MAX_UNWRITTEN)
        self._written_at = -math.inf
        self._saved_step = -math.inf
        self._previous_loss: float | None = None
        self._largest_change = 0.0

        self._resumed_step = 0
        self._earlier: list[tuple[int, float]] = []
        """The steps and losses around the resumed step, while the comparison is open."""
        self._earlier_attempts: list[int] = []
        self._limit = math.inf
        self._repeated: dict[int, float] = {}
        """The lowest loss of each step since the resume."""
        self._first_step = StepRecord(0)
        """What was measured in the first step since the resume."""

    @property
    def is_undecided(self) -> bool:
        return bool(self._earlier)

    @property
    def may_end_restart(self) -> bool:
        """Whether the steps since the resume may yet be found spoiled. One ordinary loss clears them all."""
        if not self._earlier or self._guard.disabled or not self._rank.is_fatal(LOSS_JUMPED):
            return False
        return self._is_around(training_of(self._rank).step)  # the losses may never come

    # The record

    def state_saved(self, step: int) -> None:
        if self._rank.rank == 0:
            self._saved_step = step

    def _add(self, step: int, loss: float) -> None:
        if not -math.inf < loss < math.inf:
            self._earlier = []
            return
        if self._earlier:
            self._repeated[step] = min(loss, self._repeated.get(step, loss))
        if self._previous_loss is not None and step > _FIRST_STEPS:
            self._largest_change = max(self._largest_change, loss - self._previous_loss, self._previous_loss - loss)
        self._previous_loss = loss
        self._unwritten.append((step, loss))

        distance = step - self._saved_step
        if distance == 1 or (distance <= _WINDOW and time.monotonic() - self._written_at >= _WRITE_EVERY_S):
            self._guard.call(self._write)

    def _write(self) -> None:
        losses = [(step, loss) for step, loss in self._unwritten if step > self._saved_step - _WINDOW]
        self._unwritten.clear()
        self._written_at = time.monotonic()
        self._get_recorder().add_losses({"losses": losses, "largest_change": self._largest_change})

    # A resume

    def expect(self, step: int) -> None:
        """Judge the steps after a resume from `step`. Call it if the weights are the saved ones."""
        if self._rank.rank != 0:
            return
        self.state_saved(step)
        self._resumed_step = step
        self._repeated = {}
        self._guard.call(self._read)
        if self._earlier and self._step_counted not in self._rank.step_listeners:
            self._rank.step_listeners.append(self._step_counted)

    def step_measured(self, measured: StepRecord) -> None:
        if measured.step == self._resumed_step + 1:
            self._first_step = measured

    def stop_comparing(self) -> None:
        self._earlier = []

    def _read(self) -> None:
        recorder = self._get_recorder()
        newest_first = ((number, recorder.read_losses(number)) for number in range(self._rank.attempt - 1, 0, -1))
        records = dict(islice((pair for pair in newest_first if pair[1]), _READ_ATTEMPTS))
        lines = [line for attempt in sorted(records) for line in records[attempt]]
        self._earlier_attempts = list(records)
        self._largest_change = max([self._largest_change, *(line["largest_change"] for line in lines)])

        around = [(step, loss) for line in lines for step, loss in line["losses"] if self._is_around(step)]
        self._earlier = around if len(around) >= _MIN_LOSSES else []
        if self._earlier:
            self._limit = find_limit([loss for _, loss in around], self._largest_change)

    def _is_around(self, step: int) -> bool:
        return abs(step - self._resumed_step) <= _WINDOW

    def _step_counted(self, _step: int) -> None:
        if not self._earlier:
            self._rank.step_listeners.remove(self._step_counted)
        elif not is_capturing() and (jump := self._guard.call(self._judge)):
            self._report(jump)

    def _judge(self) -> _Jump | None:
        """Return None if the losses are not far higher, or if further steps have to tell."""
        self._metrics.wait_for_losses()
        if not self._earlier or not self._repeated:
            return None
        earlier = self._earlier
        first_step = min(self._repeated)
        lowest = min(self._repeated.values())
        # A step that the job has never taken may begin a new stage of the training.
        is_repeated = first_step > self._resumed_step and any(step == first_step for step, _ in earlier)
        if not is_repeated or lowest <= self._limit:
            self.stop_comparing()
            return None
        if len(self._repeated) < STEPS:
            return None

        self.stop_comparing()
        samples = RepeatedSamples(self._rank, self._resumed_step, self._earlier_attempts)
        if samples.has_other_position(self._repeated):
            return None
        what = (
            f"the saved weights are back, but steps {first_step} to {max(self._repeated)} had losses of at least "
            f"{lowest:.4g}, where the job had at most {max(loss for _, loss in earlier):.4g}"
        )
        return _Jump(what, may_be_chance=self._has_other_draws() and not samples.has_same_indices(first_step))

    def _has_other_draws(self) -> bool:
        """Whether the first repeated step is known to have had other random numbers than in an earlier attempt."""
        now = self._first_step
        records = (self._get_recorder().read(attempt, self._resumed_step) for attempt in self._earlier_attempts)
        return any(
            Part.GENERATORS in compare(steps[now.step], now, {}).causes for steps in records if now.step in steps
        )

    def _report(self, jump: _Jump) -> None:
        if self._rank.is_fatal(LOSS_JUMPED) and not jump.may_be_chance:
            hint = f"{_CAUSES}. To go on, with or without a fix, run {describe_resume_command()}"
            end_job(self._rank, LOSS_JUMPED, jump.what, hint)
        if not self._rank.has_risk(Risk.LOSS_DIFFERS):
            FoundRisk(Risk.LOSS_DIFFERS, jump.what, _CAUSES).report(self._rank)
