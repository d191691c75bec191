"""Decides where the retry after an exception saves, and recognizes a fault of that save.

The exception is likely to recur and end the job, so the retry saves shortly before it. That save is collective, and is
zrun's own addition: if it ends the attempt, the next one goes without it, and shows what the script itself does.

A failure's `boundary` is the last step before its exception after which zrun could have saved: normally 60 for an
exception in step 61. `job.spent` keeps the chosen step (`save_at`) and the previous failure's signature (`same_as`).
"""

from typing import Final

from zrun.core.diagnosis.failure import Failure
from zrun.core.ipc.heartbeat import Phase
from zrun.core.states import FaultClass
from zrun.decisions.job.state import Incident, Job

_FAULTS_INSIDE_RANKS: Final = frozenset({FaultClass.HANG, FaultClass.CRASH, FaultClass.OOM, FaultClass.DISK})


def step_to_save(job: Job, incident: Incident) -> int | None:
    """Return the step at which the attempts after this incident save, if any."""
    if ended_in_retry_save(job, incident):
        return None

    cause = incident.verdict.failure if incident.verdict is not None else None
    if cause is None or not cause.boundary:
        return job.spent.save_at  # a fault without an exception, such as a lost node, leaves the earlier choice
    if incident.fault is FaultClass.REFUSAL:
        return job.spent.save_at  # zrun itself has declined to resume, which is no error of the script

    # A rank that is stuck in an earlier step would never join the save.
    finished_steps = [_last_finished(failure) for failure in incident.failures if failure.step]
    return min([cause.boundary, *finished_steps]) or None  # at step 0 there is nothing to save


def _last_finished(failure: Failure) -> int:
    """Return the last step after which this rank could save, from the most precise field that its failure has."""
    return failure.boundary or failure.completed_step or (failure.step or 1) - 1


def ended_in_retry_save(job: Job, incident: Incident) -> bool:
    """Return whether the attempt hung or failed in the save that an earlier exception had led to."""
    verdict = incident.verdict
    if job.spent.save_at is None or verdict is None:
        return False
    # The save is not to blame for a fault from outside the ranks, or for the earlier exception coming again.
    if verdict.fault not in _FAULTS_INSIDE_RANKS or verdict.same_as == job.spent.same_as:
        return False

    # In a hang, the rank that is blamed may be one that has not reached the save.
    suspects = incident.failures if verdict.fault is FaultClass.HANG else filter(None, [verdict.failure])
    return any(
        failure.phase == Phase.SAVE.label and failure.completed_step == job.spent.save_at for failure in suspects
    )
