"""The Saver of a captured loop. It reaches its safe point only on demand, and serves a stop in its own way."""

import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum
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
"""As in the coordinator: the script's save is given up once it is late by that factor of its interval and this time."""


class _Next(IntEnum):
    """What the ranks do after a step during a stop."""

    TRAIN = 0
    SAVE = 1
    LEAVE = 2


@dataclass(slots=True)
class _Stop:
    """A stop under way. The times are Unix times, and count on rank 0 only."""

    leave_by: float
    script_saves_by: float
    """0 unless the script's next save is worth waiting for."""
    script_saves: int
    """How many it had made at zrun's last save."""
    saved: int | None = None


class LoopSaver(Saver, DiskPolicy):
    """Saves through the job's StateSequence. On every rank, and for each step:

        is_due          when the step is counted. If it is not, the step ends at once, and nothing is saved.
        arrive          otherwise, where the trace has ended. The step ends there.

    A resume may still be refused. So after its save for a stop, the loop goes on for a few steps, which a resume then
    compares. A preemption also waits for the script's own save if that is due soon, and saves once more after it.

    `guard` gets every RefusalError that the ranks have agreed on. `on_first_state` is called once one is taken.
    """

    def __init__(self, rank: RankContext, tracker: Tracker, state: LoopState, guard: Guard) -> None:
        self.guard = guard
        self.on_first_state: Callable[[], object] | None = None
        self.is_saving = False
        self._rank = rank
        self._tracker = tracker
        self._state = state
        self._verifier = verifier_of(rank)
        self._training = training_of(rank)
        self._sequence = rank.part(StateSequence)
        self._saver = self._sequence.saver
        self._ranks = self._sequence.open()
        self._id = ""
        self._has_arrived = False
        """All ranks are at the top of the step loop."""
        self._affordable: EverySeconds | None = None
        """Until the account can pay for the digests of large data, which the memory tier cannot foresee."""
        self._began = time.monotonic(), self._training.step
        self._look_for_saves = EverySeconds(_LOOK_EVERY_S, self._ranks.broadcast_from_rank_zero)
        self._seen_saves = 0
        self._follows_save = False
        """The script has saved, and the next safe point gets a snapshot, so that a restart need not use that save."""
        self._stop: _Stop | None = None
        self._ended_at = time.time()
        """When the previous step ended."""

    def start(self, components: TrainState, training: str) -> None:
        """Join the Training's savers, after the StateSaver has adopted or restored the components. Collective."""
        sequence = self._sequence
        self._id = training
        self._began = time.monotonic(), self._training.step
        sequence.cache.training_begins(components, sequence.settings.keep_last)
        self._saver.start_snapshots(None)
        self._saver.policy = self
        sequence.newest = None
        sequence.use = Use.TAKEN
        (cost_s,) = self._ranks.largest([self._state.history.large.cost_s])
        wait_s = cadence.time_to_earn(cost_s)
        if wait_s and self._rank.settings.memory_every == "auto":
            self._affordable = EverySeconds(wait_s, self._ranks.broadcast_from_rank_zero)
        self._training.add_saver(self, first=True)
        sigterm.hold_handler(self._rank)

    def is_due(self) -> bool:
        """Return whether the counted step may be saved. The answer is equal on all ranks. Collective."""
        step = self._training.step
        self._sequence.step = step
        self._rank.boundary = step
        if self._training.pending_request() is not StopKind.NONE:
            return True
        if self._affordable is not None and self._affordable.due(step):
            self._affordable = None
        if self._look_for_saves.due(step):
            self._look_for_saves.saved()
            count = self._ranks.broadcast_from_rank_zero(self._tracker.finished_saves.count)
            self._follows_save |= count > self._seen_saves and self._affordable is None
            self._seen_saves = count
        is_wanted = self._saver.save_is_due() or self._precedes_failure() or self._follows_save
        return is_wanted or (self._affordable is None and self._saver.snapshot_is_due())

    def _precedes_failure(self) -> bool:
        """The last step before an exception may end its epoch, so the one before it gets a snapshot too."""
        save_at = self._rank.settings.save_at
        return save_at is not None and 0 <= save_at - self._training.step <= 1

    def arrive(self, *, can_save: bool) -> None:
        """Agree on whether this step can be saved. Collective."""
        self._has_arrived = not self._ranks.on_any_rank(not can_save)
        began_at, first_step = self._began
        step_s = (time.monotonic() - began_at) / max(1, self._training.step - first_step)
        self._sequence.values = {
            "training": self._id,
            "attempt": self._rank.attempt,
            "step": self._training.step,
            "position": {"outermost": self._state.marks[:1], "step_s": step_s},
        }

    def depart(self) -> None:
        """Call after the step has ended."""
        self._has_arrived = False
        self._ended_at = time.time()
        self._saver.begin_step()
        self._state.leave()

    def agree_on_refusal(self) -> None:
        """Raise RefusalError on every rank if any has refused its state. Collective."""
        refusal = self._state.refusal
        if reasons := self._ranks.problems(None if refusal is None else refusal.reason):
            raise RefusalError(next(iter(reasons.values())))

    # As a Saver and a DiskPolicy

    def snapshot(self, *, last: bool) -> None:
        if not self._has_arrived or self._stop is not None:
            return
        if self._affordable is None:
            self._saver.snapshot(last=last)
        if self._follows_save:
            self._follows_save = False
            self._saver.snapshot_now(last=False)
        if self._precedes_failure():
            self._saver.snapshot_now(last=True)
            self._saver.save_for_retry()
        self.agree_on_refusal()
        if self._state.was_taken:
            self._note_first_state()
            self._verifier.record_steps(after_checkpoint=self._precedes_failure())

    def _note_first_state(self) -> None:
        if self.on_first_state is not None:
            self.on_first_state()
            self.on_first_state = None

    def save_requested(self) -> None:
        self._sequence.cache.requested(self._training.step)

    def save(self, request: StopKind, *, last: bool) -> SaveStatus:  # noqa: ARG002 - no step is known to be the last
        if request is StopKind.STOP:
            self._serve_stop()
            return SaveStatus.POSTPONED  # the Training must not report this step as the saved one
        if request is StopKind.NONE and not self._saver.save_due:
            return SaveStatus.NOT_SAVED
        return self._save(request) if self._has_arrived else SaveStatus.POSTPONED

    def _save(self, request: StopKind) -> SaveStatus:
        self._state.try_to_take()
        self.agree_on_refusal()
        self._note_first_state()
        self._verifier.record_steps(after_checkpoint=True)
        self.is_saving = True
        try:
            return self._saver.save(request, last=False)
        finally:
            self.is_saving = False

    def on_any_rank(self, own: bool) -> bool:
        return self._ranks.on_any_rank(own)

    def wants_timed_save(self) -> bool:
        return not self._ranks.on_any_rank(not self._sequence.cache.admits(covered=None))

    def has_room(self) -> bool:
        return not self._ranks.on_any_rank(self._sequence.cache.was_full)

    # Stops

    def _serve_stop(self) -> None:
        stops = self._training.stops
        step = self._training.step
        stop = self._stop or self._begin_stop()
        self._stop = stop
        step_s = time.time() - self._ended_at
        if self._agree(stop, step_s) is _Next.SAVE:
            stop.script_saves = self._tracker.finished_saves.count
            is_saved = self._save(StopKind.STOP) is SaveStatus.SAVED
            if is_saved or stop.saved is None:
                stop.saved = step
                stops.report_stop(step, saved=is_saved)
        if self._agree(stop, step_s) is _Next.LEAVE:
            self._verifier.recorder.flush(wait=True)
            has_handler = self.on_any_rank(stops.script_handles_stop())
            self._training.has_stopped = True
            stops.leave(has_handler=has_handler)

    def _begin_stop(self) -> _Stop:
        stops = self._training.stops
        saves = self._tracker.finished_saves
        request = self._rank.stop_request()
        now = time.time()
        leave_by = stops.halfway()
        is_preemption = self._rank.has_flag(Flag.TERM_SEEN) or (
            request is not None and request.signal == signal.SIGTERM
        )
        due_at = now + saves.last_at - time.monotonic() + _LATENESS * saves.interval_s + _REPORT_S
        waits = is_preemption and saves.count and due_at <= leave_by and not stops.script_handles_stop()
        return _Stop(leave_by, due_at if waits else 0.0, saves.count)

    def _agree(self, stop: _Stop, step_s: float) -> _Next:
        return _Next(self._ranks.broadcast_from_rank_zero(self._decide(stop, step_s)))

    def _decide(self, stop: _Stop, step_s: float) -> _Next:
        now = time.time()
        if stop.saved is None:
            return _Next.SAVE if self._has_arrived else _Next.TRAIN
        if now + step_s >= stop.leave_by:
            return _Next.LEAVE
        if stop.script_saves_by and self._tracker.finished_saves.count > stop.script_saves:
            if self._has_arrived:
                stop.script_saves_by = 0.0
            return _Next.SAVE if self._has_arrived else _Next.TRAIN
        is_recorded = self._training.step >= stop.saved + repeated_steps.STEPS
        return _Next.LEAVE if is_recorded and now >= stop.script_saves_by else _Next.TRAIN

    @property
    def has_saved_for_stop(self) -> bool:
        return self._stop is not None and self._stop.saved is not None
