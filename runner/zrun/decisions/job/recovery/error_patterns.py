"""Finds how an error is spread over ranks, attempts and epochs. blame.py draws the conclusions.

The main pattern is a bug at one place of each epoch. With epochs of 100 steps, a broken evaluation fails after step
100, and after the resume again after step 200. Each attempt makes progress, so no budget would end the job.

A `Failure` has these clues, each of which may be None:

- `data` describes the batch on which the rank was training: its `samples` in words, and their `indices` if known.
- `epoch` has the failure's `place` in its epoch, and the first step of the epoch before (`since`).
- `sample` and `failed_read` describe a sample that the dataset could not read.
"""

from itertools import pairwise
from typing import Final, NamedTuple

from zrun.core.diagnosis.device_errors import summarize
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.states import FaultClass
from zrun.decisions.job.state import AttemptRecord, Incident, Job
from zrun.decisions.root_cause.classify import Weight, weigh
from zrun.decisions.root_cause.signature import failure_signature, mask_numbers

_IN_STEPS: Final = frozenset({"first_step", "step"})


class Occurrence(NamedTuple):
    """An attempt that an error has ended. `failure` is the root cause."""

    attempt: AttemptRecord
    incident: Incident
    failure: Failure

    @property
    def step(self) -> int:
        """The failure's step, or 0 if it has none.

        A plain loop shows no step before its first update. So a rank with a batch is in step 1, unless an earlier
        attempt has completed a step (`best_before`).
        """
        if self.failure.step is None and self.failure.data is not None and not self.attempt.best_before:
            return 1
        return self.failure.step or 0

    @property
    def alike(self) -> list[Failure]:
        """The failures of all ranks that had the same error in the same step, without the secondary ones."""
        # `weigh` rates a failure as a likely cause, or as the mere effect of another rank's.
        cause = (_signature(self.failure), self.failure.step, weigh(self.failure))
        return [other for other in self.incident.failures if (_signature(other), other.step, weigh(other)) == cause]

    @property
    def is_on_different_data(self) -> bool:
        """Whether the ranks in `alike` had different data. Under tensor parallelism, for example, they may not."""
        batches = {failure.batch for failure in self.alike if failure.batch}
        sample_descriptions = {failure.data["samples"] for failure in self.alike if failure.data}
        return len(batches) > 1 or len(sample_descriptions) > 1

    @property
    def usual_size(self) -> int | None:
        """The size of the other batches, if this one is the epoch's short last batch."""
        return self.failure.data["usual_size"] if self.failure.data else None


def find_occurrences(job: Job, failure: Failure) -> list[Occurrence]:
    """Return the attempts of this launch that the same error has ended, oldest first."""
    occurrences = []
    for attempt in job.attempts:
        # The attempts up to `launched_after` belong to earlier launches of the run.
        if attempt.number <= job.launched_after or attempt.incident is None:
            continue
        incident = job.incidents[attempt.incident - 1]
        cause = incident.verdict.failure if incident.verdict is not None else None
        if cause is not None and _signature(cause) == _signature(failure):
            occurrences.append(Occurrence(attempt, incident, cause))
    return occurrences


def _signature(failure: Failure) -> str:
    """Return a text that is equal for failures with the same error, whatever numbers their messages have."""
    if failure.code == ErrorCode.DEVICE_ERROR:  # it surfaces at any line, or as an abort with a prefix
        message = summarize(failure.abort_message or failure.message or "")
        return mask_numbers(message.rpartition(": ")[2])
    return failure_signature(failure)


def is_script_exception(occurrence: Occurrence) -> bool:
    """Return whether the script has raised, and no outage, device, shortage, peer or check of zrun explains that."""
    verdict = occurrence.incident.verdict
    failure = occurrence.failure
    # A verdict has `paths` if the ranks have run different code.
    if verdict is None or verdict.fault is not FaultClass.CRASH or verdict.paths or occurrence.incident.lost_nodes:
        return False
    # The last three are shortages: after a leak, of file descriptors, and of shared memory.
    if failure.outage or failure.growth or failure.open_files_limit or "shm_bytes" in failure.measurements:
        return False
    # An error without a line is the death of a loader's worker that was killed from outside.
    return failure.code == FailureKind.RAISED and weigh(failure) is Weight.CAUSE and failure.where is not None


