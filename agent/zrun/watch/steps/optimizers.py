"""Counts the steps of a script that uses neither Session nor a framework, so that the watchdog works for it too.

Only outermost calls of `optimizer.step()` count, because ZeroRedundancyOptimizer steps an inner optimizer. With several
optimizers, the one that steps most often defines the step. An empty step before the first real one, which only creates
the optimizer's state, does not count.

A Session or a framework takes over as the *source* of the step number. The hooks then count no steps, but still show
progress.
"""

import contextlib
import sys
import time
import weakref
from collections.abc import Iterator
from typing import Any, Final, Protocol

from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches
from zrun.core.hooks.table import AFTER_STEP, BEFORE_STEP
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import AFTER_TRAINING, Phase
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.step_data import StepData
from zrun.watch.steps.training import StepSource, training_of

_NOT_TRAINING: Final = {Phase.EVAL, Phase.SAVE}
"""Phases whose batches are not training batches."""


class ResumeStatus(Protocol):
    """What the restart layer knows about the script's own resume."""

    def awaits_load(self) -> bool:
        """Return whether an earlier attempt has left a checkpoint that the script has not read yet."""


class _EmptyStepDetector:
    """Recognizes an *empty* step: one without gradients other than zeros, which only creates the optimizer's state.

    A script may take such a step so that it has tensors to load a checkpoint into.
    """

    def __init__(self) -> None:
        self.resume: ResumeStatus | None = None
        self._checked: weakref.WeakSet[Any] = weakref.WeakSet()

    def is_empty(self, optimizer: Any) -> bool:
        """Judge the step that is about to run. Only an optimizer's first step can count as empty."""
        if optimizer in self._checked:
            return False
        self._checked.add(optimizer)

        with contextlib.suppress(Exception):  # an unusual optimizer or tensor
            if is_capturing():
                return False  # reading a gradient would break the capture of the CUDA graph
            groups = optimizer.param_groups
            gradients = [weight.grad for group in groups for weight in group["params"] if weight.grad is not None]
            # Reading gradients waits for the device. So do it only if a checkpoint has yet to be loaded, or all
            # learning rates are 0. The rate alone proves nothing, since a warm-up starts at 0 too.
            awaits_load = self.resume is not None and self.resume.awaits_load()
            if awaits_load or (gradients and not any(group["lr"] for group in groups)):
                # Of a DTensor, only this rank's shard is read, so that no collective is needed.
                return not any(getattr(gradient, "_local_tensor", gradient).any() for gradient in gradients)
        return False


