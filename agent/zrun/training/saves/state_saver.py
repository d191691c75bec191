"""Restores a rank's state, and takes snapshots, saves and stops between steps.

It knows nothing of Session, of data or of random numbers, so any training loop can drive it. On every rank, call:

    open                                        once the training state exists
    restore, save_initial, start_snapshots      before the first step
    begin_step, [the step], snapshot, save_for_retry, save_or_stop
    finish, or leave after an exception

A save or stop that is due is pending until a step ends in which no rank is accumulating gradients, because those are
not saved. A stop waits for such a step until half of its time is gone.

The checkpoints and the memory tier live as long as the process, because the rank's pollers refer to them. They get the
training state only as a weak proxy, so the script's objects go with this object, or at the next `attach`.
"""

import time
import weakref
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final, Protocol

from zrun.core import env
from zrun.core.data_cursor import DataCursor
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import StopKind
from zrun.core.ipc.settings import RankSettings
from zrun.state.capture.accumulation import Accumulation
from zrun.state.capture.progress import Progress
from zrun.state.capture.train_state import TrainState
from zrun.training.saves import save_adapter, stages
from zrun.training.saves.cadence import EveryEpochs
from zrun.training.saves.saving import CheckpointManager, NoCheckpoints
from zrun.training.snapshots.memory_tier import MemoryTier, NoMemoryTier
from zrun.training.stops import StopHandler
from zrun.training.verify.verification import verifier_of
from zrun.worker.rank.context import RankContext
from zrun.worker.rank.sigterm import handed_over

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


