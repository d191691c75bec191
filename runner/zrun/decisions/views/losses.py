"""Describes a job's non-finite losses, in the one wording that the console, status, dashboard and webhook show."""

from zrun.decisions.job.state import BadLossRecord, Job
from zrun.decisions.views.schema import BadLossStatus


def bad_losses_view(job: Job) -> list[BadLossStatus]:
    return [_view(job, record) for record in job.bad_losses]


def _view(job: Job, record: BadLossRecord) -> BadLossStatus:
    """The text must not change later, or the console would print it again."""
    loss = record.loss
    earlier = [saved.step for saved in job.checkpoints if saved.step < loss.step and is_engine_checkpoint(saved.path)]
    return {
        "name": loss.name,
        "step": loss.step,
        "value": loss.value,
        "rank": loss.rank,
        "attempt": record.attempt,
        "at_s": round(record.at, 3),
        "checkpoint": max(earlier, default=None),
        "text": f"{loss.name} became {loss.value} at step {loss.step} on rank {loss.rank}",
    }


def is_engine_checkpoint(path: str) -> bool:
    """A framework's own checkpoints are reported too, but `zrun resume --step` cannot go back to them."""
    return path.rpartition("/")[2].startswith("step-")
