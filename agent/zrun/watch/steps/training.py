"""Training, the one owner of a rank's step. `Training.end_step` has all that happens at the end of a step.

One *source* tells the Training where the loop is. Of those that are present, the first in this list counts:

    Session             the script's own loop                               session/loop.py
    FrameworkSteps      Trainer, Lightning or another library's adapter     framework.py
    OptimizerSteps      any other script, by its calls of optimizer.step()  optimizers.py

The source calls, on every rank:

    begin               once the loop's first step is known
      begin_step        before a step reads its batch
      count_step        once the step's update is done
      end_step          at the *safe point*, where the state can be saved
    end                 when the loop is over

A framework logs, evaluates and saves between `count_step` and `end_step`. The optimizer hooks know no safe point, so
their script has no savers, unless `checkpoint.capture_loop` finds one for it (zrun.capture).

*Savers* (saver.py) act at the safe point, in order: zrun's own state first, and then the program's checkpoint. While
there is one, the rank tells the agent that it stops at a step. Otherwise the agent ends it with a signal.
After its save for a stop, a saver may ask for more steps, and gets them until half of the stop's time is used.

Invariant: all ranks make the same collective calls in the same order. So every decision at a safe point follows from
the step number or from values that the ranks have exchanged, and never from one rank's clock or memory alone.
The clock only decides whether a step runs the rank's pollers, which make no collective calls.

This module must not import torch.
"""

import threading
import time
from collections.abc import Callable
from enum import Enum
from typing import Any, Final

from zrun.core.batches.batch_id import BatchId
from zrun.core.errors import ZrunError
from zrun.core.field_effects import Script
from zrun.core.guard import Guard
from zrun.core.ipc.heartbeat import AFTER_TRAINING, Flag, Phase, StopKind
from zrun.watch.rank import script_handlers
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.script_kinds import script_kinds_of
from zrun.watch.steps.protection import ProtectionReporter
from zrun.watch.steps.saver import Saver, SaveStatus
from zrun.watch.steps.stops import StopHandler

_OUTSIDE_STEPS: Final = frozenset({Phase.BOOT, Phase.SETUP, Phase.FIRST_STEP, Phase.OWN})
"""The phases that turn into STEP when a step completes. OWN is any phase with a custom name.

Any other phase, such as an evaluation or a save, goes on.
"""
_POLL_S: Final = 0.5
"""The interval at which steps run the rank's *pollers*, its periodic checks, once the training is under way."""
_POLLS_PER_AGE: Final = 30
"""A training that is 3 s old runs its pollers every 3 / 30 s, because several of them wait for its first steps."""


class StepSource(Enum):
    """What reports the steps."""

    OPTIMIZERS = "plain"
    FRAMEWORK = "framework"
    SESSION = "session"


