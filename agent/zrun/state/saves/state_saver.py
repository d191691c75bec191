"""Restores a rank's state, and saves it between steps: in snapshots, and in zrun's own checkpoints.

It knows nothing of Session, of data or of random numbers, so any training loop can use it. On every rank, call:

    open                                        once the training state exists
    restore, save_initial, start_snapshots      before the first step, and then add it to the Training's savers
    finish, or leave after an exception
"""

import time
import weakref
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final, Protocol

from zrun.core import env
from zrun.core.batches.data_cursor import DataCursor
from zrun.core.diagnosis.risks import LOSS_JUMPED
from zrun.core.errors import CheckpointError
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import StopKind
from zrun.core.ipc.settings import RankSettings
from zrun.restart.saves.cadence import EveryEpochs
from zrun.restart.verify.verification import verifier_of
from zrun.state.components.accumulation import Accumulation
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState
from zrun.state.memory.memory_tier import MemoryTier, NoMemoryTier
from zrun.state.saves import stages
from zrun.state.saves.disk_policy import DiskPolicy
from zrun.state.saves.saving import CheckpointManager, NoCheckpoints
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.script_handlers import script_owns_exit
from zrun.watch.steps.saver import Saver, SaveStatus
from zrun.watch.steps.training import training_of

_MAX_ACCUMULATED_STEPS: Final = 1000
"""After this many consecutive gradient accumulation steps, a save no longer waits for an optimizer step."""


class Position(Protocol):
    """Where the training loop is, between two steps."""

    step: int
    """The last completed step."""

    def progress(self) -> Progress:
        """The loop's own state, without cursor and strategy."""

    def cursor_later(self) -> Callable[[], DataCursor]:
        """Return a function that builds the cursor of the current data position on demand."""

    def completed_epochs(self) -> int:
        """Equal on all ranks. Called only if `checkpoint.every` is in epochs."""


