"""Describes a job's non-finite losses, in the one wording that the console, status, dashboard and webhook show."""

from zrun.decisions.job.recovery.script_saves import script_checkpoint
from zrun.decisions.job.state import BadLossRecord, Job
from zrun.decisions.views.schema import BadLossStatus, HealthySaveStatus
from zrun.wire.metrics import BadLoss, HealthySave


def bad_losses_view(job: Job) -> list[BadLossStatus]:
    return [_view(job, record) for record in job.bad_losses]


def _view(job: Job, record: BadLossRecord) -> BadLossStatus:
    """Describe one bad loss. The text must not change later, or the console would print it again."""
    loss = record.loss
    earlier_steps = [
        saved.step for saved in job.checkpoints if saved.step < loss.step and is_engine_checkpoint(saved.path)
    ]

    # `loss.course` says what has followed, such as whether the newest loss is finite. Old journals lack it.
    is_still_bad = record is job.bad_losses[-1] and loss.course is not None and not loss.course.finite
    return {
        "name": loss.name,
        "step": loss.step,
        "value": loss.value,
        "rank": loss.rank,
        "attempt": record.attempt,
        "at_s": round(record.at, 3),
        "checkpoint": max(earlier_steps, default=None),
        "text": f"{loss.name} became {loss.value} at step {loss.step} on rank {loss.rank}",
        # It lasts only if the current attempt has seen it, either first or again after a restart (`repeated_in`).
        "lasting": is_still_bad and max(record.attempt, record.repeated_in) == job.attempt,
        "script_save": _find_script_save(job, loss),
    }


def _find_script_save(job: Job, loss: BadLoss) -> HealthySaveStatus | None:
    """Return the script's last save before the bad loss.

    If the script writes or deletes a checkpoint after the bad loss, a rank reports the last healthy one in
    `course.save`. Without such a report, the script's newest checkpoint is still that one.
    """
    save = loss.course.save if loss.course is not None else None
    if save is None and (newest := script_checkpoint(job)) is not None:
        save = HealthySave(newest["step"], newest["path"])
    return {"step": save.step, "path": save.path} if save is not None and save.step < loss.step else None


def is_engine_checkpoint(path: str) -> bool:
    """Return whether zrun wrote this checkpoint. `zrun resume --step` cannot go back to a framework's own."""
    return path.rpartition("/")[2].startswith("step-")
