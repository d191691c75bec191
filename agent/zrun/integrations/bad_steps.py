"""Reports a step of Trainer or Lightning whose computation raises, and says which steps to leave out.

If a step keeps failing, the coordinator adds it to the job's *quarantine*, the list of what later attempts skip. zrun
does not read these loops' batches, so the entry names the step: `any_batch_at(12)` is `s000012`.

The batches of such a step are read as usual, but every rank leaves out their forward and backward passes. So the ranks
stay in step under any sharding, and the position in the data and the schedule of learning rates stay as they were.
"""

from collections.abc import Callable
from typing import Final, TypeVar

import torch

from zrun.core.batches.batch_id import any_batch_at, is_ordinal_id
from zrun.core.errors import ZrunError
from zrun.core.guard import Guard
from zrun.core.hooks.layers import Layer
from zrun.watch.errors import report
from zrun.watch.objects.devices import synchronize
from zrun.watch.pytorch.received_batches import ReceivedBatches
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.step_data import StepData
from zrun.watch.steps.training import StepSource, training_of

ONLY_STEP: Final = "it has only one step"
"""The reason why a training of one step cannot skip it.

Only a next step shows whether the batch or the code was at fault. Without one, the job would succeed untrained.
"""
_Result = TypeVar("_Result")


class BadSteps:
    """Follows one training at a time.

    The adapter calls `begin` when the loop starts. For each micro-batch it asks `skips`, and then either calls
    `leave_out`, or runs the forward and backward pass through `run_marking_errors`.
    """

    def __init__(self, rank: RankContext) -> None:
        self.unskippable_reason: str | None = "no training has begun"
        """Why no step can be left out, or None if any can."""
        self._rank = rank
        self._training = training_of(rank)
        self._data = rank.part(StepData)
        self._guard = Guard("reporting a bad batch", rank.warn)
        self._quarantined_steps = frozenset(filter(is_ordinal_id, rank.settings.quarantined))
        """The entries of the quarantine that name a step, such as `s000012`."""

    @property
    def is_optional(self) -> bool:
        """Whether its hooks only report errors. A step that the other ranks skip must be skipped here too."""
        return not self._quarantined_steps

    def begin(self, world_size: int, find_obstacle: Callable[[], str | None]) -> None:
        """Start a training on `world_size` ranks. `find_obstacle` says why it cannot skip a step."""
        rank = self._rank
        if rank.settings.observe or Layer.RESTART.is_disabled(rank.settings.disable_hooks):
            self.unskippable_reason = "zrun only watches the job"
        elif rank.world_size not in {1, world_size}:
            # For example, each of the job's 8 ranks runs a training of its own.
            self.unskippable_reason = "the ranks do not train together"
        else:
            self.unskippable_reason = find_obstacle()

        # A Session skips its quarantined batches itself, so the warning would be wrong there.
        if (
            self._quarantined_steps
            and self.unskippable_reason is not None
            and rank.rank == 0
            and not self._training.uses_session
        ):
            rank.warn(f"no step of this training is skipped, because {self.unskippable_reason}")

    @property
    def _can_skip(self) -> bool:
        """Whether nothing prevents skipping, and the job's steps are the framework's, rather than a Session's."""
        return self.unskippable_reason is None and self._training.source is StepSource.FRAMEWORK

    def skips(self) -> bool:
        """Return whether the current step is left out."""
        return (
            bool(self._quarantined_steps)
            and self._can_skip
            and any_batch_at(self._training.step + 1) in self._quarantined_steps
        )

    def leave_out(self, device: torch.device) -> torch.Tensor:
        """Return the loss of a micro-batch that is skipped."""
        self._rank.part(ReceivedBatches).skip_computation()
        return torch.zeros((), device=device)

    def run_marking_errors(self, passes: Callable[[], _Result], device: torch.device) -> _Result:
        """Run the `passes` of a micro-batch, and mark their exception as one that skipping the step may avoid.

        A GPU reports its error late, perhaps in another step. So the attempt after such an error gets a range of
        suspected steps, `sync_steps`. In these it waits for the device before and after the passes.
        """
        if not self._can_skip:
            return passes()
        suspected_range = self._rank.settings.sync_steps
        is_synchronized = bool(suspected_range) and suspected_range[0] <= self._training.step + 1 <= suspected_range[1]
        if is_synchronized:
            synchronize([device])
            with self._guard:
                self._data.announce_synchronized(self._training.step + 1, self._data.describe())

        try:
            result = passes()
            if is_synchronized:
                synchronize([device])
        except Exception as error:
            with self._guard:
                self._attach_step_data(error)
            raise
        return result

    def _attach_step_data(self, error: Exception) -> None:
        """Add a description of the step's batches to the error's report, so that the coordinator can blame the data."""
        if isinstance(error, ZrunError):
            # zrun has raised this error itself, so the batch is not to blame.
            return
        origin = report.record_origin(self._rank, error)
        origin["step_data"] = self._data.describe()


def bad_steps_of(rank: RankContext) -> BadSteps:
    return rank.part(BadSteps)
