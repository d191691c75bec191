"""Decides after each step whether one of zrun's periodic checkpoints is due. All ranks get the same answer.

`checkpoint.every` gives the interval in steps or seconds. With `auto`, the SaveClock chooses it from how long a write
takes, and a checkpoint that the script has written itself counts too.
"""

from collections.abc import Callable

from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.settings import RankSettings
from zrun.restart.saves.cadence import Countdown, EverySteps
from zrun.restart.saves.save_interval import OtherSave, SaveClock
from zrun.state.checkpointer import Checkpointer
from zrun.state.saves.frozen_saves import FrozenSaves
from zrun.state.saves.save_reports import SaveReports
from zrun.watch.errors.phases import in_phase
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of


class CheckpointSchedule:
    """The part of a CheckpointManager that runs after every step. The manager tells the `clock` of each save."""

    def __init__(
        self,
        context: RankContext,
        settings: RankSettings,
        rank: int,
        *,
        clock: SaveClock,
        checkpointer: Checkpointer,
        frozen: FrozenSaves,
        reports: SaveReports,
    ) -> None:
        self.memory_only = False
        """The state is sharded over nodes that share no directory, so there are only snapshots."""
        self.total_steps: int | None = None
        """The length of the training, if it is known."""

        self._context = context
        self._training = training_of(context)
        self._settings = settings
        self._rank = rank
        self._clock = clock
        self._checkpointer = checkpointer
        self._consensus = checkpointer.consensus
        self._frozen = frozen
        self._reports = reports

        self._cadence: EverySteps | Countdown = EverySteps(settings.save_every_steps)
        # Clocks differ between ranks, so rank 0's decides at which step the time is up.
        if settings.save_every_auto or settings.save_every_s:
            self._cadence = Countdown(self._clock.left_s, self._consensus.broadcast_from_rank_zero)

    def due(self, step: int, find_other_save: Callable[[], OtherSave | None], lead_s: float) -> bool:
        """Return whether a periodic save is due. Call once at the end of each step, on every rank.

        The arguments after `step` matter only for the automatic interval. `find_other_save` looks for a checkpoint that
        the script or its framework has written, which postpones zrun's. A save may come `lead_s` early, so that it can
        be written from this step's snapshot. `lead_s` must be equal on all ranks.
        """
        if self.memory_only:
            return False
        settings = self._settings
        # Release an initial checkpoint that was held back for the first step.
        self._checkpointer.start_writing()
        self._frozen.step_done()  # writes some more of the frozen weights, which are stored once for all checkpoints
        self._clock.step_done()

        if not settings.save_every_auto:
            # Warn, once, if the user's interval puts much work at risk.
            if warning := self._clock.take_unsaved_work_warning(settings.save_every_steps, self.total_steps):
                self._reports.warn_on_rank_zero(warning)
            return self._cadence.due(step)

        # A step that `checkpoint.keep.every` retains is saved even if no timed save is due. This is not done under
        # Trainer or Lightning, which write checkpoints of their own.
        is_retained_step = False
        if not self._training.saves_for_framework:
            is_retained_step = EverySteps(settings.keep_every_steps).due(step)
        # The countdown knows nothing of `lead_s`. So if a save may come early, the clock has to be asked as well.
        may_be_due = self._cadence.due(step) or lead_s > 0
        return (may_be_due and self._is_still_due(find_other_save, lead_s)) or is_retained_step

    def _is_still_due(self, find_other_save: Callable[[], OtherSave | None], lead_s: float) -> bool:
        """Return whether the time is up, counting from a checkpoint of the script if that is newer. Collective."""
        with in_phase(self._context, Phase.SAVE):
            # The search reads files, so it is made only if zrun would otherwise save.
            if self._rank == 0 and self._clock.is_due(lead_s) and (other_save := find_other_save()) is not None:
                self._clock.other_saved(other_save)
            return bool(self._consensus.broadcast_from_rank_zero(self._clock.is_due(lead_s)))
