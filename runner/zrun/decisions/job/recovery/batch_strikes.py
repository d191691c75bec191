"""Decides whether a failure counts against a batch, and counts such *strikes* for batch_quarantine.py.

A failure counts if the batch's content can have caused it, and zrun could skip the batch. zrun can skip a Session's
batch, and a whole step of a framework, which is Trainer or Lightning. `job.spent` is the record of earlier failures.
"""

from typing import Final

from zrun.core.batches.batch_id import any_batch_at, is_content_id
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.diagnosis.gpu_memory import Filler, find_fillers, parse_figures
from zrun.core.errors import CheckpointError
from zrun.decisions.advice.full_gpu import find_gpu_steps
from zrun.decisions.job.state import AttemptRecord, Job
from zrun.decisions.root_cause.classify import Weight, root_cause_weight

_FAILED_SAVE: Final = f"{CheckpointError.__module__}.{CheckpointError.__name__}"


def failed_in_step(job: Job, attempt: AttemptRecord, failure: Failure) -> bool:
    """Return whether the batch may be to blame: the error came in a step that zrun can skip, before its update."""
    if not failure.step or not _can_be_skipped(failure):
        return False
    if failure.phase not in {"step", "first_step"}:  # an evaluation, a save or the set-up does not use the batch
        return False
    if not _may_come_from_batch(job, failure):
        return False
    # A bad loss and a device error come from the passes, although they show only after the update.
    if failure.is_after_update and failure.code not in {ErrorCode.BAD_LOSS, ErrorCode.DEVICE_ERROR}:
        return False

    # If the step is already complete, the error came after its update. Prefer the failed node's own count, if it has
    # reported one in this attempt.
    node = job.nodes.get(failure.node)
    completed_step = node.step if node is not None and node.attempt == attempt.number else attempt.completed
    return completed_step < failure.step


def _can_be_skipped(failure: Failure) -> bool:
    if is_in_framework_step(failure):
        return root_cause_weight(failure) is not Weight.ECHO  # an ECHO is an error that only reports a lost peer
    # Only a Session's batch can be skipped, and not a plain loop's, which is named by its content.
    return bool(failure.batch) and not is_content_id(failure.batch or "")


def is_in_framework_step(failure: Failure) -> bool:
    """Return whether Trainer or Lightning has failed in a step that zrun can skip."""
    return failure.step_data is not None


def _may_come_from_batch(job: Job, failure: Failure) -> bool:
    """Return whether the batch's content can have caused this kind of failure."""
    # zrun raises this after its save has ended, so the phase is that of the step again.
    if failure.exception == _FAILED_SAVE:
        return False
    if not _is_device_failure(failure):
        return failure.kind is FailureKind.RAISED and failure.batch_is_suspect
    if failure.code == ErrorCode.DEVICE_ERROR:
        return failure.batch_is_suspect

    # The GPU is out of memory. An allocation fails at once, so its batch is known. But the batch is not to blame if a
    # leak or another process has filled the GPU.
    figures = parse_figures(failure.message or "")
    fillers = set() if figures is None else find_fillers(figures, find_gpu_steps(job, failure))
    return failure.growth is None and not fillers & {Filler.GROWTH, Filler.OTHER_PROCESS}


def _is_device_failure(failure: Failure) -> bool:
    """Return whether the device has failed. That shows at a varying line, as one of several exceptions or an abort."""
    return failure.code in {ErrorCode.DEVICE_ERROR, ErrorCode.DEVICE_OOM}


def count_strikes(job: Job, attempt: AttemptRecord, failure: Failure) -> int:
    recorded_strikes = job.spent.batch_strikes.get(strike_key(failure), 0)
    # The 1 is this failure, which job/end.py records only after the decision.
    return recorded_strikes + 1 + _unlocated_strike(job, attempt, failure)


def strike_key(failure: Failure) -> str:
    """Return the key under which this failure's strikes are counted: `batch@rank`, or a framework's `step@error`.

    A repeat of the failure must get the same key. So a framework's key omits the batch's id, which a random
    augmentation may change. It omits the rank too, since either of two failing ranks may raise first.
    """
    if is_in_framework_step(failure):
        error = failure.code if _is_device_failure(failure) else failure.exception
        return f"{any_batch_at(failure.step or 0)}@{error}"
    return f"{failure.batch}@{failure.rank}"


def batch_failure_signature(failure: Failure) -> str:
    """Return a signature, such as `ValueError at data.py:10`, that is equal for batches that fail in the same way."""
    if _is_device_failure(failure):
        return failure.code
    return f"{failure.exception} at {failure.where}"


# --- locating a device error
#
# A GPU runs behind its host, so its error may come from an earlier step than the one that raises it:
#
#     attempt 1   raises in step 42, for an error of steps 40 to 42    no batch is known, so there is no strike
#     attempt 2   waits for the GPU in steps 40 to 42, raises in 41    the error is *located*
#
# Both attempts then count as strikes against the batch of step 41.


def steps_to_synchronize(job: Job, failure: Failure | None) -> tuple[int, int] | None:
    """Return the steps in which the retry must wait for the GPU, or None if the attempt has already done so.

    A device error in such a step counts against that step, even if NCCL's watchdog aborts the rank before it can raise.
    """
    if failure is None or _includes(job.spent.sync_steps, failure.step):
        return None
    return failure.device_error_steps


def is_newly_located(job: Job, attempt: AttemptRecord, failure: Failure | None) -> bool:
    """Return whether a device error counts against a batch for the first time, so that a retry may lead to a skip.

    All device errors look alike. Without this rule, attempt 2 above would count as the same error without progress,
    which fails the job.
    """
    if failure is None or job.spec is None:
        return False
    is_quarantine_enabled = job.spec.data.quarantine_after and not job.spec.data.forbids_quarantine
    if not is_quarantine_enabled:
        return False
    is_located = failure.device_error_steps is not None and failed_in_step(job, attempt, failure)
    return is_located and strike_key(failure) not in job.spent.batch_strikes


def _unlocated_strike(job: Job, attempt: AttemptRecord, failure: Failure) -> int:
    """Return 1 if the previous attempt's device error had no known batch and is now located at this one, or else 0."""
    # Attempts up to `job.launched_after` came before the user's latest launch or resume, and do not count.
    if failure.device_error_steps is None or attempt.number - 1 <= job.launched_after:
        return 0

    previous_incident = job.attempts[-2].incident
    # Incidents are numbered from 1.
    verdict = job.incidents[previous_incident - 1].verdict if previous_incident is not None else None
    previous_failure = verdict.failure if verdict is not None else None
    if previous_failure is None or previous_failure.rank != failure.rank:  # another rank has read other samples
        return 0
    # A failure that already has its own strike must not be counted twice.
    if strike_key(previous_failure) in job.spent.batch_strikes:
        return 0
    return int(_includes(previous_failure.device_error_steps, failure.step))


def _includes(steps: tuple[int, int] | None, step: int | None) -> bool:
    return steps is not None and step is not None and steps[0] <= step <= steps[1]
