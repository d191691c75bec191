"""Records the steps that a job has completed, and its checkpoints.

`record_step` advances one attempt. `record_progress` advances `job.best_step`, the furthest step of all attempts, and
only that refills the restart budgets in `job.spent`. So a retry that merely repeats steps earns no new restarts.

If the user has taken the job back to an earlier checkpoint, the abandoned steps (`is_rolled_back`) are no progress.
"""

from pathlib import Path

from zrun.core.states import FaultClass
from zrun.core.storage.path import parse_location
from zrun.decisions.events import (
    CheckpointCommitted,
    CheckpointsPruned,
    ProgressVerified,
    SaveFailed,
)
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.losses import is_rolled_back
from zrun.decisions.job.membership.rank_move import check_failure_stayed
from zrun.decisions.job.state import AttemptRecord, CheckpointRecord
from zrun.decisions.root_cause.classify import mentions_disk_full


def record_step(attempt: AttemptRecord, step: int) -> None:
    """Record that every rank of the attempt has completed `step`."""
    attempt.completed = max(attempt.completed, step)
    attempt.last_step = max(attempt.last_step or 0, step) or None  # it stays None until there is a step


def handle_progress(context: EventContext, event: ProgressVerified) -> None:
    job = context.job
    attempt = job.find_attempt(event.attempt)
    if attempt is None:
        return
    record_step(attempt, event.step)
    if not is_rolled_back(job, event.attempt, event.step):
        record_progress(context, event.step)


def record_progress(context: EventContext, step: int) -> None:
    """Record progress, and refill the restart budgets if `step` is the furthest so far."""
    job = context.job
    if step <= job.best_step or is_rolled_back(job, job.attempt, step):
        return

    job.best_step = step
    # If ranks were moved off a suspect node, this progress may show that the node was at fault.
    check_failure_stayed(context)
    spent = job.spent
    if spent.restarts or spent.by_class or spent.without_progress:
        context.record("budgets-refilled", step=step)
    spent.by_class.clear()
    spent.restarts = spent.without_progress = 0


def handle_checkpoint(context: EventContext, event: CheckpointCommitted) -> None:
    """Record a checkpoint, even if its attempt has already ended."""
    is_recorded = any(
        checkpoint.attempt == event.attempt and checkpoint.step == event.step and checkpoint.tier == event.tier
        for checkpoint in context.job.checkpoints
    )
    if is_recorded or is_rolled_back(context.job, event.attempt, event.step):
        return

    if event.attempt > context.job.launched_after:
        # The checkpoint is from the latest launch. Restarts must now resume from it, and not repeat that launch's
        # request to start afresh or from an older step.
        context.job.resume = "auto"
        context.job.fresh = False
        context.job.rollback_step = None

    context.job.checkpoints.append(
        CheckpointRecord(
            attempt=event.attempt,
            step=event.step,
            batch=event.batch,
            path=event.path,
            bytes=event.bytes,
            seconds=event.seconds,
            tier=event.tier,
            blocked_s=event.blocked_s,
        )
    )

    # A checkpoint proves that every rank has completed its step.
    for attempt in context.job.attempts:
        if attempt.number == event.attempt:
            record_step(attempt, event.step)
            record_progress(context, event.step)
    context.record("checkpoint", attempt=event.attempt, step=event.step, bytes=event.bytes, seconds=event.seconds)


def adopt_checkpoint(context: EventContext, attempt: AttemptRecord) -> None:
    """Record the checkpoint from which an attempt has resumed, if the nodes wrote it while no coordinator ran.

    It is credited to the previous attempt.
    """
    job = context.job
    path = attempt.resumed_from
    step = attempt.resumed_step
    if len(job.attempts) < 2:  # no earlier attempt can have written it
        return
    if attempt.resume != "auto":  # the user has chosen where to start
        return
    if not path or not step:  # the attempt has not resumed from a checkpoint
        return

    directory = parse_location(context.spec.checkpoint.dir, Path(job.run_dir))
    is_in_job_directory = path.startswith(str(directory / "step-"))
    if is_in_job_directory and all(checkpoint.step != step for checkpoint in job.checkpoints):
        job.checkpoints.append(
            CheckpointRecord(job.attempts[-2].number, step, batch="", path=path, bytes=0, seconds=0.0, tier="disk")
        )


def handle_pruned(context: EventContext, event: CheckpointsPruned) -> None:
    """Forget the checkpoints that have been deleted, unless a later attempt has written the same step again."""
    job = context.job
    deleted = [
        checkpoint
        for checkpoint in job.checkpoints
        if checkpoint.step in event.steps and checkpoint.attempt <= event.attempt and checkpoint.tier == "disk"
    ]
    job.checkpoints = [checkpoint for checkpoint in job.checkpoints if checkpoint not in deleted]
    if deleted:
        context.record("checkpoints-pruned", attempt=event.attempt, steps=[checkpoint.step for checkpoint in deleted])


def handle_save_failed(context: EventContext, event: SaveFailed) -> None:
    is_disk_full = event.disk_full or mentions_disk_full(event.error)
    fields = {"attempt": event.attempt, "step": event.step, "error": event.error, "disk_full": is_disk_full}
    context.job.save_failures.append(fields)
    context.record("save-failed", fault=FaultClass.DISK if is_disk_full else FaultClass.CRASH, **fields)