class SafePoints:
    """Until `open`, and without a checkpoint directory, it only obeys stop requests."""

    def __init__(self, context: RankContext, position: Position) -> None:
        self._context, self._position = context, position
        self.stops = StopHandler(context)
        self.checkpoints: CheckpointManager | NoCheckpoints = NoCheckpoints()
        self.save_requested = False
        """Set it on every rank in the same step."""
        self._asked = False  # the pending save is not just a periodic one
        self._memory: MemoryTier | NoMemoryTier = NoMemoryTier()
        self._accumulation = Accumulation(TrainState())
        self._accumulated_steps = 0
        """The number of consecutive steps that only accumulated gradients."""
        self._every_epochs = EveryEpochs(None, position.completed_epochs)
        self._stop_by: float | None = None
        """Set when a stop is pending. Ranks stop at the next resumable step, or at any step after this Unix time."""
        self._rank, self._strategy = 0, ""
        self._from_disk = False
        self._state: Callable[[], TrainState | None] = lambda: None

    def open(self, train_state: TrainState, rank: int, world_size: int, settings: RankSettings | None = None) -> None:
        """The rank and world size are those of the default process group. `settings` replace the job's. Collective."""
        self._rank, self._state, lent = rank, weakref.ref(train_state), weakref.proxy(train_state)
        if directory := env.get(env.CHECKPOINT_DIR):
            self.checkpoints = CheckpointManager(self._context, lent, directory, rank, world_size, settings)
        self._accumulation = Accumulation(train_state)

    def attach(self, train_state: TrainState) -> None:
        """Replace the state that `open` got, before the first step, or after `finish` or `leave`."""
        self._accumulation.close()
        self._accumulation, self._accumulated_steps = Accumulation(train_state), 0
        self._memory, self._state = NoMemoryTier(), weakref.ref(train_state)
        self.checkpoints.attach(weakref.proxy(train_state))

    def adopt(self, fingerprint: dict[str, Any], strategy: str, data_rank: int) -> None:
        """In the place of `restore`: the live state is already that of the position."""
        self._strategy = stages.STRATEGY if self.checkpoints.detect_stages(data_rank) else strategy
        self.checkpoints.adopt(fingerprint, self._position.step)

    def restore(self, fingerprint: dict[str, Any], total: int | None, strategy: str, data_rank: int) -> Progress | None:
        """Load the newest state that matches `fingerprint`, if any. The caller then moves to its position."""
        self._strategy = stages.STRATEGY if self.checkpoints.detect_stages(data_rank) else strategy
        began_at = time.monotonic()
        found = self.checkpoints.restore(fingerprint, total)
        step, self._from_disk = found.progress.step if found.progress else 0, found.tier == "disk"
        self._context.note(
            RankEventKind.SESSION,
            resumed_step=step,
            seconds=time.monotonic() - began_at,
            total_steps=total,
            tier=found.tier if found.progress else None,
            checkpoint=str(found.path) if found.progress and found.path is not None else None,
            skipped=[{"path": str(item["path"]), "reason": item["reason"]} for item in found.skipped],
        )
        env.put(env.RESUME_STEP, str(step))
        if step:
            verifier_of(self._context).restored(self._state(), step)
        return found.progress

    def save_initial(self, restored: Progress | None) -> None:
        """Start the schedule of checkpoints, and write the first one if the job has none."""
        self._every_epochs = EveryEpochs(self._context.settings.save_every_epochs, self._position.completed_epochs)
        self.checkpoints.initial(self._progress() if restored is None else replace(restored, strategy=self._strategy))

    def start_snapshots(self, restored: Progress | None) -> None:
        """A step that came from disk gets no snapshot: that would delay the first step, and protect no work."""
        self._memory = self.checkpoints.memory(self._position.step)
        if restored is not None and not self._from_disk:
            self._update_memory_tier()

    def begin_step(self, step: int) -> None:
        """Call after the heartbeat shows `step`."""
        self._memory.before_step()
        self.stops.on_step_start(step)

    def snapshot(self, *, last: bool) -> None:
        """Take a snapshot if one is due. It precedes a save, which waits for ranks that may be dead by now."""
        self._accumulated_steps = self._accumulated_steps + 1 if self._accumulation.under_way() else 0
        if not self.accumulating:
            self._context.boundary = self._position.step
        for name in self._accumulation.unprotected:
            self._context.report_risk(
                "inexact-resume",
                f"{name} keeps gradients across steps in which another optimizer runs, and gradients are not saved",
                "Accumulate within one step of run.steps(), or call zero_grad() if these gradients are not needed.",
            )
        if not last:
            self._update_memory_tier()

    def snapshot_now(self, *, last: bool) -> None:
        """After `snapshot`: take one even if none was due. A short job with a large state cannot afford any."""
        self._memory.snapshot_now(self._progress(), accumulating=self.accumulating, last=last)

    def save_for_retry(self, has_room: Callable[[], bool] = lambda: True) -> None:
        """Save and wait, if an earlier attempt raised an exception after this step. Collective.

        The exception is likely to recur, and the job then fails with all but the failing step saved. The state goes
        only to memory unless the disk `has_room`, which must be equal on all ranks.
        """
        if self._position.step != self._context.settings.save_at or handed_over(self._context):
            return
        if not self._may_save():
            return
        self.checkpoints.finish()  # a save in progress may be reading the slot
        self.snapshot_now(last=True)
        if has_room():
            progress = self._progress()
            self.checkpoints.save_now(progress, partial(self._memory.before_checkpoint, progress, accumulating=False))

    def save_or_stop(
        self, *, last: bool, asked: StopKind | None = None, wanted: Callable[[], bool] = lambda: True
    ) -> None:
        """Save if that is due or requested. For a stop, save for the last time and call `StopHandler.stop`.

        The `last` step is always saved, and training then ends normally even if a stop was requested. Pass
        `asked` if the loop has already taken this step's request from a StopHandler. A periodic save is made only if
        it is `wanted`, which must be equal on all ranks.
        """
        if handed_over(self._context):
            return
        step = self._position.step
        if asked is None:
            asked = StopKind.NONE if last else self.stops.on_step_end(step)
        if asked is StopKind.STOP:
            self._stop_by = self.stops.halfway()
        if (due := any([self.checkpoints.due(step), self._every_epochs.due()])) and not (due := wanted()):
            self.checkpoints.skip()
        self.save_requested |= due or asked is StopKind.SAVE
        self._asked |= asked is not StopKind.NONE
        stopping = self._stop_by is not None
        if last:
            self.save_last()
        elif (stopping or self.save_requested) and self._may_save():
            self.save_requested, progress = False, self._progress()
            reusable = partial(self._memory.before_checkpoint, progress, accumulating=self.accumulating)
            follow, self._asked = partial(save_adapter.follow, self._on_any_rank) if self._asked else bool, False
            if not stopping:
                self.checkpoints.save(progress, reusable)
                follow()
                return
            saved = self.checkpoints.save_now(progress, reusable)
            self.finish()
            self._memory = NoMemoryTier()
            self.stops.stop(step, saved=saved, on_any_rank=self._on_any_rank, then=follow)

    def save_last(self) -> None:
        """Save the last step and wait. It gets no snapshot: a job that resumed from one would end without saving."""
        self.save_requested = False
        if not handed_over(self._context):
            self.checkpoints.save_now(self._progress())

    def save_again(self) -> None:
        """Save after the loop and wait. The state may have changed since the last step, so older copies are dropped."""
        if not handed_over(self._context):
            self._memory.supersede(self._position.step)
            self.checkpoints.save_again(self._progress())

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

    @property
    def accumulating(self) -> bool:
        """Whether the last step only accumulated gradients."""
        return self._accumulated_steps > 0

    def _progress(self) -> Progress:
        return replace(self._position.progress(), cursor=self._position.cursor_later()(), strategy=self._strategy)

    def _update_memory_tier(self) -> None:
        progress = self._position.progress()
        progress.strategy = self._strategy
        self._memory.step_done(progress, self._position.cursor_later(), accumulating=self.accumulating)

    def _on_any_rank(self, own: bool) -> bool:
        return not self.checkpoints.agreed(ready=not own, late=False) or own

    def _may_save(self) -> bool:
        """Whether no rank is accumulating gradients, or one cannot wait any longer. Collective."""
        late = self._accumulated_steps >= _MAX_ACCUMULATED_STEPS or (
            self._stop_by is not None and time.time() >= self._stop_by
        )
        may = self.checkpoints.agreed(ready=not self.accumulating, late=late)
        if may and self.accumulating and self._rank == 0:
            self._context.warn(
                f"step {self._position.step} is saved although no optimizer has stepped for "
                f"{self._accumulated_steps} steps: resuming from it loses the accumulated gradients"
            )
        return may
