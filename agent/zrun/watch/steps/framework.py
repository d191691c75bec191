"""The source of steps for a library's adapter, which knows the library's loop and its step number."""

import time
from typing import Any

from zrun.core.field_effects import Script
from zrun.core.guard import Guard
from zrun.core.ipc.events import RankEventKind
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.observers import DeviceProgress
from zrun.watch.rank.script_kinds import script_kinds_of
from zrun.watch.steps.training import StepSource, training_of


class FrameworkSteps:
    """Passes a framework's events to the Training, in the job's step numbers.

    `Training` is the rank's one step counter. A Session counts the steps itself, and these events then count none.

    A framework counts from 0 in each `train()` or `fit()`, but the job's count goes on. If a first call has taken 100
    steps, step 1 of the second is the job's step 101. The adapter calls:

        on_train_begin
          on_step_begin, on_batches_read    before a step computes; either may begin it
          on_step_end                       after the update
          on_safe_point                     after the framework has logged, evaluated and saved
        on_loop_left, on_train_end
    """

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._training = training_of(rank)
        self._offset = 0
        """The job's step number minus the framework's."""
        self._begun_step = 0
        """The step that has last begun, as the framework counts."""
        self._device_steps: DeviceProgress | None = None
        self.has_begun = False
        """Whether a framework has entered its loop in this process."""
        self.guard: Guard | None = None
        """That of the feature which reports the events. Once it is disabled, the starts of steps go unreported."""

    @property
    def _is_source(self) -> bool:
        """Whether the framework's events count the steps now. They do not outside its loop, or under a Session."""
        return self._training.source is StepSource.FRAMEWORK

    def on_train_begin(self, done: int, total: int | None, kind: Script = Script.TRAINER) -> None:
        """Record that a framework of this `kind` enters its loop after `done` of `total` steps."""
        script_kinds_of(self._rank).add(kind)
        self.has_begun = True
        if self._training.uses_session:
            return
        self._offset = max(0, self._training.step - done)
        self._begun_step = 0
        job_done = done + self._offset
        job_total = total + self._offset if total else None
        if job_total and self._rank.heartbeat is not None:
            self._rank.heartbeat.set_total(job_total)
        # Despite its name, this event tells the agent of any loop's start.
        self._rank.note(RankEventKind.SESSION, resumed_step=job_done, total_steps=job_total)
        self._training.begin(StepSource.FRAMEWORK, job_done)
        self._device_steps = None

    def follow_device(self, model: Any) -> None:
        """Track which steps the model's GPU has finished. Call it after `on_train_begin`."""
        import torch

        from zrun.watch.rank.device_steps import DeviceSteps

        heartbeat = self._rank.heartbeat
        if self._is_source and heartbeat is not None and torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            # No step is synchronized here, because the adapters do that around their forward and backward passes.
            self._device_steps = DeviceSteps(model, self._training.step, (), self._rank.warn, heartbeat.set_device_step)

    def on_step_begin(self, step: int) -> None:
        """Begin `step`, or another micro-batch of it."""
        # Tell the listeners that the weights will change. The argument is the optimizer, which is not known here.
        self._training.before_update(None)
        if not self._is_source:
            return
        if step == self._begun_step:
            self._rank.report_progress()  # shows the watchdog that the rank is alive, without counting a step
        else:
            self._begun_step = step
            self._training.begin_step(step + self._offset, began_at=time.monotonic())
            if self._device_steps is not None:
                self._device_steps.begin_step(step + self._offset)

    def on_batches_read(self, step: int) -> None:
        """Begin `step`, unless `on_step_begin` has already done so before the batches were read."""
        if self._is_source and step == self._begun_step:
            self._rank.report_progress()
        else:
            self.on_step_begin(step)

    def would_count_step(self, step: int) -> bool:
        """Return whether `on_step_end(step)` would count a step."""
        return self._is_source and step + self._offset > self._training.step

    def on_step_end(self, step: int) -> None:
        """Record that `step` steps are complete. The number stays the same while gradients accumulate."""
        if self.would_count_step(step):
            if self._device_steps is not None:
                self._device_steps.end_step(step + self._offset)
            self._training.count_step(step + self._offset)
        elif self._is_source:
            self._rank.report_progress()

    def on_safe_point(self, step: int, *, last: bool = False) -> None:
        """Let the savers act on the completed `step`. See `Training.end_step`. Collective."""
        if self.would_count_step(step):
            self.on_step_end(step)
        if not self._training.uses_session:
            self._training.end_step(last=last)

    def on_loop_left(self) -> None:
        """Record that the framework takes no further step. It may still gather metrics before `on_train_end`."""
        if self._is_source:
            self._training.leave_loop()

    def on_train_end(self) -> None:
        """Record that the framework has left its loop."""
        if self._is_source:
            self._training.end()


def framework_steps_of(rank: RankContext) -> FrameworkSteps:
    """Return the rank's source for frameworks."""
    return rank.part(FrameworkSteps)
