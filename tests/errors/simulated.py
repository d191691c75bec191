"""Plays a cell against the job machine, with a model in the place of the scripts and their node."""

from dataclasses import replace
from typing import Any

from tests.decisions.playbook import After, Playbook, committed, ended, heard, raised, submitted, verified
from tests.errors.cells import EPOCH_STEPS, IN_STEP, TOTAL_STEPS, Cell, Loop, When, Where, Who
from tests.errors.checks import raising_line

from zrun.core.batches.batch_id import BatchId, any_batch_at
from zrun.core.diagnosis.failure import Failure
from zrun.decisions.events import AttemptStarted, ScriptSaved
from zrun.decisions.job.state import Job
from zrun.spec.job import Data, JobSpec
from zrun.wire.report import ScriptSave

_BATCH = 4
_BAD_SAMPLE = 0
_RETURN_OF_BAD_SAMPLE = EPOCH_STEPS + 2
_MOST_ATTEMPTS = 20
_PHASES = {Where.EVALUATION: "eval", Where.SAVE: "save", Where.AFTERWARDS: "after training"}


class SimulatedJob:
    """Each attempt resumes, and goes through the batches until the error is due. The node then reports that attempt.

    The model obeys the machine: it leaves out the batches in quarantine, and saves at the step that it is told.
    Batches are numbered through all epochs. Their numbers are those of the steps, until Session skips a batch.
    """

    def __init__(self, cell: Cell, *, has_snapshots: bool, has_long_setup: bool) -> None:
        self._cell = cell
        self._has_snapshots = has_snapshots
        self._has_long_setup = has_long_setup
        self._is_plain = cell.loop is Loop.PLAIN
        self._is_framework = cell.loop in (Loop.TRAINER, Loop.LIGHTNING)
        self._play = Playbook(
            JobSpec(name="errors", run=["train.py"], nproc_per_node=cell.ranks, data=Data(max_quarantined=10))
        )
        self._failed_epochs: set[int] = set()
        self._saved_batch = 0
        self._saved_step = 0
        self._saved_tier = ""
        self._resume()

    def run(self) -> Job:
        play = self._play
        play.given(submitted(play.spec), heard("a"))

        for attempt in range(1, _MOST_ATTEMPTS):
            self._run_attempt(attempt)
            while play.job.attempt == attempt and not play.job.has_ended:
                play.given(After(1))
                assert play.now < 3600, "the job neither restarts nor ends"
            if play.job.has_ended:
                break

        return play.done()

    def _run_attempt(self, attempt: int) -> None:
        play = self._play
        play.given(heard("a", "running", attempt, ranks=self._cell.ranks))
        if self._has_long_setup:
            play.given(AttemptStarted(attempt, 0, None))

        self._resume()
        has_finished = self._run_script()

        completed = 0
        if self._has_stepped:
            completed = self._step
            play.given(verified(attempt, completed))

        if has_finished:
            play.given(heard("a", "finished", attempt, step=completed))
            return

        self._failed_epochs.add(self._epoch)
        play.given(ended("a", attempt, *self._failures()), heard("a", "failed", attempt, step=completed))
        play.given(heard("a", "idle", attempt, step=completed))

    # The script

    def _resume(self) -> None:
        self._batch = self._saved_batch
        self._step = self._saved_step
        self._first_batch = self._batch + 1
        self._first_step = self._step + 1

    @property
    def _has_stepped(self) -> bool:
        return self._step >= self._first_step

    @property
    def _epoch(self) -> int:
        return (self._batch - 1) // EPOCH_STEPS

    @property
    def _position(self) -> int:
        return (self._batch - 1) % EPOCH_STEPS + 1

    def _run_script(self) -> bool:
        """Return whether the script gets to its end."""
        if self._raises_at(Where.SETUP):
            return False

        while self._batch < TOTAL_STEPS:
            self._batch += 1
            if not self._train():
                return False
            if self._position == EPOCH_STEPS and not self._end_epoch():
                return False
            self._reach_safe_point()

        return not self._raises_at(Where.AFTERWARDS)

    def _train(self) -> bool:
        job = self._play.job
        if self._batch_id(0) in job.quarantined:
            return True

        is_skipped = any_batch_at(self._step + 1) in job.quarantined
        if not is_skipped and self._raises_in_step():
            return False

        if not self._has_stepped:
            path = "checkpoints/newest" if self._saved_tier == "disk" else None
            self._play.given(
                AttemptStarted(job.attempt, self._first_step, self._step, path, resumed_tier=self._saved_tier)
            )
        self._step += 1
        return True

    def _end_epoch(self) -> bool:
        places = [Where.EVALUATION, Where.SAVE]
        if self._is_plain:
            places.reverse()

        for place in places:
            if self._raises_at(place):
                return False
            if place is Where.SAVE and self._cell.loop is not Loop.SESSION:
                self._save("")
                self._play.given(ScriptSaved(self._play.job.attempt, ScriptSave(self._step, "last.pt")))
        return True

    def _reach_safe_point(self) -> None:
        if self._is_plain or not self._has_stepped:
            return

        job = self._play.job
        if self._step == job.spent.save_at:
            self._save("disk")
            self._play.given(committed(job.attempt, self._step))
        elif self._has_snapshots:
            self._save("memory")

    def _save(self, tier: str) -> None:
        self._saved_batch = self._batch
        self._saved_step = self._step
        self._saved_tier = tier

    # The error

    def _raises_in_step(self) -> bool:
        cell = self._cell
        if cell.where not in IN_STEP:
            return False

        if cell.when is When.ON_SAMPLE:
            return self._batch in (IN_STEP[cell.where], _RETURN_OF_BAD_SAMPLE)

        if cell.when is When.ALWAYS and cell.where is not Where.LAST_BATCH:
            return self._batch >= IN_STEP[cell.where]

        return self._position == IN_STEP[cell.where] and self._raises_at(cell.where)

    def _raises_at(self, place: Where) -> bool:
        if place is not self._cell.where:
            return False

        if self._cell.when is When.ONCE:
            return not self._failed_epochs

        return self._cell.when is not When.EACH_EPOCH or self._epoch not in self._failed_epochs

    # What the ranks report

    def _failures(self) -> list[Failure]:
        failures = []
        for rank in range(self._cell.ranks):
            failure = raised(rank, message="the table's error", where=raising_line(), **self._describe_place(rank))
            if self._cell.who is Who.ONE_RANK and rank == 0:
                message = "[gloo/transport/tcp/pair.cc:544] Connection closed by peer"
                failure = replace(failure, exception="RuntimeError", message=message, where="train.py:30", at=1.1)
            failures.append(failure)
        return failures

    def _describe_place(self, rank: int) -> dict[str, Any]:
        where = self._cell.where
        # A plain loop looks like its set-up until its first update.
        is_unseen = self._is_plain and not self._has_stepped
        fields: dict[str, Any] = {"phase": "setup", "step": None}

        if where in IN_STEP:
            fields |= self._describe_batch(rank)
            if is_unseen:
                fields["in_first_step"] = self._play.job.attempt == 1
            else:
                fields["phase"] = "step" if self._has_stepped else "first_step"
                fields["step"] = self._step + 1
        elif where in _PHASES and not is_unseen:
            fields["phase"] = _PHASES[where]
            fields["after_step"] = self._step
            if self._has_stepped:
                fields["step"] = self._step
                fields["completed_step"] = self._step

        if self._batch >= self._first_batch:
            fields["epoch"] = self._describe_epoch()
        if self._has_stepped and not self._is_plain:
            is_before_safe_point = where in (Where.EVALUATION, Where.SAVE)
            fields["boundary"] = self._step - 1 if is_before_safe_point else self._step
        return fields

    def _describe_epoch(self) -> dict[str, Any]:
        epoch_start = self._epoch * EPOCH_STEPS + 1
        is_whole = self._first_batch == 1 or self._first_batch < epoch_start
        if self._cell.loop is Loop.SESSION:
            is_whole = self._first_batch <= epoch_start
        return {"place": self._position if is_whole else None, "since": self._first_step}

    def _describe_batch(self, rank: int) -> dict[str, Any]:
        is_short = self._position == EPOCH_STEPS
        size = _BATCH // 2 if is_short else _BATCH
        first_index = (self._batch * self._cell.ranks + rank) * _BATCH
        indices = list(range(first_index, first_index + size))
        if self._cell.when is When.ON_SAMPLE and rank == self._cell.ranks - 1:
            indices[0] = _BAD_SAMPLE

        samples = f"samples {', '.join(map(str, indices))}"
        usual_size = _BATCH if is_short and self._batch > self._first_batch else None
        return {
            "batch": self._batch_id(rank),
            "data": {"samples": samples, "indices": indices, "usual_size": usual_size},
            "step_data": samples if self._is_framework else None,
        }

    def _batch_id(self, rank: int) -> str:
        if self._cell.loop is Loop.SESSION:
            return str(BatchId(self._epoch, self._batch, 1))
        return str(BatchId.of_content(f"batch {self._batch} of rank {rank}"))
