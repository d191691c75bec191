"""Records a loss that is not finite, and takes the job back to an earlier checkpoint when the user asks for it.

Going back, as by `zrun resume --step 100`, is a *rollback*. It sets `job.rollback_step`, from which attempts resume
until the job has committed a new checkpoint.
"""

from dataclasses import replace
from typing import Final

from msgspec import structs

from zrun.core.batches.batch_id import any_batch_at
from zrun.decisions.events import AttemptStarted, BadLossReported, Command
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.recovery.batch_quarantine import has_checkpoint_of, has_saved_after
from zrun.decisions.job.state import BadLossRecord, Job
from zrun.wire.metrics import is_worth_reporting

MAX_BAD_LOSSES: Final = 20


def handle_bad_loss(context: EventContext, event: BadLossReported) -> None:
    """Record a new bad loss, or update the latest one with how the loss has developed since.

    Nothing is decided: the script may recover by itself, and only the user knows what to change.
    """
    job = context.job
    loss = event.loss
    if is_rolled_back(job, event.attempt, loss.step):
        return

    # Other ranks and later attempts report the same divergence again. A report is news only if it is the first, or if
    # the loss had recovered since the last record and now stays non-finite.
    if is_worth_reporting(loss, job.bad_losses[-1].loss if job.bad_losses else None):
        job.bad_losses = [*job.bad_losses, BadLossRecord(event.attempt, context.now, loss)][-MAX_BAD_LOSSES:]
        context.record("bad-loss", attempt=event.attempt, step=loss.step, rank=loss.rank, value=loss.value)
    elif loss.course is not None:
        # The `course` says whether the loss is finite again, and names the script's last save before it went bad.
        # The new course replaces the recorded one, but keeps that one's save if it names none.
        latest_record = job.bad_losses[-1]
        old_course = latest_record.loss.course
        old_save = old_course.save if old_course else None
        new_course = structs.replace(loss.course, save=loss.course.save or old_save)
        updated_loss = structs.replace(latest_record.loss, course=new_course)
        job.bad_losses = [*job.bad_losses[:-1], replace(latest_record, loss=updated_loss, repeated_in=event.attempt)]


def roll_back(context: EventContext, command: Command) -> bool:
    """Begin the rollback that a resume command asks for, and return whether it asks for one.

    The options {"step": 100, "skip": [103, 104]} go back to step 100, and leave out the batches numbered 103 and 104.
    """
    job = context.job
    step = command.options.get("step")
    skip = command.options.get("skip")
    if not isinstance(step, int) or step < 0:
        return False

    # Each entry matches the batch with that ordinal, whatever its content.
    new_skips = (
        [any_batch_at(ordinal) for ordinal in skip if isinstance(ordinal, int)] if isinstance(skip, list) else []
    )
    job.skipped_batches = list(dict.fromkeys([*job.skipped_batches, *new_skips]))
    _return_to(context, step, skipped=len(new_skips))
    return True


def repeat_lifted_step(context: EventContext, *, has_other_start: bool) -> None:
    """At a resume, go back before a step that was skipped although the code was at fault.

    Say that step 51 kept failing, so zrun took its data for bad and skipped it. The error came all the same, so zrun
    *lifted* the skip, and set `step_before_lifted` to 50. The next resume should then train on step 51 after all.

    That needs a checkpoint of step 50. It is not done if the user has chosen where to start (`has_other_start`), or
    if a rollback is pending already.
    """
    job = context.job
    step = job.step_before_lifted
    job.step_before_lifted = None
    if step is None or has_other_start or job.rollback_step is not None:
        return
    # Without a later save, the resume repeats the skipped step anyway.
    if has_saved_after(job, step) and has_checkpoint_of(job, step):
        _return_to(context, step, skipped=0)


def _return_to(context: EventContext, step: int, *, skipped: int) -> None:
    """Have the next attempt resume from `step`, and forget the saves and bad losses after it."""
    job = context.job
    job.rollback_step = step
    job.resume = "auto"
    job.launched_after = job.attempt  # the last attempt before the rollback
    job.best_step = step  # the repeated steps count as progress
    job.script_save = None
    job.checkpoints = [saved for saved in job.checkpoints if saved.step <= step]
    job.bad_losses = [record for record in job.bad_losses if record.loss.step <= step]
    context.record("rolled-back", step=step, skipped_batches=skipped)


def is_rolled_back(job: Job, attempt: int, step: int) -> bool:
    """Whether a pending rollback undoes this step. An attempt from before the rollback may still report it late."""
    return job.rollback_step is not None and attempt <= job.launched_after and step > job.rollback_step


def check_rollback(job: Job, event: AttemptStarted) -> str:
    """Return why the job must stop if the attempt has ignored its rollback, as a script that resumes itself may."""
    attempt = job.latest_attempt
    if attempt is None or attempt.number != event.attempt:
        return ""  # a late report of an earlier attempt
    if attempt.rollback_step is None:
        return ""
    if not event.first_step:
        return ""  # until its first step, the script may still load a checkpoint

    resumed_step = event.resumed_step or 0
    # An earlier step is acceptable if the attempt has `skipped` checkpoints that it could not load.
    if resumed_step == attempt.rollback_step or (resumed_step < attempt.rollback_step and event.skipped):
        return ""
    job.rollback_step = None
    return f"could not go back to step {attempt.rollback_step}, because the script resumed at step {resumed_step}"
