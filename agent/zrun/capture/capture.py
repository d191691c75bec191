"""Saves and resumes one rank's plain training loop, by connecting this package to the rank's hooks and Training.

The state can be taken only at the top of an iteration of the step loop, the *safe point*. No hook runs there, so zrun
gets there with `sys.settrace`:

    for epoch in range(epochs):     # the nest's `levels[0]`
        for batch in loader:        # the step loop, `levels[-1]`
            loss = model(batch)     # 2. Before this line, the tracer calls `_on_trace_end`, which saves.
            loss.backward()
            optimizer.step()        # 1. This calls `_step_counted`, which arms the tracer if a save is due.

A loop that cannot be resumed exactly is *refused* with a RefusalError, and the script then resumes in its own way.
"""

import gc
import sys
import threading
from collections.abc import Callable
from enum import Enum, auto
from types import FrameType
from typing import Any, Final

from zrun.capture import refusal
from zrun.capture.refusal import RefusalError
from zrun.capture.resuming import exits
from zrun.capture.resuming.changed_files import ChangedFiles
from zrun.capture.resuming.reentry import Reentry
from zrun.capture.resuming.resume import LoopResume
from zrun.capture.saving import plan
from zrun.capture.saving.captured_loop import CapturedLoop
from zrun.capture.saving.logs import Logs
from zrun.capture.saving.loop_state import LoopState
from zrun.capture.saving.nest_search import MAX_SEARCHED_STEPS, NestSearch
from zrun.capture.script.nest import Nest
from zrun.capture.script.passes import Passes
from zrun.capture.script.tracer import Feeders, Tracer
from zrun.core.guard import Guard, summarize
from zrun.core.hooks import dynamo
from zrun.core.hooks.patches import acquire
from zrun.restart.script_saves.tracker import Tracker
from zrun.state.audit.exemptions import Exemptions
from zrun.state.components import ddp_buckets
from zrun.state.resume.state_sequence import StateSequence
from zrun.watch.rank import consensus
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

_NOT_CAPTURED: Final = "zrun does not save this loop"


class _CaptureStage(Enum):
    """Where a Capture is. It only moves down this list, except that a resume that finds no state searches."""

    REENTERING = auto()
    """A restarted script is on its way back to the saved iteration."""
    SEARCHING = auto()
    """The nest is not known yet, and is searched for at each step."""
    FOUND = auto()
    """The nest is known, and its first safe point is yet to come."""
    SAVING = auto()
    LEFT = auto()
    """The script has left the nest. Its states stay valid unless it trains on."""
    OFF = auto()


