"""Decides at which steps a captured loop is saved, and saves it.

The loop can be saved only at the top of its body, the *safe point*, and reaching that takes a line trace. So unlike
other savers, this one is first asked whether it is due.
"""

import signal
import time
from collections.abc import Callable
from typing import Final

from zrun.capture.refusal import RefusalError
from zrun.capture.saving.loop_state import LoopState
from zrun.core.ipc.heartbeat import Flag, StopKind
from zrun.restart.saves.cadence import EverySeconds
from zrun.restart.script_saves.tracker import Tracker
from zrun.restart.verify import repeated_steps
from zrun.restart.verify.verification import verifier_of
from zrun.state.components.train_state import TrainState
from zrun.state.memory import cadence
from zrun.state.resume.state_sequence import StateSequence, Use
from zrun.state.saves.state_saver import DiskPolicy
from zrun.watch.guard import Guard
from zrun.watch.rank import sigterm
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.saver import Saver, SaveStatus
from zrun.watch.steps.training import training_of

_LOOK_EVERY_S: Final = 30.0
_LATENESS: Final = 1.25
_REPORT_S: Final = 2.0
"""The script's next save is awaited for `_LATENESS` times its interval plus these seconds, as by the coordinator."""


class LoopSaver(Saver, DiskPolicy):
    """Decides when the StateSaver, `_saver`, writes a snapshot or a checkpoint. Each step, on every rank:

    1. Capture asks `is_due` when the step is counted. If no save is due, it leaves out 2.
    2. Capture traces to the safe point, and calls `arrive`.
    3. Training ends the step with the overrides of Saver: `snapshot`, `save_requested` if a save was requested, and
       `save`. In a stop, it trains another step and calls `save` again for as long as `delays_stop` is true.
    4. Capture calls `depart`.

    Before a checkpoint that nobody has requested, the StateSaver asks `wants_timed_save` or `has_room`, the overrides
    of DiskPolicy.

    A stop has up to three stages, because zrun may later refuse to resume from its state:

    1. The state is saved.
    2. Training goes on for a few steps, with which a resume will compare its own.
    3. In a preemption, it also goes on until the script's own save, if that is due soon. The state is then saved again.

    `tracker` counts the script's own saves. `guard` catches every RefusalError that the ranks have agreed on.
    `on_first_state` is called when the first state has been taken.
    """

    saves_state = True

    def __init__(self, rank: RankContext, tracker: Tracker, state: LoopState, guard: Guard) -> None:
        self.guard = guard
        self.on_first_state: Callable[[], object] | None = None

        self._rank = rank
        self._tracker = tracker
        self._state = state
        self._verifier = verifier_of(rank)
        self._training = training_of(rank)
        self._sequence = rank.part(StateSequence)
        self._saver = self._sequence.saver
        self._ranks = self._sequence.open()

        self._training_id = ""
        self._has_arrived = False
        """All ranks are at the top of the step loop."""
        self._snapshot_delay: EverySeconds | None = None
        """Delays the first snapshot until the time budget covers the digests of large data. None means no delay."""
        self._start_time_and_step = time.monotonic(), self._training.step

        self._script_save_timer = EverySeconds(_LOOK_EVERY_S, self._ranks.broadcast_from_rank_zero)
        self._seen_script_saves = 0
        """How many saves the script had finished at the last look."""
        self._owes_snapshot = False
        """The script has saved, and the next safe point gets a snapshot, so that a restart need not use that save."""
        self._awaits_save_until = 0.0
        """During a preemption, the Unix time until which rank 0 waits for the script's next save. Otherwise 0."""

    def start(self, components: TrainState, training: str) -> None:
        """Join the Training's savers, after the StateSaver has adopted or restored the components. Collective."""
        sequence = self._sequence
        self._training_id = training
        self._start_time_and_step = time.monotonic(), self._training.step
        sequence.cache.training_begins(components, sequence.settings.keep_last)
        self._saver.start_snapshots(None)
        self._saver.policy = self
        # The series now belongs to this loop, so no other training may resume from it or save into it.
        sequence.newest = None
        sequence.use = Use.TAKEN

        # Each snapshot digests the script's large data. Wait until the time budget covers the slowest rank's cost.
        (cost_s,) = self._ranks.largest([self._state.history.large.cost_s])
        wait_s = cadence.time_to_earn(cost_s)
        if wait_s and self._rank.settings.memory_every == "auto":
            self._snapshot_delay = EverySeconds(wait_s, self._ranks.broadcast_from_rank_zero)

        self._training.add_saver(self, first=True)
        # zrun now sees a SIGTERM before the script's own handler does.
        sigterm.hold_handler(self._rank)

    def is_due(self) -> bool:
        """Return whether the counted step may be saved. The answer is equal on all ranks. Collective."""
        step = self._training.step
        self._sequence.step = step
        self._rank.boundary = step
        if self._training.pending_request() is not StopKind.NONE:
            return True

        if self._snapshot_delay is not None and self._snapshot_delay.due(step):
            self._snapshot_delay = None

        # This timer only paces the looks at the script's saves, and `saved()` starts its next interval.
        if self._script_save_timer.due(step):
            self._script_save_timer.saved()
            script_saves = self._ranks.broadcast_from_rank_zero(self._tracker.finished_saves.count)
            self._owes_snapshot |= script_saves > self._seen_script_saves and self._snapshot_delay is None
            self._seen_script_saves = script_saves

        is_wanted = self._saver.save_is_due() or self._precedes_failure() or self._owes_snapshot
        return is_wanted or (self._snapshot_delay is None and self._saver.snapshot_is_due())

    def _precedes_failure(self) -> bool:
        """Return whether this is one of the last two steps before an earlier attempt's exception, which may recur.

        `save_at` is the last of them. If it ends its epoch, it has no safe point, so the one before is saved too.
        """
        save_at = self._rank.settings.save_at
        return save_at is not None and 0 <= save_at - self._training.step <= 1

    def arrive(self, *, can_save: bool) -> None:
        """Agree on whether this step can be saved. Collective."""
        self._has_arrived = not self._ranks.on_any_rank(not can_save)
        began_at, first_step = self._start_time_and_step
        step_s = (time.monotonic() - began_at) / max(1, self._training.step - first_step)
        self._sequence.values = {
            "training": self._training_id,
            "attempt": self._rank.attempt,
            "step": self._training.step,
            "position": {"outermost": self._state.marks[:1], "step_s": step_s},
        }

    def depart(self) -> None:
        """Call after the step has ended."""
        self._has_arrived = False
        self._saver.begin_step()
        self._state.leave()

    def agree_on_refusal(self) -> None:
        """Raise RefusalError on every rank if any has refused its state. Collective."""
        refusal = self._state.refusal
        if reasons := self._ranks.problems(None if refusal is None else refusal.reason):
            raise RefusalError(next(iter(reasons.values())))

    # As a Saver and a DiskPolicy

    def snapshot(self, *, last: bool) -> None:
        if not self._has_arrived or self._training.stop_step is not None:
            return
        if self._snapshot_delay is None:
            self._saver.snapshot(last=last)
        if self._owes_snapshot:
            self._owes_snapshot = False
            self._saver.snapshot_now(last=False)
        if self._precedes_failure():
            self._saver.snapshot_now(last=True)
            self._saver.save_for_retry()

        self.agree_on_refusal()
        if self._state.was_taken:
            self._note_first_state()
            # Record the next few steps, so that a resume from this state can compare its own with them.
            self._verifier.record_steps(after_checkpoint=self._precedes_failure())

    def _note_first_state(self) -> None:
        if self.on_first_state is not None:
            self.on_first_state()
            self.on_first_state = None

    def save_requested(self) -> None:
        self._sequence.cache.requested(self._training.step)

    def save(self, request: StopKind, *, last: bool) -> SaveStatus:  # noqa: ARG002 - no step is known to be the last
        if request is StopKind.NONE and not self._saver.save_due:
            return SaveStatus.NOT_SAVED
        if not self._has_arrived:
            return SaveStatus.POSTPONED
        if request is StopKind.STOP and not self._begin_save_for_stop():
            return SaveStatus.NOT_SAVED

        self._state.try_to_take()
        self.agree_on_refusal()
        self._note_first_state()
        self._verifier.record_steps(after_checkpoint=True)
        return self._saver.save(request, last=False)

    def on_any_rank(self, own: bool) -> bool:
        return self._ranks.on_any_rank(own)

    def wants_timed_save(self) -> bool:
        """Return whether the disk has room for a timed checkpoint. Collective."""
        return not self._ranks.on_any_rank(not self._sequence.cache.admits())

    def has_room(self) -> bool:
        return not self._ranks.on_any_rank(self._sequence.cache.was_full)

    # Stops

    def _begin_save_for_stop(self) -> bool:
        """Return whether this is the stop's first save, or the one that follows the script's. Collective."""
        script_saves = self._tracker.finished_saves.count
        # `stop_step` is set only after the stop's first save.
        if self._training.stop_step is None:
            self._seen_script_saves = script_saves
            self._awaits_save_until = self._time_of_awaited_save()
            return True
        if self._ranks.broadcast_from_rank_zero(
            bool(self._awaits_save_until) and script_saves > self._seen_script_saves
        ):
            self._awaits_save_until = 0.0
            return True
        return False

    def _time_of_awaited_save(self) -> float:
        """Return the Unix time by which the script's next save will have ended, or 0 if it is not worth waiting for."""
        stops = self._training.stops
        saves = self._tracker.finished_saves
        request = self._rank.stop_request()
        has_sigterm = request is not None and request.signal == signal.SIGTERM
        if not (has_sigterm or self._rank.has_flag(Flag.TERM_SEEN)) or not saves.count or stops.script_handles_stop():
            return 0.0
        # `last_at` is monotonic, so the first three terms give the Unix time of the script's last save.
        due_at = time.time() + saves.last_at - time.monotonic() + _LATENESS * saves.interval_s + _REPORT_S
        return due_at if due_at <= stops.delay_limit() else 0.0

    def delays_stop(self) -> bool:
        """Return whether training goes on after the stop's first save, for stage 2 or 3."""
        assert self._training.stop_step is not None
        self._verifier.recorder.flush(wait=True)  # the Training may leave in any case
        if self._training.step < self._training.stop_step + repeated_steps.STEPS:
            return True
        return bool(self._ranks.broadcast_from_rank_zero(time.time() < self._awaits_save_until))
