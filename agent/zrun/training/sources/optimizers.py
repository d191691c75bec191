"""Counts the steps of scripts that do not use Session, so that the watchdog works for any script.

A framework reports its own steps through zrun.integrations. Otherwise optimizer steps are counted. Only outermost calls
count, because ZeroRedundancyOptimizer steps an inner optimizer. With several optimizers, the one that steps most often
defines the step. An empty step before the first real one, which only creates the optimizer's state, does not count.
"""

import contextlib
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any, Final

from zrun.core.hooks.patches import Patches
from zrun.core.hooks.table import AFTER_STEP, BEFORE_STEP
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Phase
from zrun.worker.guard import Guard
from zrun.worker.rank.context import RankContext

AFTER_TRAINING: Final = "after training"
"""The phase after a framework has left its loop or all optimizers were freed. It may last long."""
_OUTSIDE: Final = {Phase.BOOT, Phase.SETUP, Phase.FIRST_STEP, Phase.OWN}
"""Phases that a completed step ends. One completed within an evaluation or a save is part of it."""

_NOT_TRAINING: Final = {Phase.EVAL, Phase.SAVE}
"""Phases whose batches are not training batches."""


class StepCounter:
    """Counts this process's steps. The count only increases, even across several trainings in one script."""

    def __init__(self, rank: RankContext) -> None:
        self.calls = 0
        """The number of optimizer.step() calls, including nested ones."""
        self.evaluating = False
        """Phase EVAL was entered by model.eval(), and ends when training continues."""
        self.ignore_steps = False
        """Ignore optimizer steps, because they are not training."""
        self.guard = Guard("step counter", rank.warn)
        self.on_first_step: list[Callable[[], object]] = []
        """Called once, in the training thread, when the first step of this process is complete."""
        self.before_training: list[Callable[[Any], object]] = []
        """Called with each outermost optimizer before its update, and with None when a framework begins a step."""
        self.awaits_load: Callable[[], bool] = bool
        """Whether an earlier attempt has left a checkpoint that the script has not read yet."""
        self.rank = rank
        self._tried: weakref.WeakSet[Any] = weakref.WeakSet()
        self._empty = False
        self._inside: list[weakref.ref[Any]] = []
        self._round: weakref.WeakSet[Any] = weakref.WeakSet()
        self._step = 0
        self._marked = 0
        """The step to which the script's output belongs."""
        self._batch_read = False
        """A batch was read for the current step."""
        self._warm = False
        """The start time of the current step is known."""
        self._framework_reports = False
        self._offset = 0
        self._began_at = time.monotonic()
        self._thread = threading.get_ident()

    @property
    def step(self) -> int:
        """The number of completed steps."""
        return self._step

    @property
    def framework_reports(self) -> bool:
        """Whether the steps come from a framework's loop, and not from the optimizers."""
        return self._framework_reports

    def in_training_thread(self) -> bool:
        """Return whether the caller is the main or training thread of a monitored script that is still running."""
        ours = threading.get_ident() in (self._thread, threading.main_thread().ident)
        return ours and self.rank.heartbeat is not None and not self.rank.over

    def left(self) -> bool:
        """Return whether training has ended: steps were done, but no optimizer or framework loop remains."""
        return self._step > 0 and not self._framework_reports and not self.rank.session and not self._round

    def poll(self, at_boundary: bool) -> None:
        """Detect the end of a training loop, which often frees its optimizer."""
        heartbeat = self.rank.heartbeat
        if at_boundary or heartbeat is None or self.rank.over or self.guard.disabled or not self.left():
            return
        phase, _ = heartbeat.phase()
        if phase is Phase.STEP or (self.evaluating and phase is Phase.EVAL):  # no train() will end it
            self.evaluating = False
            heartbeat.enter_phase(Phase.OWN, AFTER_TRAINING)

    # Steps counted from optimizers

    def before(self, optimizer: Any) -> None:
        if self.ignore_steps:
            return
        self._unwind(optimizer)  # if its last step raised, its end was never seen
        if not self._inside:
            self._empty = self._is_empty(optimizer)
            if not self._empty:
                self._before_training(optimizer)
        if self.rank.ahead and not self._inside and optimizer in self._round:
            self._begin(self._step + 1)
        self._inside.append(weakref.ref(optimizer))

    def after(self, optimizer: Any) -> None:
        if self.ignore_steps:
            return
        self.calls += 1
        if not self._inside:  # GradScaler has skipped the update
            self._before_training(optimizer)
        self._unwind(optimizer)
        if self._inside or self._empty:
            self._empty &= bool(self._inside)
            return
        if self.rank.session:
            self._round.add(optimizer)  # to know which model is in training
            self.end_evaluation()
            return
        self.rank.progressed()
        self.end_evaluation()
        if not self._framework_reports:
            self._count(optimizer)

    def _is_empty(self, optimizer: Any) -> bool:
        """A warm-up starts at a rate of 0 too, but has gradients. Only an optimizer's first step can be empty."""
        if self._step or self._framework_reports or self.rank.session or optimizer in self._tried:
            return False
        self._tried.add(optimizer)
        with contextlib.suppress(Exception):  # an unusual optimizer or tensor
            groups = optimizer.param_groups
            gradients = [one.grad for group in groups for one in group["params"] if one.grad is not None]
            if not is_capturing() and (self.awaits_load() or (gradients and not any(one["lr"] for one in groups))):
                return not any(getattr(one, "_local_tensor", one).any() for one in gradients)
        return False

    def _before_training(self, optimizer: Any) -> None:
        for listener in self.before_training:
            listener(optimizer)

    def continue_from(self, done: int, *, after_warm_up: bool = False) -> None:
        """Adopt the count of the checkpoint that the script has loaded, before its first step or `after_warm_up`."""
        begins = done >= self._step if after_warm_up else not self._step
        if done and begins and not (self._framework_reports or self.rank.session):
            if self.rank.batch_record is not None:
                self.rank.batch_record.renumber(self._step + 1, done + 1)
            self._step = done
            self.rank.note(RankEventKind.SESSION, resumed_step=done, total_steps=None)

    def end_evaluation(self) -> None:
        if self.evaluating:
            self.evaluating = False
            self.rank.enter_phase(Phase.STEP)

    def _unwind(self, optimizer: Any) -> None:
        """Pop `optimizer` and the optimizers nested in it from the stack of running steps."""
        alive = [inside for inside in self._inside if inside() is not None]
        at = next((index for index, inside in enumerate(alive) if inside() is optimizer), len(alive))
        self._inside = alive[:at]

    def _count(self, optimizer: Any) -> None:
        """Count a step when an optimizer repeats: each live optimizer steps once per round."""
        self._thread = threading.get_ident()
        if self._round and optimizer not in self._round:
            self._round.add(optimizer)
            return
        self._round = weakref.WeakSet([optimizer])  # atomic: the watcher checks whether it is empty
        self._complete(self._step + 1)
        batch_read, self._batch_read = self._batch_read, False
        if not batch_read:  # no batch read will mark the start of the next step
            self._begin(self._step + 1)
            return
        if self._marked < self._step:
            self._marked = self._step
            self.rank.mark_step(self._step, None, time.time())
        self.rank.announce_step(self._step + 1)

    def reads(self) -> None:
        """Begin the next step, because the training thread is about to read a batch."""
        if self._framework_reports or self.rank.phase()[0] in _NOT_TRAINING:
            return
        self._batch_read = True
        if self.rank.ahead:
            self._begin(self._step + 1)

    def _begin(self, step: int) -> None:
        self._marked = step
        self.rank.begin_step(step, None, time.time())

    def stepping(self) -> list[Any]:
        """The optimizers that step once in each step."""
        return list(self._round)

    def optimized(self) -> Iterator[list[Any]]:
        """The parameters of each optimizer that has stepped."""
        for optimizer in self.stepping():
            groups = getattr(optimizer, "param_groups", ())
            yield [parameter for group in groups for parameter in group.get("params", ())]

    # Steps reported by a framework

    def skip_to(self, step: int) -> int:
        """Before `training`: count at least `step` steps of the job as done. Return the count."""
        self._step = max(self._step, step)
        return self._step

    def training(self, done: int, total: int | None) -> None:
        """Record that a framework enters its loop after `done` of `total` steps, and now reports the steps."""
        if self.rank.session:
            return
        self._framework_reports, self.rank.ahead = True, False
        self._thread = threading.get_ident()
        self._offset = max(0, self._step - done)  # a second training continues the count
        self._step = done + self._offset
        self._warm = False
        whole = total + self._offset if total else None
        if whole and self.rank.heartbeat is not None:
            self.rank.heartbeat.set_total(whole)
        self.rank.note(RankEventKind.SESSION, resumed_step=self._step, total_steps=whole)
        self.rank.enter_phase(Phase.FIRST_STEP)

    def begun(self, step: int) -> None:
        self._before_training(None)
        if self._framework_reports and not self.rank.session:
            self._began_at = time.monotonic()
            self._warm = True
            self.rank.begin_step(step + self._offset, None, time.time())

    def completed(self, step: int) -> None:
        if not self._framework_reports or self.rank.session:
            return
        if step + self._offset > self._step:
            self._complete(step + self._offset)
        else:  # gradient accumulation
            self.rank.progressed()

    def trained(self) -> None:
        """The framework has left its loop."""
        if self._framework_reports and not self.rank.session:
            self._framework_reports = False
            self.rank.enter_phase(Phase.OWN, AFTER_TRAINING)

    def _complete(self, step: int) -> None:
        now = time.monotonic()
        if self.rank.phase()[0] in _OUTSIDE:
            self.rank.enter_phase(Phase.STEP)
        self.rank.complete_step(step, now - self._began_at if self._warm else 0.0)
        self._step = step
        self._warm = True
        self._began_at = now
        while self.on_first_step:
            self.on_first_step.pop()()


