"""Finds how an error is spread over ranks and attempts. blame.py draws the conclusions.

A failure's `data` describes the batch on which the rank was training, and is None if it had none.
"""

from typing import Final, NamedTuple

from zrun.core.diagnosis.device_errors import summarize
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.states import FaultClass
from zrun.decisions.job.state import AttemptRecord, Incident, Job
from zrun.decisions.root_cause.classify import Weight, root_cause_weight
from zrun.decisions.root_cause.signature import failure_signature, mask_numbers

STEP_PHASES: Final = frozenset({"first_step", "step"})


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
    def matching_failures(self) -> list[Failure]:
        """The failures of all ranks that had the same error in the same step, without the secondary ones."""
        cause = (_signature(self.failure), self.failure.step, root_cause_weight(self.failure))
        return [
            other
            for other in self.incident.failures
            if (_signature(other), other.step, root_cause_weight(other)) == cause
        ]

    @property
    def is_on_different_data(self) -> bool:
        """Whether the ranks with this error had different data. Under tensor parallelism, ranks share a batch."""
        batches = {failure.batch for failure in self.matching_failures if failure.batch}
        sample_descriptions = {failure.data["samples"] for failure in self.matching_failures if failure.data}
        return len(batches) > 1 or len(sample_descriptions) > 1

    @property
    def full_batch_size(self) -> int | None:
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
    if failure.code == ErrorCode.DEVICE_ERROR:
        # The same GPU error may surface at any line, or as an abort with another prefix. So only the message's end
        # counts: of "CUDA error: device-side assert triggered", the part after the colon.
        message = summarize(failure.abort_message or failure.message or "")
        return mask_numbers(message.rpartition(": ")[2])
    return failure_signature(failure)


def is_script_exception(occurrence: Occurrence) -> bool:
    """Return whether the script has raised, and no outage, device, shortage, peer or check of zrun explains that."""
    verdict = occurrence.incident.verdict
    failure = occurrence.failure
    if verdict is None or verdict.fault is not FaultClass.CRASH:
        return False
    if verdict.paths:  # the ranks have run different code
        return False
    if occurrence.incident.lost_nodes or failure.outage:
        return False
    # These are shortages: after a leak, of file descriptors, and of shared memory.
    if failure.growth or failure.open_files_limit or "shm_bytes" in failure.measurements:
        return False
    # An error without a line is the death of a loader's worker that was killed from outside.
    return (
        failure.code == FailureKind.RAISED and root_cause_weight(failure) is Weight.CAUSE and failure.where is not None
    )


def is_in_first_step(job: Job, failure: Failure) -> bool:
    """Return whether the failure is in step 1 of a job that has never finished a step."""
    if job.best_step or any(attempt.has_trained or attempt.resumed_step for attempt in job.attempts):
        return False
    # A plain loop shows no step before its first update, so there a batch is the only sign of step 1.
    return failure.data is not None or (failure.step == 1 and failure.phase in STEP_PHASES)


def first_at_each_step(occurrences: list[Occurrence]) -> list[Occurrence]:
    """Return the occurrences in the order of their steps, without the retries and those that have no step."""
    first_by_step: dict[int, Occurrence] = {}
    for occurrence in occurrences:
        first_by_step.setdefault(occurrence.step, occurrence)
    return [occurrence for step, occurrence in sorted(first_by_step.items()) if step]
