"""Applies `data.on_bad_loss` to the loop of Trainer or Lightning, with the LossMonitor that Session uses.

A loss is bad if it is not finite or has spiked. Every rank then raises BadLossError. With `skip`, the error names the
step, the coordinator puts it on the job's list of steps to skip, and bad_steps.py leaves it out after the restart.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

import torch.distributed as dist

from zrun.core.batches.batch_id import any_batch_at
from zrun.core.errors import BadLossError
from zrun.core.hooks.layers import Layer
from zrun.integrations.bad_steps import bad_steps_of
from zrun.watch.errors import report
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.framework import framework_steps_of
from zrun.watch.steps.training import training_of

if TYPE_CHECKING:
    from zrun.restart.losses import LossMonitor

_ADVICE = "return it from training_step, or call the base class's"
"""Ends the warning that a step has reported no loss."""


class BadLosses:
    """Follows one training at a time. In a job that does not set the field, no method does anything.

    The adapter calls on every rank:

        begin           when the loop starts
          add           with each micro-batch's loss, once the device has computed it
          check         after each update, before any callback can save it
    """

    def __init__(self, rank: RankContext) -> None:
        self.active = False
        self.has_failed = False
        """A step was bad, so the weights must not be saved."""
        self._rank = rank
        self._training = training_of(rank)
        self._joint_monitor: LossMonitor | None = None
        """Serves the trainings of all ranks together. It opens connections, so it is created only once."""
        self._local_monitor: LossMonitor | None = None
        """Serves any other training, such as one that a rank runs alone. It judges only this rank's loss."""
        self._monitor: LossMonitor | None = None
        """The monitor of the current training."""
        self._bad_steps = bad_steps_of(rank)

    def begin(self, world_size: int) -> None:
        """Start a training on `world_size` ranks, after `BadSteps.begin`. Collective."""
        rank = self._rank
        action = rank.settings.on_bad_loss
        is_wanted = action != "off" and not Layer.RESTART.is_disabled(rank.settings.disable_hooks)
        # A rank has a heartbeat only under zrun. A Session checks its losses itself.
        self.active = is_wanted and rank.heartbeat is not None and not self._training.uses_session
        self.has_failed = False
        if not self.active:
            return
        from zrun.restart.losses import LossMonitor  # a job that is only watched has no zrun.restart

        if world_size == rank.world_size and dist.is_available() and dist.is_initialized():
            if self._joint_monitor is None:
                self._joint_monitor = LossMonitor(rank, dist.get_rank(), world_size, advice=_ADVICE)
            self._monitor = self._joint_monitor
        else:
            if self._local_monitor is None:
                self._local_monitor = LossMonitor(rank, rank=0, world_size=1, advice=_ADVICE)
            self._monitor = self._local_monitor
        self._monitor.start_over()

        reason = self._bad_steps.unskippable_reason
        if action == "skip" and reason is not None and rank.rank == 0:
            rank.warn(f"data.on_bad_loss cannot skip a step, so a bad loss that recurs fails the job: {reason}")

    def add(self, loss: float) -> None:
        if self.active and self._monitor is not None:
            self._monitor.add(loss)

    def check(self, step: int, deliver_losses: Callable[[], None]) -> None:
        """Judge the loss, if a step has ended. `step` is the framework's count, which stands still during accumulation.

        Collective. `deliver_losses` waits for the device, and passes the outstanding losses to `add`.

        Raises:
            BadLossError: On every rank, if the step was bad on any.

        """
        if not self.active or self._monitor is None or not framework_steps_of(self._rank).would_count_step(step):
            return
        if self._bad_steps.skips():  # this step is on the list to skip, so its loss does not matter
            return
        deliver_losses()
        try:
            # The job's count of completed steps does not include this one yet.
            self._monitor.check(self._training.step + 1)
        except BadLossError as error:
            self.has_failed = True
            if self._bad_steps.unskippable_reason is None and self._rank.settings.on_bad_loss == "skip":
                # Name the step in the error's report, so that the coordinator can put it on the list to skip.
                report.record_origin(self._rank, error)["batch"] = any_batch_at(self._training.step + 1)
            raise


def bad_losses_of(rank: RankContext) -> BadLosses:
    return rank.part(BadLosses)