class OptimizerSteps:
    """Counts steps from the calls of `optimizer.step()`.

    In an ordinary loop, the hooks call:

        on_batch_read    Step 5 begins.
        before_step      The update begins.
        after_step       Step 5 is counted, and `rank.announce_step` shows step 6 in the heartbeat.

    From then until the next read, `rank.is_heartbeat_ahead` is true: the heartbeat is at step 6, but what the script
    prints, such as its loss, still belongs to step 5.

    In a loop that reads no DataLoader, step 6 begins at once.

    Several optimizers form *rounds*, in which each steps at most once. An optimizer that repeats begins a new round,
    and only a round's first update counts as a step. So a GAN's D, G, D, G are two steps, each counted at D.
    """

    def __init__(self, rank: RankContext) -> None:
        self.step_call_count = 0
        """The number of optimizer.step() calls, including nested ones."""
        self.is_evaluating = False
        """Phase EVAL was entered by model.eval(), and ends when training continues."""
        self.evaluation_count = 0
        """The number of such evaluations that have ended."""
        self.ignore_steps = False
        """Ignore optimizer steps, because they are not training."""
        self.guard = Guard("step counter", rank.warn)

        self._rank = rank
        self._training = training_of(rank)

        self._empty_steps = _EmptyStepDetector()
        self._in_empty_step = False
        """The running `optimizer.step()` only creates the optimizer's state."""
        self._running: list[weakref.ref[Any]] = []
        """The optimizers whose `step` is running, the outermost first."""
        self._round: weakref.WeakSet[Any] = weakref.WeakSet()
        """The optimizers that have stepped in the current round."""
        self._output_step = 0
        """The step to which the script's output belongs."""
        self._batch_read = False
        """A batch was read for the current step."""

    @property
    def _is_source(self) -> bool:
        return self._training.source is StepSource.OPTIMIZERS

    @property
    def is_real_update(self) -> bool:
        """Whether the `optimizer.step()` that has just been called trains."""
        return not (self.ignore_steps or self._in_empty_step)

    # A step

    def on_batch_read(self, *, is_exhausted: bool = False) -> None:
        """Begin the next step, because the training thread is about to read a batch.

        `is_exhausted` means that the loader has no batch left. Usually the epoch then ends, but a wrapper that reads
        ahead still has a last batch to hand out. So such a read begins no step, and leaves that to the next update.
        """
        if self._training.source is not StepSource.OPTIMIZERS or self._rank.phase()[0] in _NOT_TRAINING:
            return
        self._batch_read = True
        if self._rank.is_heartbeat_ahead and not is_exhausted:
            self._begin_next_step()

    def before_step(self, optimizer: Any) -> None:
        """Note that `optimizer.step()` has been called."""
        if self.ignore_steps:
            return
        if self._running:
            self._unwind(optimizer)  # if its last step raised, its end was never seen
        is_outermost = not self._running
        if is_outermost:
            # An empty step is looked for only before the first counted step, and only if this class counts them.
            self._in_empty_step = not self._training.step and self._is_source and self._empty_steps.is_empty(optimizer)
            if not self._in_empty_step:
                self._training.before_update(optimizer)
            # The optimizer repeats without a read in between, as in a second update on one batch. No read has begun
            # the next step, so begin it here.
            if self._rank.is_heartbeat_ahead and optimizer in self._round:
                self._begin_next_step()
        self._running.append(weakref.ref(optimizer))

    def after_step(self, optimizer: Any) -> None:
        """Note that `optimizer.step()` has returned, and count a step if this completes one."""
        if self.ignore_steps:
            return
        self.step_call_count += 1
        # If GradScaler has skipped the update, this is called without a `before_step`. The step counts all the same.
        if not self._running:
            self._training.before_update(optimizer)
        self._unwind(optimizer)
        # An inner optimizer has returned, and the outer one is still running.
        if self._running:
            return
        if self._in_empty_step:
            self._in_empty_step = False
            return

        self._rank.update_count += 1
        source = self._training.source
        if source is StepSource.SESSION:
            self._round.add(optimizer)  # to know which model is in training
        else:
            self._rank.report_progress()
        if self.is_evaluating:
            self.end_evaluation()
        if source is StepSource.OPTIMIZERS:
            self._count(optimizer)

    def _unwind(self, optimizer: Any) -> None:
        """Pop `optimizer` and the optimizers nested in it from the stack of running steps."""
        outer = []
        for reference in self._running:
            running = reference()
            if running is optimizer:
                break
            if running is not None:
                outer.append(reference)
        self._running = outer

    def may_complete_step(self, optimizer: Any) -> bool:
        """Return whether this optimizer's update begins a round, because it repeats or the round is still empty.

        That is false for a GAN's G, whose step was counted at D. If another source counts the steps, it is always true.
        """
        return optimizer in self._round or not self._is_source or not self._round

    def _count(self, optimizer: Any) -> None:
        """Count a step if this update begins a round. Otherwise only add the optimizer to the current round."""
        if not self.may_complete_step(optimizer):
            self._round.add(optimizer)
            return
        # Begin a new round. A round of one already holds just this optimizer, and can stay.
        if len(self._round) != 1:
            # Replace the set instead of clearing it. Another thread takes an empty round for the end of the training.
            self._round = weakref.WeakSet([optimizer])

        self._training.count_step(self._training.step + 1)
        if not self._batch_read:  # no batch read will mark the start of the next step
            self._begin_next_step()
            return

        self._batch_read = False
        step = self._training.step
        # A marker in the script's output says which step the following lines belong to. It is normally written when a
        # read begins the step. If none has, as in the first step, write it now.
        if self._output_step < step:
            self._output_step = step
            self._rank.mark_step(step, None, time.time())
        self._rank.announce_step(step + 1)

    def _begin_next_step(self) -> None:
        self._output_step = self._training.step + 1
        self._training.begin_step(self._output_step)

    # Steps that were taken elsewhere

    def follow_resume(self, resume: ResumeStatus) -> None:
        """Allow for the empty step with which a script may create the optimizer's state before it loads."""
        self._empty_steps.resume = resume

    def continue_from(self, done: int, *, after_warm_up: bool = False) -> None:
        """Go on counting from `done`, the step of the checkpoint that the script has loaded.

        Normally that is allowed only before the first step. `after_warm_up` means that the script has taken some steps
        before its load. The count may then jump forward, but never back.
        """
        step = self._training.step
        can_adopt = done >= step if after_warm_up else not step
        if done and can_adopt and self._is_source:
            # Batches that have been read already now belong to the step after the checkpoint's.
            if self._rank.batch_record is not None:
                self._rank.batch_record.renumber(step + 1, done + 1)
            self._rank.part(StepData).resume_at(done + 1)
            self._training.continue_after(done)
            self._rank.note(RankEventKind.SESSION, resumed_step=done, total_steps=None)

    def catch_up(self, done: int) -> None:
        """Adopt the count of the ranks that have trained on while this one had no data, as with uneven inputs."""
        if done <= self._training.step:
            return
        self._training.skip_to(done)
        if self._rank.is_heartbeat_ahead:
            self._rank.announce_step(done + 1)
        else:
            self._begin_next_step()

    # The end of an evaluation, and of the training

    def end_evaluation(self) -> None:
        """Leave the phase that `model.eval()` has entered, if any."""
        if self.is_evaluating:
            self.is_evaluating = False
            self.evaluation_count += 1
            self._rank.enter_phase(Phase.STEP)

    def training_ended(self) -> bool:
        """Return whether steps were done, but no optimizer or framework loop remains.

        `_round` holds the optimizers weakly, so it becomes empty when the script frees them.
        """
        return self._training.step > 0 and self._is_source and not self._round

    def poll(self, at_boundary: bool) -> None:
        """Leave the phase of the steps once the script has freed its optimizers, so that no further step is expected.

        zrun's background thread calls this periodically. The training thread calls it too, with `at_boundary`, and
        those calls are ignored.
        """
        heartbeat = self._rank.heartbeat
        if at_boundary or heartbeat is None:
            return
        if self._rank.has_script_ended or self.guard.disabled:  # steps are no longer counted
            return
        if not self.training_ended():
            return

        phase, _ = heartbeat.phase
        # A last evaluation is left too, because no `model.train()` will follow to end it.
        if phase is Phase.STEP or (self.is_evaluating and phase is Phase.EVAL):
            self.is_evaluating = False
            heartbeat.enter_phase(Phase.OWN, AFTER_TRAINING)

    # The optimizers that train

    def once_per_step_optimizers(self) -> list[Any]:
        """Return the optimizers that step once in each step."""
        return list(self._round)

    def parameters_per_optimizer(self) -> Iterator[list[Any]]:
        """Yield the parameters of each optimizer that has stepped."""
        for optimizer in self.once_per_step_optimizers():
            groups = getattr(optimizer, "param_groups", ())
            yield [parameter for group in groups for parameter in group.get("params", ())]


def is_capturing() -> bool:
    """Return whether a CUDA graph is being captured, which a wait for the device would break."""
    cuda = getattr(sys.modules.get("torch"), "cuda", None)
    return bool(cuda is not None and cuda.is_initialized() and cuda.is_current_stream_capturing())


def optimizer_steps_of(rank: RankContext) -> OptimizerSteps:
    """Return the rank's one OptimizerSteps."""
    return rank.part(OptimizerSteps)


def install(patches: Patches, rank: RankContext) -> None:
    """Count the steps of all optimizers, also of existing ones."""
    steps = optimizer_steps_of(rank)
    report_progress = Guard("progress reporting", rank.warn).wrap(rank.report_progress)

    def after_step(optimizer: Any) -> None:
        try:
            if not steps.guard.disabled:
                steps.after_step(optimizer)
        except Exception as error:
            if not steps.guard.absorbs(error):
                raise
        if steps.guard.disabled:  # without progress, the watchdog would end a healthy job
            report_progress()

    # Both have their guards already, and the second must go on after an error.
    patches.on_step(BEFORE_STEP, steps.guard.wrap(steps.before_step), optional=False)
    patches.on_step(AFTER_STEP, after_step, optional=False)
    rank.pollers.append(steps.poll)
