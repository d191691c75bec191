"""Decides whether an error has come in a step or after one.

The heartbeat cannot tell, because it shows some step at all times. An error is in a step from the moment at which zrun
sees that step begin until its update. Any other error is after the last completed step. That includes every error of a
plain loop without a DataLoader, whose steps zrun sees only when they end.
"""

from typing import Any, Final

from zrun.core.ipc.heartbeat import Phase
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.observers import TrainingProgress
from zrun.watch.rank.step_data import StepData

_IN_LOOP: Final = frozenset({Phase.FIRST_STEP, Phase.STEP})


def describe_step(rank: RankContext) -> dict[str, Any]:
    """Return the fields `step`, `after_step` and `in_first_step` for an error that comes now.

    For example, in a plain loop with a DataLoader:

        in the forward pass of step 6        step=6
        between step 5 and the next read     step=5, after_step=5
        in the set-up                        step=0, in_first_step=False
        with the first batch, in attempt 1   step=0, in_first_step=True
    """
    if rank.heartbeat is None:
        return {"step": None}

    step = rank.heartbeat.step()
    training = rank.training
    completed = 0 if training is None else training.step
    has_batch = rank.part(StepData).describe_batch() is not None  # the script has a batch that it is training on

    # A plain loop's heartbeat is ahead: it shows step 6 as soon as step 5 is counted. Until zrun sees 6 begin, an error
    # belongs to 5. But if the script has a new batch, 6 has begun unseen. That happens with a prefetcher, which hands
    # out its last batch when the DataLoader has already reported the end of the epoch.
    if step and rank.is_heartbeat_ahead and not has_batch:
        step -= 1

    if training is None or not completed:
        # Before the first update, only a batch shows that the set-up is over. In a later attempt that need not be
        # step 1: the script may have loaded a checkpoint, whose step zrun learns only at the first update.
        in_first_step = not step and has_batch and rank.attempt == 1
        return {"step": step, "in_first_step": in_first_step}

    if step > completed and _is_in_step(rank, training, has_batch=has_batch):
        return {"step": step}
    return {"step": step, "after_step": completed}


def _is_in_step(rank: RankContext, training: TrainingProgress, *, has_batch: bool) -> bool:
    """Return whether the rank works on the step that its heartbeat shows."""
    phase, _ = rank.phase()
    if training.uses_session:
        return phase is not Phase.EXIT  # its step lasts for the loop's whole body, which may evaluate and save

    if training.uses_framework:
        return phase in _IN_LOOP

    # A plain loop does not announce its steps, so it must also have a batch, or be reading one.
    return phase in _IN_LOOP and (has_batch or rank.part(StepData).is_reading)