class Training:
    """The steps of one rank, over all trainings of its script. Get it from `training_of`."""

    def __init__(self, rank: RankContext) -> None:
        self.rank = rank
        self.source = StepSource.OPTIMIZERS
        self.step = 0
        """The number of completed steps. It continues across the trainings of a script, unless a Session begins."""
        self.stop_handler = StopHandler(rank)
        self.savers: list[Saver] = []
        """A saver that fails may remove itself and others, so each loop checks that a saver is still in the list.

        A saver that `acts_unasked` is called in every step. The others are called only for a stop or save request.
        """
        self.protection_reporter = ProtectionReporter(rank)
        self.stop_step: int | None = None
        """During a stop, the step at which the agent was last told that this rank stops. None before that report."""
        self.has_stopped = False
        """The rank has obeyed a stop. If the script's signal handler lets the loop go on, nothing more is saved."""

        self.update_listeners: list[Callable[[Any], object]] = []
        """Called with each outermost optimizer before its update, and with None when a framework begins a step."""
        self.epoch_listeners: list[Callable[[], object]] = []
        """Called when a loader that the script trains on has reached its end."""

        self.has_restored = False
        """zrun's own state has been loaded, if there was any. That happens once in a process."""
        self.saves_for_framework = False
        """A training under Trainer or Lightning owns the job's checkpoints."""
        self.is_in_fit = False
        """Lightning's `fit` is running. It begins a pass over its loader before its loop."""
        self.announces_saves = False
        """A saver reports the script's saves, so zrun need not infer them from the files that the script writes."""

        self._request = StopKind.NONE
        """What the ranks have agreed to do, until the savers have done it."""
        self._looked_up_step = 0
        """The last step for which a request was looked up."""
        self._ended_step = 0
        """The last step for which `end_step` has run."""
        self._step_s = 0.0
        """How long the last step took. It stays as it is during a stop, because it would then include the save."""
        self._is_saving = False

        self._began_at: float | None = None
        """When the current step began, if that is known."""
        self._first_step_at: float | None = None
        self._poll_at = 0.0
        self._thread = threading.get_ident()
        self._main_thread = threading.main_thread().ident
        rank.training = self

    @property
    def uses_session(self) -> bool:
        return self.source is StepSource.SESSION

    @property
    def uses_framework(self) -> bool:
        return self.source is StepSource.FRAMEWORK

    def in_training_thread(self) -> bool:
        """Return whether the caller is the main or training thread of a monitored script that is still running."""
        is_ours = threading.get_ident() in (self._thread, self._main_thread)
        return is_ours and self.rank.heartbeat is not None and not self.rank.has_script_ended

    # Before the first step

    def use_session(self) -> None:
        """Make Session the source for the rest of the process. A stop then waits for its loop."""
        self.source = StepSource.SESSION
        script_kinds_of(self.rank).add(Script.SESSION)
        self.rank.raise_flag(Flag.USES_SESSION)
        self.rank.raise_flag(Flag.STOPS_AT_STEP)

    def add_saver(self, saver: Saver, *, first: bool = False) -> None:
        """Let `saver` act at the end of each step, until `remove_saver`. Call it on every rank."""
        if not self.savers:
            self._looked_up_step = self.step
        self.savers.insert(0 if first else len(self.savers), saver)
        self.protection_reporter.is_due = True
        self.rank.raise_flag(Flag.STOPS_AT_STEP)

    def remove_saver(self, saver: Saver) -> None:
        """Undo `add_saver`, if that was called."""
        if saver not in self.savers:
            return
        self.savers.remove(saver)
        self.protection_reporter.is_due = True
        if not self.savers:
            self._request = StopKind.NONE
            # Without the flag, the agent stops the rank with a signal. So the flag stays after a stop, where a signal
            # would cut off the rank's cleanup, and under Session, whose loop stops at a step anyway.
            if not (self.has_stopped or self.uses_session):
                self.rank.lower_flag(Flag.STOPS_AT_STEP)

    def continue_after(self, step: int) -> None:
        """Count the steps up to `step` as done, because a checkpoint has them."""
        # Once this process has taken steps, the device may still be working on them.
        is_before_own_steps = not self.step or step < self.step
        if is_before_own_steps and self.rank.heartbeat is not None:
            self.rank.heartbeat.set_device_step(step)
        self.step = step
        self._looked_up_step = step
        self._ended_step = step

    def begin(self, source: StepSource, done: int) -> None:
        """Start a loop that `source` reports, after `done` steps of the job."""
        self.source = source
        self.protection_reporter.is_due = True
        self.continue_after(done)
        self._thread = threading.get_ident()
        self._began_at = None
        self._first_step_at = None
        self._poll_at = 0.0
        self.rank.is_heartbeat_ahead = False  # the heartbeat shows no step that has yet to begin
        self.rank.enter_phase(Phase.FIRST_STEP)

    # A step

    def begin_step(self, step: int, batch: BatchId | None = None, *, began_at: float | None = None) -> None:
        """Show `step` in the heartbeat and the output, and acknowledge a request for it.

        `began_at` is the monotonic time of its start. Without it, the step lasts from one update to the next.
        """
        self.rank.begin_step(step, batch, time.time())
        if began_at is not None:
            self._began_at = began_at
        if not self.savers:
            return
        for saver in tuple(self.savers):
            if saver.acts_unasked and saver in self.savers:
                with saver.guard:
                    saver.begin_step()
        self.stop_handler.on_step_start(step)

    def skip_to(self, step: int) -> None:
        """Count the steps up to `step` as completed by other ranks. The wait for them is not part of the next step."""
        self.continue_after(step)
        self._began_at = time.monotonic()
        if self.rank.heartbeat is not None:
            self.rank.heartbeat.complete_step(step, self._step_s)

    def before_update(self, optimizer: Any) -> None:
        """Tell the listeners that the weights are about to change. See `update_listeners`."""
        for listener in tuple(self.update_listeners):
            try:
                listener(optimizer)
            except Exception as error:
                if not self._drops_listener(self.update_listeners, listener, error):
                    raise

    def count_step(self, step: int) -> None:
        """Count `step`, whose update is done, as completed."""
        rank = self.rank
        now = time.monotonic()
        step_s = 0.0 if self._began_at is None else now - self._began_at
        self._began_at = now
        if self.stop_step is None:
            self._step_s = step_s
        self._thread = threading.get_ident()

        phase, _ = rank.phase()
        # A script that uses Session ends its own phases.
        if phase is Phase.FIRST_STEP or (phase in _OUTSIDE_STEPS and not self.uses_session):
            rank.enter_phase(Phase.STEP)
        if rank.device_steps is not None:
            rank.device_steps.end_step(step)
        is_poll_due = now >= self._poll_at
        if is_poll_due:
            self._first_step_at = self._first_step_at or now
            self._poll_at = now + min(_POLL_S, (now - self._first_step_at) / _POLLS_PER_AGE)
        rank.poll(at_boundary=True, due=is_poll_due)

        self.step = step
        if rank.heartbeat is not None:
            rank.heartbeat.complete_step(step, step_s)
            if rank.first_steps is not None:
                rank.first_steps.record_step(step_s)
            if rank.drill_tracer is not None:
                batch = rank.heartbeat.batch() if rank.session_sets_batch_ids else None
                rank.drill_tracer.record_step(step, batch, session=self.uses_session)
        for listener in tuple(rank.step_listeners):
            try:
                listener(step)
            except Exception as error:
                if not self._drops_listener(rank.step_listeners, listener, error):
                    raise
        if self.protection_reporter.is_due:
            self.protection_reporter.report(self.savers, self.source.value)

    def _drops_listener(self, listeners: list[Any], listener: object, error: Exception) -> bool:
        """Remove a listener that has failed, with a warning. Return False instead if it has raised on purpose."""
        guard = Guard(f"listener {getattr(listener, '__qualname__', type(listener).__name__)}", self.rank.warn)
        if isinstance(error, ZrunError) or not guard.absorbs(error):
            return False
        if listener in listeners:
            listeners.remove(listener)
        return True

    def end_step(self, *, last: bool = False) -> None:
        """Take a snapshot, save or stop, as due. Call it at the safe point. Collective.

        Only the first call after `count_step` has an effect. After the `last` step, the loop ends normally even if a
        stop was requested.

        Raises:
            SystemExit: With code 0, after the save for a stop, because the code after the loop assumes that training
                has finished. If the script has a handler for the signal that caused the stop, that runs instead.
            KeyboardInterrupt: In its place, after the save for Ctrl-C.

        """
        if self.step == self._ended_step:
            return
        self._ended_step = self.step

        # Snapshots come first. A request and a save wait for the other ranks, which may be dead by now.
        for saver in tuple(self.savers):
            if saver.acts_unasked and saver in self.savers:
                with saver.guard:
                    saver.snapshot(last=last)
        # Nothing more is saved after a stop, or once the script's own signal handler is in charge of ending the rank.
        if self.has_stopped or script_handlers.script_owns_exit(self.rank):
            return

        request = StopKind.NONE if last else self.pending_request()
        has_handler = False
        for saver in tuple(self.savers):
            # Skip a saver that was removed during this loop, or that acts only on request while there is none.
            if saver not in self.savers or (request is StopKind.NONE and not saver.acts_unasked):
                continue
            with saver.guard:
                # If the saver needs another step, return with `_request` still pending.
                if not self._save(saver, request, last=last):
                    return
                if request is StopKind.STOP and not self.has_stopped:
                    # `on_any_rank` is a collective OR, so that either all ranks exit or none does.
                    has_handler = saver.on_any_rank(self.stop_handler.script_handles_stop())
                    self.has_stopped = True
        self._request = StopKind.NONE

        if self.has_stopped:
            self.stop_handler.leave(has_handler=has_handler)

    def _save(self, saver: Saver, request: StopKind, *, last: bool) -> bool:
        """Let one saver save. Return False if it must be asked again after the next step."""
        self._is_saving = True
        try:
            status = saver.save(request, last=last)
        finally:
            self._is_saving = False
        if request is StopKind.STOP and not self.has_stopped:
            self._report_stop(status)
            return self._may_stop_now(saver)
        # A saver postpones its save if the training could not be resumed from this step.
        return status is not SaveStatus.POSTPONED

    def _report_stop(self, status: SaveStatus) -> None:
        """Tell the agent of the first saver's save at once, because the time may not suffice for anything more."""
        if status is SaveStatus.POSTPONED:
            return
        is_saved = status is SaveStatus.SAVED
        # If the stop was delayed, only a newer save replaces the earlier report.
        if is_saved or self.stop_step is None:
            self.stop_step = self.step
            self.stop_handler.report_stop(self.step, saved=is_saved)

    def _may_stop_now(self, saver: Saver) -> bool:
        """Return False if the saver has yet to save, or wants a step for which all ranks have time. Collective."""
        if self.stop_step is None:
            return False
        if not saver.delays_stop():
            return True
        is_out_of_time = time.time() + self._step_s >= self.stop_handler.delay_limit()
        return saver.on_any_rank(is_out_of_time)

    def give_up_stop_if_late(self, *, in_loop: bool) -> None:
        """Leave the requested stop to the agent's signal, if no save has begun in time or the script has left its loop.

        A source whose next safe point may never come calls it during a stop, from any thread.
        """
        is_late = time.time() > self.stop_handler.delay_limit() and self.stop_step is None and not self._is_saving
        if (is_late or not in_loop) and not self.has_stopped:
            self.rank.lower_flag(Flag.STOPS_AT_STEP)

    def pending_request(self) -> StopKind:
        """Return what all ranks are asked to do after the completed step, and wait for that to be confirmed.

        A saver that must write before the safe point may call it as early as `count_step`. The request stays pending
        until `end_step` has served it.
        """
        if not self.savers or self.has_stopped:
            return StopKind.NONE
        # With several optimizers, one batch takes several steps, and a request may name any of them.
        first = self._looked_up_step + 1
        self._looked_up_step = self.step
        request = self.stop_handler.on_steps_end(first, self.step)
        if request is StopKind.SAVE:
            for saver in tuple(self.savers):
                if saver in self.savers:
                    with saver.guard:
                        saver.save_requested()
        # A pending stop is never replaced by a save.
        if request is not StopKind.NONE and self._request is not StopKind.STOP:
            self._request = request
        return self._request

    # After the last step

    def leave_loop(self) -> None:
        """Show that this rank takes no further step. Call it before any wait for the others, which may train on."""
        self.rank.enter_phase(Phase.OWN, AFTER_TRAINING)

    def end(self) -> None:
        """Leave a framework's loop. The optimizer hooks count any later steps."""
        self.source = StepSource.OPTIMIZERS
        self.leave_loop()


def training_of(rank: RankContext) -> Training:
    """Return the rank's Training."""
    return rank.part(Training)