class StateSaver(Saver):
    """The saver of zrun's own state. Until `open`, and without a checkpoint directory, it saves nothing.

    At each safe point, the Training calls `snapshot` and then `save`. This class decides when to save, and two others
    do the work. The *memory tier* copies the state into *slots* of host memory, and `checkpoints` writes it to disk.
    """

    saves_state = True

    def __init__(self, context: RankContext, position: Position) -> None:
        self._context = context
        self._position = position
        self._rank = 0
        self._strategy = ""
        """The name of the parallelism, which is stored with each save."""
        self._from_disk = False
        """The state was restored from a checkpoint, and not from a snapshot."""
        self._state: Callable[[], TrainState | None] = lambda: None
        """A weak reference to the training state."""

        # Where the state goes
        self.checkpoints: CheckpointManager | NoCheckpoints = NoCheckpoints()
        self._memory: MemoryTier | NoMemoryTier = NoMemoryTier()
        self.after_snapshot: Callable[[], object] | None = None
        """Called at each safe point, before any save."""
        self.after_last_save: Callable[[int, CheckpointError | None], object] | None = None
        """Called with the step and the error, if any, of each save after the last step."""

        # When a checkpoint is due
        self.policy = DiskPolicy()
        self.save_due = False
        """A save is pending. The loop may set it, on every rank in the same step."""
        self._every_epochs = EveryEpochs(None, position.completed_epochs)
        self._schedules_advanced_at_step: int | None = None
        """The last step at which the loop has called `save_is_due`. The schedules may advance only once per step."""

        # Gradients are not saved, so a pending save waits for a step in which no rank is accumulating them.
        self._accumulation = Accumulation(TrainState())
        self._accumulated_steps = 0
        """The number of consecutive steps that only accumulated gradients."""
        self._stop_by: float | None = None
        """The Unix time at which a pending stop gives up that wait, because half of its time is gone."""

        # A restart that is ended for a far higher loss must leave the state that it has loaded as the newest one.
        self._may_be_ended = False
        self._suspect_step: int | None = None
        """The latest step that may have trained on changed data. Only a stop or the end of the training saves it."""

    # Before the first step

    def open(self, train_state: TrainState, rank: int, world_size: int, settings: RankSettings | None = None) -> None:
        """Open the job's checkpoints, with `settings` in the place of the job's if given. Collective.

        The rank and world size are those of the default process group. A second call replaces closed connections.
        """
        self._rank = rank
        self._state = weakref.ref(train_state)
        if directory := env.get(env.CHECKPOINT_DIR):
            # The checkpoints live as long as the process, and must not keep the script's model alive.
            state_proxy = weakref.proxy(train_state)
            checkpoints = CheckpointManager(self._context, state_proxy, directory, rank, world_size, settings)
            # A second call: the new manager continues the work of the first.
            if isinstance(self.checkpoints, CheckpointManager):
                checkpoints.take_over(self.checkpoints)
            self.checkpoints = checkpoints
        self.save_due = False
        self._accumulation = Accumulation(train_state)

    def attach(self, train_state: TrainState) -> None:
        """Replace the state that `open` got, before the first step, or after `finish` or `leave`."""
        self._accumulation.close()
        self._accumulation = Accumulation(train_state)
        self._accumulated_steps = 0
        self._memory = NoMemoryTier()
        self._state = weakref.ref(train_state)
        self.checkpoints.attach(weakref.proxy(train_state))

    def adopt(self, fingerprint: dict[str, Any], strategy: str, data_rank: int, *, claims: bool = True) -> None:
        """Continue from the live state, which is already that of the position. Call it in the place of `restore`.

        To *claim* the checkpoint directory is to invalidate what earlier attempts have saved beyond this step. If
        `claims` is False, the caller must call `checkpoints.claim` itself before any save.
        """
        self._set_strategy(strategy, data_rank)
        self.checkpoints.adopt(fingerprint, self._position.step, claims=claims)

    def restore(self, fingerprint: dict[str, Any], total: int | None, strategy: str, data_rank: int) -> Progress | None:
        """Load the newest state that matches `fingerprint`, if any. The caller then moves to its position."""
        self._set_strategy(strategy, data_rank)
        began_at = time.monotonic()
        restored = self.checkpoints.restore(fingerprint, total)
        step = restored.progress.step if restored.progress else 0
        self._from_disk = restored.tier == "disk"

        self._context.note(
            RankEventKind.SESSION,
            resumed_step=step,
            seconds=time.monotonic() - began_at,
            total_steps=total,
            tier=restored.tier if restored.progress else None,
            checkpoint=str(restored.path) if restored.progress and restored.path is not None else None,
            skipped=[{"path": str(skip["path"]), "reason": skip["reason"]} for skip in restored.skipped],
        )

        env.put(env.RESUME_STEP, str(step))
        if step:
            verifier_of(self._context).record_restored_state(self._state(), step)
        return restored.progress

    def _set_strategy(self, strategy: str, data_rank: int) -> None:
        """Use the caller's `strategy`, unless ranks hold different parts of the model, as in a pipeline. Collective."""
        self._strategy = stages.STRATEGY if self.checkpoints.detect_stages(data_rank) else strategy

    def save_initial(self, restored: Progress | None) -> None:
        """Start the schedule of checkpoints, and write the first one if the job has none."""
        self._every_epochs = EveryEpochs(self._context.settings.save_every_epochs, self._position.completed_epochs)
        self.checkpoints.save_initial_state(
            self.read_progress() if restored is None else replace(restored, strategy=self._strategy)
        )

    def start_snapshots(self, restored: Progress | None) -> None:
        """Open the memory tier. A step from disk gets no snapshot, which would delay training and protect no work."""
        self._memory = self.checkpoints.create_memory_tier(self._position.step)
        self._may_be_ended = self._position.step > 0 and self._context.is_fatal(LOSS_JUMPED)
        if restored is not None and not self._from_disk:
            self._update_memory_tier()

    # The ordinary step

    def begin_step(self) -> None:
        self._memory.before_step()

    def snapshot(self, *, last: bool) -> None:
        """Take a snapshot if one is due after this step. The `last` step of the training gets none."""
        self._accumulated_steps = self._accumulated_steps + 1 if self._accumulation.end_step() else 0
        if not self._accumulated_steps:
            # If the script raises from here on, the next attempt will save after this step, in `save_for_retry`.
            self._context.last_savable_step = self._position.step
        for name in self._accumulation.unprotected_optimizers:
            self._context.report_risk(
                "inexact-resume",
                f"{name} keeps gradients across steps in which another optimizer runs, and gradients are not saved",
                "Accumulate within one step of run.steps(), or call zero_grad() if these gradients are not needed.",
            )

        if self._may_be_ended and not last:
            self._agree_on_losses()
        if not last and not self._is_suspect and self._memory.needs_step(self._position.step):
            self._update_memory_tier()
        if self.after_snapshot is not None:
            self.after_snapshot()
        if not last:
            self.save_for_retry()

    def _agree_on_losses(self) -> None:
        """Learn whether this step is suspect. Collective, because only rank 0 judges the losses."""
        may_end_restart = verifier_of(self._context).high_losses.may_end_restart
        self._may_be_ended = bool(self.checkpoints.from_rank_zero(may_end_restart))
        self._suspect_step = self._position.step if self._may_be_ended else None

    @property
    def _is_suspect(self) -> bool:
        return self._suspect_step == self._position.step

    def _update_memory_tier(self) -> None:
        """Tell the memory tier that the step is done, so that it takes a snapshot if one is due."""
        progress = self._position.progress()
        progress.strategy = self._strategy
        self._memory.step_done(progress, self._position.cursor_later(), accumulating=self.accumulating)

    def save(self, request: StopKind, *, last: bool) -> SaveStatus:
        """Start a checkpoint if one is due or requested. For a stop and for the `last` step, wait for it."""
        stopping = request is StopKind.STOP
        if stopping and self._stop_by is None:
            self._stop_by = training_of(self._context).stop_handler.halfway()
        if self._timed_save_is_due() or request is not StopKind.NONE:
            self.save_due = True
        if last:
            self.save_last()
            return SaveStatus.SAVED
        if not self.save_due:
            return SaveStatus.NOT_SAVED
        if (self._is_suspect and not stopping) or not self._gradients_allow_save():
            return SaveStatus.POSTPONED

        self.save_due = False
        progress = self.read_progress()
        # With this function, the save gets the copy that this step's snapshot has made, and needs none of its own.
        reuse_snapshot = partial(self._memory.before_checkpoint, progress, accumulating=self.accumulating)
        if not stopping:
            self.checkpoints.save(progress, reuse_snapshot)
            return SaveStatus.SAVED

        # The job stops after this step, so wait for the write, and take no further snapshots.
        saved = self.checkpoints.save_now(progress, reuse_snapshot)
        self.finish()
        self._memory = NoMemoryTier()
        return SaveStatus.SAVED if saved else SaveStatus.NOT_SAVED

    def _timed_save_is_due(self) -> bool:
        """Advance the two schedules, by steps or time and by epochs. Return whether a save is due and wanted."""
        if self._schedules_advanced_at_step == self._position.step:
            return False  # `save_is_due` has advanced them for this step, and has put the answer in `save_due`

        # A checkpoint may come `lead_s` early, so that it can be written from this step's snapshot.
        lead_s = self._memory.checkpoint_lead_s(self._position.step)
        by_step_or_time = self.checkpoints.due(self._position.step, self.policy.find_other_save, lead_s)
        by_epoch = self._every_epochs.due()
        if not (by_step_or_time or by_epoch):
            return False
        if self.policy.wants_timed_save():
            return True
        self.checkpoints.skip()
        return False

    def _gradients_allow_save(self) -> bool:
        """Whether no rank is accumulating gradients, or one cannot wait any longer. Collective."""
        stop_is_overdue = self._stop_by is not None and time.time() >= self._stop_by
        late = stop_is_overdue or self._accumulated_steps >= _MAX_ACCUMULATED_STEPS
        may_save = self.checkpoints.agree_to_save(ready=not self.accumulating, late=late)
        if may_save and self.accumulating and self._rank == 0:
            self._context.warn(
                f"step {self._position.step} is saved although no optimizer has stepped for "
                f"{self._accumulated_steps} steps: resuming from it loses the accumulated gradients"
            )
        return may_save

    def on_any_rank(self, own: bool) -> bool:
        """Return whether `own` is true on any rank. Collective."""
        # This borrows the vote on saves, which passes only if all ranks are `ready`. Without a checkpoint directory it
        # always passes, so that only `own` counts.
        is_false_everywhere = self.checkpoints.agree_to_save(ready=not own, late=False)
        return not is_false_everywhere or own

    @property
    def accumulating(self) -> bool:
        """Whether the last step only accumulated gradients."""
        return self._accumulated_steps > 0

    def read_progress(self) -> Progress:
        """Return all that a save stores of the loop's position."""
        progress = self._position.progress()
        build_cursor = self._position.cursor_later()
        return replace(progress, cursor=build_cursor(), strategy=self._strategy)

    # For a loop that comes to its safe point only on demand, and so asks at every step whether it should

    def snapshot_is_due(self) -> bool:
        return self._memory.is_due(self._position.step)

    def save_is_due(self) -> bool:
        """Return whether a save is pending, or is due after this step. Collective."""
        self.save_due |= self._timed_save_is_due()
        self._schedules_advanced_at_step = self._position.step
        return self.save_due

    # Saves outside the schedule

    def snapshot_now(self, *, last: bool) -> None:
        """Take a snapshot even if none was due, unless its memory is not ready yet or the step is suspect."""
        if not self._is_suspect:
            self._memory.snapshot_now(self.read_progress(), accumulating=self.accumulating, last=last)

    def save_for_retry(self) -> None:
        """Save and wait, if an earlier attempt raised an exception after this step. Collective.

        Say that step 51 has raised. The next attempt then has `save_at` 50. If the exception recurs, as is likely, the
        job fails with all but step 51 saved.
        """
        if self._position.step != self._context.settings.save_at or self._is_suspect:
            return
        if script_owns_exit(self._context):
            return  # zrun has passed a stop's signal to the script's own handler, and saves nothing after that
        if not self._gradients_allow_save():
            return
        self.checkpoints.finish()  # a save in progress may be reading the slot
        # With `last`, the budget for snapshots does not apply.
        self.snapshot_now(last=True)
        if self.policy.has_room():  # on a full disk, the snapshot must do
            progress = self.read_progress()
            self.checkpoints.save_now(progress, partial(self._memory.before_checkpoint, progress, accumulating=False))

    # After the last step

    def save_last(self) -> None:
        """Save the last step and wait. It gets no snapshot: a job that resumed from one would end without saving."""
        self.save_due = False
        if not script_owns_exit(self._context):
            self._report_last_save(is_saved=self.checkpoints.save_now(self.read_progress()))

    def save_again(self) -> None:
        """Save after the loop and wait. The state may have changed since the last step, so older copies are dropped."""
        if not script_owns_exit(self._context):
            self._memory.supersede(self._position.step)
            self._report_last_save(is_saved=self.checkpoints.save_again(self.read_progress()))

    def _report_last_save(self, *, is_saved: bool) -> None:
        if self.after_last_save is not None:
            self.after_last_save(self._position.step, None if is_saved else self.checkpoints.last_error)

    def finish(self) -> None:
        """Wait for the save in progress."""
        self._accumulation.close()
        self.checkpoints.finish()
        self._memory.finish()

    def leave(self, *, wait: bool = False) -> None:
        """Keep what can be kept without a collective. Without `wait`, the save in progress gets only a short time."""
        self._accumulation.close()
        self._memory.leave()
        if wait:
            self.checkpoints.finish()
        else:
            self.checkpoints.abandon()