def is_in_first_step(job: Job, failure: Failure) -> bool:
    """Return whether the failure is in step 1 of a job that has never finished a step."""
    if job.best_step or any(attempt.has_trained or attempt.resumed_step for attempt in job.attempts):
        return False
    return failure.data is not None or (failure.step == 1 and failure.phase in _IN_STEPS)


def first_at_each_step(occurrences: list[Occurrence]) -> list[Occurrence]:
    """Return the occurrences in the order of their steps, without the retries and those that have no step."""
    first_by_step: dict[int, Occurrence] = {}
    for occurrence in occurrences:
        first_by_step.setdefault(occurrence.step, occurrence)
    return [occurrence for step, occurrence in sorted(first_by_step.items()) if step]


def recurs_in_each_epoch(occurrences: list[Occurrence]) -> bool:
    """Return whether the error has come at one place of successive epochs or saves, and no sample explains that."""
    series = first_at_each_step(occurrences)
    # The newest attempt must be the first to have failed at a later step than all the others.
    if len(series) < 2 or series[-1] is not occurrences[-1]:
        return False

    earlier, latest = series[-2:]
    if not (is_script_exception(earlier) and is_script_exception(latest)) or _may_share_bad_sample(earlier, latest):
        return False
    return is_at_one_place(series) or _follows_each_save(earlier, latest)


def _may_share_bad_sample(earlier: Occurrence, latest: Occurrence) -> bool:
    """Return whether one bad sample could explain both errors.

    Without shuffling, a bad sample returns at the same place too. A stream does not show its samples.
    """
    if latest.failure.failed_read is not None and latest.failure.failed_read["is_training"]:
        return True
    # Ranks with different data, or the epoch's short last batch, point to the code instead.
    if latest.is_on_different_data or latest.usual_size:
        return False

    earlier_batch = earlier.failure.data
    latest_batch = latest.failure.data
    if earlier_batch is None or latest_batch is None:
        # There are no two batches to compare. A sample is still suspect if the earlier attempt could not read one, and
        # the latest has failed within a step.
        return earlier.failure.sample is not None and latest.failure.phase in _IN_STEPS
    if not earlier_batch["indices"] or not latest_batch["indices"]:
        return True  # the samples are unknown, so a common one cannot be ruled out
    return any(index in earlier_batch["indices"] for index in latest_batch["indices"])


def is_at_one_place(series: list[Occurrence]) -> bool:
    """Return whether the error has come at the same place of every epoch since it first came.

    With epochs of 100 steps, that holds for failures at 130, 230 and 330. It does not for 130 and 330, or for 130,
    170 and 270: given enough attempts, even a random error hits some place twice.
    """
    for earlier, later in pairwise(series):
        # For 130 and 330, the epoch before the later failure began at 201, and so has passed without the error.
        if later.failure.epoch is None or later.failure.epoch["since"] > earlier.step + 1:
            return False

    epochs = [occurrence.failure.epoch for occurrence in series]
    places = [epoch["place"] for epoch in epochs if epoch is not None and epoch["place"] is not None]
    return len(places) > 1 and len(set(places)) == 1


def _follows_each_save(earlier: Occurrence, latest: Occurrence) -> bool:
    """Return whether the resume has jumped over the error, which has then come after as many steps as before.

    That shows the epochs of a script that saves and then evaluates, even if it has no DataLoader.

    For example, attempt 1 starts at 0 and fails at step 100. Attempt 2 resumes from the save of step 100, and fails at
    step 200. The failures are as far apart as the starts, and no step was repeated.
    """
    attempt = latest.attempt
    resumed_from_zrun_state = attempt.resumed_from is not None or attempt.resumed_tier in {"memory", "peer"}
    # The pattern is one of errors between steps. After an error within a step, zrun's state is from just before it, so
    # the distances could match although the resume has repeated that step.
    if latest.failure.data is not None or (resumed_from_zrun_state and latest.failure.phase in _IN_STEPS):
        return False

    resumed_step = attempt.resumed_step or 0
    period = latest.step - earlier.step
    is_periodic = period > 1 and period == resumed_step - (earlier.attempt.resumed_step or 0)
    return is_periodic and resumed_step >= earlier.attempt.reached