class Capture:
    """The source of safe points for one rank's plain loop. The optimizer hooks go on counting its steps.

    It searches for the nest, traces to the safe point whenever a save is due, and releases the script's objects when
    the script leaves the nest. In a restart, a Reentry replaces the search, and leads back to the saved iteration.
    While the job is healthy, a refusal or an error only switches the saving off.
    """

    def __init__(self, rank: RankContext, tracker: Tracker, logs: Logs, files: ChangedFiles, start: plan.Start) -> None:
        self.rank = rank
        self.tracker = tracker
        """Follows the script's file operations and its own checkpoints."""
        self.logs = logs
        """Knows the script's open files, and the sizes of its logs."""
        self.files = files
        """Records which files the loop changes, because a resume does not roll those back."""
        self.passes = Passes(rank)
        """Follows each `iter(loader)` of the script."""
        self.reentry: Reentry | None = None

        self._start = start
        """What was known before the script ran: its arguments, its environment, and any earlier attempt's plan."""
        self._training = training_of(rank)
        self._guard = Guard.with_error_handler(self._fail)
        """Passes an exception in its `with` block to `_fail`, so that the script does not see it."""
        self._tracer = Tracer(self._on_trace_end, self._on_loop_raised)

        self._stage = _CaptureStage.SEARCHING
        self._search = NestSearch(rank, self.passes)
        self._captured: CapturedLoop | None = None
        """The nest, with the state and the saver that belong to it. It is None until the nest is known."""
        self._resume: LoopResume | None = None
        """In a restart, it restores the saved state and checks the result."""
        self._has_warned_of_debugger = False

        # An earlier attempt has left a plan, which says where its loops were.
        if start.plan is not None and start.nest is not None:
            self._stage = _CaptureStage.REENTERING
            self._use_nest(start.nest)
            self._resume = LoopResume(rank, tracker, start.plan)
            self.reentry = Reentry(self, self._resume, self._loop)

    def install(self) -> None:
        """Attach the hooks and listeners. Raises RefusalError if a hook is off."""
        patches = acquire("loop-capture")
        loader_patches = acquire("loop-passes")
        if patches is None or loader_patches is None:
            raise RefusalError("a hook that it needs is off")
        patches.around("autograd.backward", self._backward)
        patches.around("optim.Optimizer.__init__", self._create_optimizer)
        patches.around("nn.parallel.DistributedDataParallel.__init__", self._create_ddp)
        self.passes.install(loader_patches)
        self.rank.step_listeners.append(self._step_counted)
        self._training.update_listeners.append(self._before_update)
        self.rank.step_pollers.append(self._poll)
        gc.callbacks.append(self._on_garbage_collection)

    @property
    def _loop(self) -> CapturedLoop:
        assert self._captured is not None
        return self._captured

    def _use_nest(self, nest: Nest) -> None:
        state = LoopState(nest, self.passes, self.logs, self._start.environment)
        self._captured = CapturedLoop(self.rank, self.tracker, self._guard, nest, state)

    def on_all_ranks(self, own: bool) -> bool:
        """Return whether `own`, this rank's answer, is true on every rank. Collective."""
        return not self.rank.part(StateSequence).open().on_any_rank(not own)

    # The hooks

    def _create_ddp(self, original: Callable[..., None], wrapper: Any, /, *args: Any, **kwargs: Any) -> None:
        """Tell the search for the nest about each DDP wrapper."""
        original(wrapper, *args, **kwargs)
        self._search.ddp_wrappers.add(wrapper)

    def _create_optimizer(self, original: Callable[..., None], optimizer: Any, /, *args: Any, **kwargs: Any) -> None:
        """Refuse a loop that creates an optimizer, since only those from before the first save are saved."""
        if self._stage is _CaptureStage.SAVING and self._training.in_training_thread():
            # A new optimizer is harmless after the loop. If the script has left it, this sets the stage to LEFT.
            self._check_still_inside()
            if self._stage is _CaptureStage.SAVING:
                line = self._loop.nest.own.frames(sys._getframe())[-1].f_lineno  # noqa: SLF001 - documented
                self._fail(RefusalError(f"line {line} creates another optimizer during the training"))
        original(optimizer, *args, **kwargs)

    def _backward(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self._stage is not _CaptureStage.OFF and self._training.in_training_thread():
            with self._guard:
                self._before_backward()
        return original(*args, **kwargs)

    def _before_backward(self) -> None:
        # A debugger may have started during a trace, which will then never reach its safe point.
        if self._tracer.was_displaced:
            raise RuntimeError("another trace function has replaced zrun's")
        if self._stage is _CaptureStage.SEARCHING and self._search.is_plain_loop():
            self._search.before_backward(sys._getframe())  # noqa: SLF001 - documented

    # From the optimizer's step to the safe point

    def _step_counted(self, step: int) -> None:
        """After an update, find the nest if it is unknown. Then trace to the safe point, or end the step now."""
        if self._stage in {_CaptureStage.OFF, _CaptureStage.REENTERING} or self._training.has_stopped:
            return

        ends_now = False
        with self._guard:
            resume = self._resume
            # The first steps after a resume repeat those of the earlier attempt, and are compared with them.
            if resume is not None and resume.repeated_steps is not None and self._stage is _CaptureStage.SAVING:
                resume.check_repeated_step(resume.repeated_steps, step)
            if self._stage is _CaptureStage.SEARCHING:
                self._find_nest(sys._getframe())  # noqa: SLF001 - documented
            if self._stage in {_CaptureStage.SEARCHING, _CaptureStage.OFF}:
                return  # the search needs another step, or has ended without a nest

            self._trace_if_due(sys._getframe())  # noqa: SLF001 - documented
            # During a trace, the step stays open until `_on_trace_end`.
            ends_now = not self._tracer.is_armed
        if ends_now:
            self._end_step()

    def _find_nest(self, innermost: FrameType) -> None:
        """Look for the nest in the stack that ends in `innermost`. That may take several steps."""
        if not self._search.is_plain_loop():  # a Session or a framework saves this training
            self._switch_off()
        elif (nest_and_frame := self._search.after_step(innermost)) is not None:
            nest, step_frame = nest_and_frame
            self._use_nest(nest)
            nest.mark_outermost_frame(step_frame, self._on_nest_left)  # it is called once the nest's frame is freed
            self._stage = _CaptureStage.FOUND

    def _trace_if_due(self, innermost: FrameType) -> None:
        """Start the trace to the safe point, if a save is due and all ranks can trace."""
        loop = self._loop
        # zrun saves only one nest, so it could not resume a script that also takes steps after it.
        if self._stage is _CaptureStage.LEFT or not self._is_inside(innermost):
            raise RefusalError(f"the script trains outside the loop at {loop.nest.levels[0].place} too")

        # The *prologue* is the code of an epoch before its step loop. A resume runs it again, so warn if it has
        # written a file.
        if loop.prologue_write_watch is not None:
            loop.prologue_write_watch.report()
        # Before the first safe point there is no saver, and a trace is needed to create it.
        is_due = loop.saver is None or loop.saver.is_due()
        if self._tracer.is_armed:  # an earlier update of this iteration has started the trace
            return
        if not is_due:
            return

        # This is None for an update outside the step loop, such as one for the last gradients of an epoch.
        frame = loop.nest.step_frame(innermost)
        if sys.gettrace() is not None and not self._has_warned_of_debugger:
            self._has_warned_of_debugger = True
            self.rank.warn(f"{_NOT_CAPTURED} while a debugger or another trace function is set")
        can_trace = frame is not None and sys.gettrace() is None
        if self.on_all_ranks(can_trace) and frame is not None:
            self._tracer.arm(frame, loop.nest.levels[-1].loop)

    def _on_trace_end(self, frame: FrameType | None, feeders: Feeders | None) -> None:
        """End the step where the trace has ended. Both arguments are None if the step loop is over.

        `feeders` are the generators from which the loop has drawn its next item.
        """
        with self._guard:
            loop = self._loop
            # `enter_safe_point` holds on to the frame, and returns whether the state can be taken there.
            can_save = frame is not None and feeders is not None and loop.state.enter_safe_point(frame, feeders)
            if loop.saver is not None:
                # The ranks agree on whether `_end_step` may save.
                loop.saver.enter_safe_point(can_save=can_save)
            else:
                self._begin_saving(frame, can_save=can_save)
        self._end_step()

    def _begin_saving(self, frame: FrameType | None, *, can_save: bool) -> None:
        """At the first safe point of all ranks, create the saver, and the plan by which a restart finds the loop."""
        loop = self._loop
        set_up_steps = self._search.steps_before  # those that the script has taken before the nest
        if self.on_all_ranks(can_save) and frame is not None:
            planned = loop.begin(frame, self._start.arguments, set_up_steps)
            self.files.recorder.begin(planned.training)  # `training` is an id that ties the saves to this loop
            self._stage = _CaptureStage.SAVING
        elif self._training.step > set_up_steps + MAX_SEARCHED_STEPS:
            # Every trace so far has ended without a safe point.
            raise RefusalError(f"the loop at {loop.nest.levels[-1].place} always ends after one step")

    def _on_loop_raised(self) -> None:
        """Stop saving, because an exception has left the step loop.

        The other ranks may be anywhere, so this one must not wait for them, nor they for it.
        """
        consensus.disconnect()
        self._leave(failed=True)

    def _end_step(self) -> None:
        """Save the state if that is due. Then let go of the frame and the state that were held for this step."""
        loop = self._captured
        assert loop is not None
        try:
            if self._stage is _CaptureStage.SAVING:
                self._training.end_step()  # this calls `loop.saver`
        finally:
            if loop.saver is None:  # the saving has not begun, or has just been switched off
                loop.state.leave_safe_point()
            else:
                if loop.state.was_taken:  # a snapshot or a checkpoint has read it
                    self.files.recorder.state_taken()
                loop.saver.leave_safe_point()  # this includes `loop.state.leave_safe_point()`

    # Resuming

    def _before_update(self, _optimizer: object) -> None:
        """Refuse a resume in which the script updates its weights too early."""
        if self._stage is not _CaptureStage.REENTERING or self.reentry is None or self._resume is None:
            return
        # In the nest (`has_begun`), no step may precede the saved iteration. The set-up may take as many steps as it
        # did in the first attempt, as for a warm-up.
        if self.reentry.has_begun or self._training.step >= self._resume.plan.steps_before:
            self._resume.refuse(RefusalError("the script trains before it reaches its loop's saved iteration"))

    def found_no_state(self) -> None:
        """Go on like a first attempt, because the restart has found no state to resume from."""
        self._stage = _CaptureStage.SEARCHING

    def on_resumed(self, frame: FrameType, feeders: Feeders, *, is_exact: bool) -> None:
        """Begin to save again, now that the script is at the top of the saved iteration. Collective.

        `is_exact` says that the ranks have found no difference between the restored state and the saved one.
        """
        loop = self._loop
        resume = self._resume
        assert resume is not None
        assert loop.components is not None

        # Set the loop up as `_find_nest`, `_on_trace_end` and `_begin_saving` do in a first attempt.
        step = resume.values["step"]
        loop.nest.mark_outermost_frame(frame, self._on_nest_left)
        loop.state.enter_safe_point(frame, feeders)
        loop.begin_after_resume(resume.plan.training, resume.values, resume.restored)

        self.files.recorder.begin(resume.plan.training)
        # The loop must not read a file that the earlier attempt has changed after the saved step.
        self.files.newer_than_state.begin(step, resume.refuse, Exemptions().covers)
        with self.tracker.paused():  # these file operations are not the script's
            loop.record_plan(resume.plan)
            if is_exact:
                resume.compare_next_steps(loop.components)

        self._stage = _CaptureStage.SAVING
        self._training.begin_step(step + 1)
        if self.rank.rank == 0:
            self.rank.say(f"resuming the loop at {loop.nest.levels[-1].place} from zrun's state of step {step}")

    # Noticing that the script has left the nest
    #
    # zrun must then let go of the models, whose memory the script may need. No hook runs at the end of a loop, so there
    # are several ways to notice it, which all lead to `_leave`.

    def _poll(self, at_boundary: bool) -> None:
        """Check periodically whether the script is still inside the nest.

        Between steps (`at_boundary`), the saving ends if it is not. The other calls come from the watcher thread, which
        gives up a requested stop that has waited too long for a safe point.
        """
        if self._stage is not _CaptureStage.SAVING:
            return
        if at_boundary:
            if self._training.in_training_thread():
                self._check_still_inside()
        elif self._training.stop_handler.requested():
            innermost = sys._current_frames().get(threading.main_thread().ident or 0)  # noqa: SLF001 - documented
            self._training.give_up_stop_if_late(in_loop=self._is_inside(innermost))

    @dynamo.never_compile_frame
    def _on_garbage_collection(self, phase: str, _details: object) -> None:
        """Release the script's objects before its own garbage collection, if it has left the nest.

        A script that calls gc.collect() after its loop may count on its models being freed.
        """
        if phase == "start" and self._stage is _CaptureStage.SAVING:
            caller = sys._getframe().f_back  # noqa: SLF001 - documented
            # Most collections are automatic. Inspect the stack only if the caller's code mentions `collect`.
            if caller is not None and "collect" in caller.f_code.co_names and self._training.in_training_thread():
                self._check_still_inside()

    def _is_inside(self, innermost: FrameType | None) -> bool:
        """Return whether the stack that ends in `innermost` is inside the nest.

        The nest recognizes its frame by a marker in `f_trace`, which the tracer displaces while it is armed. The tracer
        is asked twice, because a trace may begin or end meanwhile if the caller is another thread.
        """
        return self._tracer.is_armed or self._loop.nest.is_running(innermost) or self._tracer.is_armed

    def _check_still_inside(self) -> None:
        if not self._is_inside(sys._getframe()):  # noqa: SLF001 - documented
            self._on_nest_left()

    def _on_nest_left(self) -> None:
        """Stop saving, if this is the training thread.

        Another thread gets here if it was the last to hold the nest's frame. `_poll` then notices the end later.
        """
        if self._training.in_training_thread():
            self._leave(failed=isinstance(sys.exc_info()[1], Exception))

    def _leave(self, *, failed: bool) -> None:
        if self._stage in {_CaptureStage.FOUND, _CaptureStage.SAVING}:
            self._stage = _CaptureStage.LEFT
            self._release(failed=failed)

    # Ending

    def script_ended(self, error: BaseException | None) -> None:
        """Clean up, and find out whether the script's end means that its resume has failed."""
        if self.rank.is_forked_child:
            return
        if self._stage is _CaptureStage.REENTERING and self.reentry is not None:
            exits.end_before_resume(self.rank, error, has_begun=self.reentry.has_begun)
        # The earlier attempt's output may have caused the error, as when `mkdir` finds the folder of a later step.
        if (declined := self.files.newer_than_state.explain(error)) is not None:
            exits.refuse_resume(self.rank, declined)
        self._leave(failed=isinstance(error, Exception))
        gc.callbacks.remove(self._on_garbage_collection)

    def _release(self, *, failed: bool) -> None:
        """Let go of the script's objects. This starts no collective."""
        self._tracer.disarm()
        self.passes.is_on = False
        ddp_buckets.forget_early()  # the recordings of DDP's bucket order refer to the models
        if self._captured is not None:
            self._captured.release(failed=failed)

    def _switch_off(self) -> None:
        self._stage = _CaptureStage.OFF
        self.files.end()
        self._release(failed=False)

    def _fail(self, error: Exception) -> None:
        """Stop saving after an error. Only a refusal also makes the earlier states invalid."""
        if self._stage is _CaptureStage.OFF:
            return
        if isinstance(error, RefusalError):
            self._switch_off()
            refusal.record(error)
            consensus.disconnect()  # a rank that has not refused must not wait for this one
            refusal.report(self.rank, _NOT_CAPTURED, error)
            return
        consensus.disconnect()
        self._switch_off()
        if not consensus.is_lost_peer(error):  # a lost peer only follows from another rank's error or refusal
            self.rank.warn(f"{_NOT_CAPTURED} from now on, because of an error ({summarize(error)})")