def is_capturing() -> bool:
    """Waiting for the device would break the capture of a CUDA graph."""
    cuda = getattr(sys.modules.get("torch"), "cuda", None)
    return bool(cuda is not None and cuda.is_initialized() and cuda.is_current_stream_capturing())


_counter: list[StepCounter] = []


def counter_of(rank: RankContext) -> StepCounter:
    """Return the rank's counter, which the optimizer hooks and the frameworks share."""
    if rank.child and _counter and _counter[0].rank.spawned:  # a hook that a forked worker has inherited
        return _counter[0] if _counter[0].rank is rank else StepCounter(rank)
    if not _counter or _counter[0].rank is not rank:
        _counter[:] = [StepCounter(rank)]
    return _counter[0]


def install(patches: Patches, rank: RankContext) -> None:
    """Count the steps of all optimizers, also of existing ones."""
    count = counter_of(rank)
    after = count.guard.wrap(count.after)
    progressed = Guard("progress reporting", rank.warn).wrap(rank.progressed)

    def after_step(optimizer: Any) -> None:
        after(optimizer)
        if count.guard.disabled:  # without progress, the watchdog would end a healthy job
            progressed()

    patches.on_step(BEFORE_STEP, count.guard.wrap(count.before))
    patches.on_step(AFTER_STEP, after_step)
    rank.pollers.append(count.poll)
