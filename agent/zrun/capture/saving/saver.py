"""Decides at which steps a captured loop is saved, and saves it.

The loop can be saved only at the top of its body, the *safe point*, and reaching that takes a line trace. So unlike
other savers, this one is first asked whether it is due.
"""

import time
from collections.abc import Callable

from zrun.capture.refusal import RefusalError
from zrun.capture.saving.loop_state import LoopState
from zrun.capture.saving.script_saves import ScriptSaves
from zrun.core.guard import Guard
from zrun.core.ipc.heartbeat import StopKind
from zrun.restart.saves.cadence import EverySeconds
from zrun.restart.script_saves.tracker import Tracker
from zrun.restart.verify import repeated_steps
from zrun.restart.verify.verification import verifier_of
from zrun.state.components.train_state import TrainState
from zrun.state.memory.account import time_to_earn
from zrun.state.resume.state_sequence import StateSequence, Use
from zrun.state.saves.disk_policy import DiskPolicy
from zrun.watch.rank import script_handlers
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.saver import Saver, SaveStatus
from zrun.watch.steps.training import training_of


class LoopSaver(Saver, DiskPolicy):
    """Decides when the StateSaver writes a snapshot or a checkpoint. Each step, on every rank:

    1. Capture asks `is_due` when the step is counted. If no save is due, it leaves out 2.
    2. Capture traces to the safe point, and calls `enter_safe_point`.
    3. Training ends the step with the overrides of Saver: `snapshot`, `save_requested` if a save was requested, and
       `save`.
    4. Capture calls `leave_safe_point`.

    A save first *takes* the state, which means that it collects the loop's variables. A rank *refuses* its state if
    they cannot be saved faithfully. All ranks then raise RefusalError, which `guard` catches.
    """

    saves_state = True

    def __init__(self, rank: RankContext, tracker: Tracker, state: LoopState, guard: Guard) -> None:
        self.guard = guard
        self.on_first_state: Callable[[], object] | None = None
        """Called once, when the loop's variables have been taken for the first snapshot or checkpoint."""

        self._rank = rank
        self._loop_state = state
        self._verifier = verifier_of(rank)
        self._training = training_of(rank)
        self._sequence = rank.part(StateSequence)
        """The job's series of saved states. Its `cache` manages the disk space for their checkpoints."""
        self._state_saver = self._sequence.saver
        self._ranks = self._sequence.open()

        self._training_id = ""
        self._are_all_at_safe_point = False
        self._snapshot_delay: EverySeconds | None = None
        """Delays the first snapshot until the time budget covers the digests of large data. None means no delay."""
        self._started_at = time.monotonic()
        self._start_step = self._training.step

        self._script_saves = ScriptSaves(rank, tracker, self._ranks.broadcast_from_rank_zero)
        self._owes_snapshot = False
        """The script has saved, and the next safe point gets a snapshot, so that a restart need not use that save."""

    def start(self, components: TrainState, training: str) -> None:
        """Join the Training's savers, after the StateSaver has adopted or restored the components. Collective."""
        sequence = self._sequence
        self._training_id = training
        self._started_at = time.monotonic()
        self._start_step = self._training.step
        sequence.cache.training_begins(components, sequence.settings.keep_last)
        self._state_saver.start_snapshots(restored=None)
        self._state_saver.policy = self
        # No other training of this job may now resume from the sequence, or save into it.
        sequence.newest = None
        sequence.use = Use.TAKEN

        # Each snapshot digests the script's large data. Wait until the time budget covers the slowest rank's cost.
        (cost_s,) = self._ranks.all_reduce_max([self._loop_state.history.large_value_digests.cost_s])
        wait_s = time_to_earn(cost_s)
        if wait_s and self._rank.settings.memory_every == "auto":
            self._snapshot_delay = EverySeconds(wait_s, self._ranks.broadcast_from_rank_zero)

        self._training.add_saver(self, first=True)
        # zrun now sees a SIGTERM before the script's own handler does.
        script_handlers.hold_handler(self._rank)

    def is_due(self) -> bool:
        """Return whether the counted step may be saved. The answer is equal on all ranks. Collective."""
        step = self._training.step
        self._sequence.step = step
        self._rank.last_savable_step = step  # if the script raises later, the next attempt saves at this step
        if self._training.pending_request() is not StopKind.NONE:
            return True

        if self._snapshot_delay is not None and self._snapshot_delay.due(step):
            self._snapshot_delay = None

        # From time to time, check whether the script has written a checkpoint of its own.
        if self._script_saves.timer.due(step):
            has_saved = self._script_saves.poll_for_new_save()
            # While snapshots are delayed, none is affordable, and a restart may have to use the script's save.
            self._owes_snapshot |= has_saved and self._snapshot_delay is None

        is_wanted = self._state_saver.save_is_due() or self._precedes_failure() or self._owes_snapshot
        return is_wanted or (self._snapshot_delay is None and self._state_saver.snapshot_is_due())

    def _precedes_failure(self) -> bool:
        """Return whether this is one of the last two steps before an earlier attempt's exception, which may recur.

        `save_at` is the last of them. If it ends its epoch, it has no safe point, so the one before is saved too.
        """
        save_at = self._rank.settings.save_at
        return save_at is not None and 0 <= save_at - self._training.step <= 1

    def enter_safe_point(self, *, can_save: bool) -> None:
        """Agree on whether this step can be saved, and prepare the values that describe its state. Collective."""
        self._are_all_at_safe_point = not self._ranks.on_any_rank(not can_save)
        step_s = (time.monotonic() - self._started_at) / max(1, self._training.step - self._start_step)
        self._sequence.values = {
            "training": self._training_id,
            "attempt": self._rank.attempt,
            "step": self._training.step,
            # A resume skips to this position of the outermost loop. With `step_s`, it weighs the cost of repeating
            # steps.
            "position": {"outermost": self._loop_state.iteration_ids[:1], "step_s": step_s},
        }

    def leave_safe_point(self) -> None:
        """Call after the step has ended."""
        self._are_all_at_safe_point = False
        self._state_saver.begin_step()
        self._loop_state.leave_safe_point()

    def agree_on_refusal(self) -> None:
        """Raise RefusalError on every rank if any has refused its state. Collective."""
        refusal = self._loop_state.refusal
        if reasons := self._ranks.gather_errors(None if refusal is None else refusal.reason):
            raise RefusalError(next(iter(reasons.values())))

    # As a Saver

    def snapshot(self, *, last: bool) -> None:
        """Take a snapshot if one is due, follows the script's own save, or precedes an expected failure."""
        if not self._are_all_at_safe_point or self._training.stop_step is not None:
            return  # the ranks are not at the safe point, or a stop is already under way

        if self._snapshot_delay is None:
            self._state_saver.snapshot(last=last)  # the periodic snapshot, if one is due
        if self._owes_snapshot:
            self._owes_snapshot = False
            self._state_saver.snapshot_now(last=False)
        if self._precedes_failure():
            self._state_saver.snapshot_now(last=True)  # with `last`, the time budget does not apply
            self._state_saver.save_for_retry()  # at `save_at` itself, this also writes a checkpoint

        self.agree_on_refusal()
        if self._loop_state.was_taken:  # one of the calls above has needed the state
            self._note_first_state()
            # Record the next few steps, so that a resume from this state can compare its own with them.
            self._verifier.record_steps(after_checkpoint=self._precedes_failure())

    def _note_first_state(self) -> None:
        if self.on_first_state is not None:
            self.on_first_state()
            self.on_first_state = None

    def save_requested(self) -> None:
        self._sequence.cache.note_user_request(self._training.step)

    def save(self, request: StopKind, *, last: bool) -> SaveStatus:  # noqa: ARG002 - no step is known to be the last
        """Write a checkpoint if one is requested or due. Away from the safe point, leave it to a later step."""
        if request is StopKind.NONE and not self._state_saver.save_due:
            return SaveStatus.NOT_SAVED
        if not self._are_all_at_safe_point:
            return SaveStatus.POSTPONED
        if request is StopKind.STOP and not self._advance_stop():
            return SaveStatus.NOT_SAVED

        # Take the state in advance, so that no rank begins to write if another refuses.
        self._loop_state.try_to_take()
        self.agree_on_refusal()
        self._note_first_state()
        self._verifier.record_steps(after_checkpoint=True)
        return self._state_saver.save(request, last=False)

    def _advance_stop(self) -> bool:
        """Follow a stop from step to step, and return whether it saves at this one. Collective.

        Say that a preemption comes at step 95, and the script saves by itself at step 100. zrun saves at 95. If there
        is time, `delays_stop` then keeps the job training until the script has saved, and zrun saves once more.
        """
        is_first_save = self._training.stop_step is None
        if is_first_save:
            self._script_saves.begin_stop()
            return True
        if self._script_saves.awaited_save_has_come():
            self._script_saves.end_wait()
            return True
        return False

    def delays_stop(self) -> bool:
        """Return whether training goes on after the stop's first save."""
        assert self._training.stop_step is not None
        # Write the recorded steps now, because the Training may stop whatever this returns.
        self._verifier.recorder.flush(wait=True)
        # Train a few steps beyond the save, so that a resume can compare its first steps with them.
        if self._training.step < self._training.stop_step + repeated_steps.STEPS:
            return True
        return self._script_saves.is_waiting()

    def on_any_rank(self, own: bool) -> bool:
        return self._ranks.on_any_rank(own)

    # As a DiskPolicy, which the StateSaver asks before a checkpoint that nobody has requested

    def wants_timed_save(self) -> bool:
        """Return whether the disk has room for a timed checkpoint. Collective."""
        return not self._ranks.on_any_rank(not self._sequence.cache.check_disk_room())

    def has_room(self) -> bool:
        """Return False if a write has found the disk full, and it has shown no room since. Collective."""
        return not self._ranks.on_any_rank(self._sequence.cache.was_full)
