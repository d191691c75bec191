"""Records a loop's loss from the scalars that it calls `backward()` on, unless it reports a loss itself.

Those of a Session are still checked for NaN then, because it may report as rarely as once per epoch.

The value of an update is the sum of those scalars since the previous update, which is what its gradient belongs to.
For a loop that divides by the number of its accumulation steps, that is the mean loss.

A backward pass that is part of a compiled graph or a CUDA graph runs no Python, and is not recorded.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import torch

from zrun.core.diagnosis.device_errors import device_error_code
from zrun.core.errors import message_of
from zrun.core.guard import Guard
from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches
from zrun.core.hooks.table import Kind
from zrun.core.ipc.heartbeat import Phase
from zrun.formats.metrics.losses import BACKWARD_LOSS
from zrun.watch.pytorch.loss_scaling import LossScaling, is_loss
from zrun.watch.pytorch.loss_sums import LossSums, SessionLosses
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.metrics import recorder_of
from zrun.watch.rank.reports import Reports
from zrun.watch.steps import missing_optimizer
from zrun.watch.steps.optimizers import is_capturing, optimizer_steps_of
from zrun.watch.steps.training import StepSource, training_of

_WRITE_AFTER_S: Final = 0.5
"""How long values may wait before they are written. A rank that is killed loses those that are waiting."""


class BackwardLoss:
    """Turns backward passes into one value per update.

    A device's scalar goes into the queue `_reports` as a copy, and each update adds an empty report as a sentinel. The
    queue delivers them in order once the device has computed them, and the sum is formed on the host. So the host
    never waits, and no tensor of the script is kept beyond its update.

    For example, two micro-batches queue 0.4 and 0.3, and step 7 ends with its sentinel. LossSums records 0.7 for it.
    """

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._training = training_of(rank)
        self._steps = optimizer_steps_of(rank)
        self._recorder = recorder_of(rank)
        self._guard = Guard("recording the loss", rank.warn)
        self._sums = LossSums(rank)
        self._reports = Reports(self._sums.deliver)
        self._recorder.loss_flushes.append(partial(self._reports.flush, wait=True))

        self.scaling = LossScaling(self._is_recording)
        """Maps a loss that was multiplied by a loss scale, as by GradScaler, back to the unscaled one."""
        self.backward_count = 0
        """The backward passes of a plain loop's training. It stays 0 while the feature is off."""
        self.last_unscaled_loss: torch.Tensor | None = None
        """None once its update is done."""
        self.listener: Callable[[torch.Tensor], None] | None = None
        """While it is set, it gets each unscaled loss. A Session sets it for some steps."""
        self._follows_session = False
        """A Session's loop is running."""
        self._sums_over_steps = False
        """The Session's updates can be seen, so the sum stays open over the steps that only accumulate gradients."""
        self._backward_step = 0
        """The Session's newest step that has had a loss."""

        self._in_backward = False
        # Updates are numbered by the count of finished `optimizer.step()` calls. After six such calls, the next
        # backward passes and the `optimizer.step()` that applies them all belong to update 6.
        self._summed_update: int | None = None
        """The update whose sum is open: it has scalars in the queue, but no sentinel yet."""
        self._entered_update: int | None = None
        """The update whose `optimizer.step()` has begun most recently."""

    def follow_session(self, session: SessionLosses, *, sees_updates: bool) -> None:
        self._follows_session = True
        self._sums_over_steps = sees_updates
        self._backward_step = 0
        self._sums.session = session  # kept after the loop, since the device may deliver its last losses later

    def leave_session(self) -> None:
        """Stop recording, and drop the open sum."""
        self._follows_session = False
        self._sums_over_steps = False
        if self._summed_update is not None:
            self._guarded(self._end_update, 0)

    def is_training_finite(self, step: int) -> bool:
        # A script that skips `backward()` for every NaN has stalled, although its last recorded loss is finite.
        if self._guard.disabled or self._backward_step < step or is_capturing():
            return False
        self._reports.flush(wait=True)
        return self._sums.is_training_finite(step)

    # The hooks

    def backward(self, by_deepspeed: bool, /, *args: Any, **kwargs: Any) -> Observation:
        """Observe `torch.autograd.backward`, or DeepSpeed's `backward`."""
        if self._in_backward:  # a nested call, by activation checkpointing or by DeepSpeed's `backward`
            return
        self._in_backward = True
        result, error = yield
        self._in_backward = False

        # A framework reports the loss itself. `_is_recording` tests this too, but would cost calls in each step.
        is_wanted = self._training.source is StepSource.OPTIMIZERS or self._follows_session or self.listener is not None
        if error is not None or not is_wanted:
            return
        if by_deepspeed:
            # DeepSpeed returns the loss divided for accumulation, but without the loss scale. So the result is
            # registered as its own unscaled value.
            self._guarded(self.scaling.record_scaled_loss, result, result)
            self._guarded(self._add, result)
        else:
            self._guarded(self._add, args[0] if args else kwargs.get("tensors"))

    def scale(self, _scaler: Any, /, *args: Any, **kwargs: Any) -> Observation:
        """Observe a method that returns a loss times the loss scale."""
        scaled, error = yield
        if error is None:
            # The loss is the first argument, by position or by keyword.
            self._guarded(self.scaling.record_scaled_loss, scaled, next(iter((*args, *kwargs.values())), None))

    def create_scaler(self, scaler: Any, /, *_: Any, **__: Any) -> Observation:
        """Observe the constructor of GradScaler, because a call of `scale` in compiled code is not seen."""
        _result, error = yield
        if error is None:
            self._guarded(self.scaling.scalers.add, scaler)

    def begin_update(self, _optimizer: object) -> None:
        self._entered_update = self._steps.step_call_count

    def end_step(self, step: int) -> None:
        only_accumulates = self._sums_over_steps and self._summed_update == self._steps.step_call_count
        if self._summed_update is not None and not only_accumulates:
            self._guarded(self._end_update, step)

    def poll(self, at_boundary: bool) -> None:
        """Move the values on: from the queue to the recorder of metrics, and from the recorder to its file.

        The training thread does the first, `at_boundary` of a step or phase. The watcher's thread does the second, so
        that training does not wait for a write. Once the script has ended, nothing is held back.
        """
        if self._rank.has_script_ended:
            if at_boundary:
                self._guarded(self._flush)
            self._recorder.flush(older_than_s=0.0)
        elif not at_boundary:
            self._recorder.flush(older_than_s=_WRITE_AFTER_S)
        elif self._reports.is_pending:
            self._guarded(self._flush)

    # Collecting the scalars

    def _guarded(self, action: Callable[..., object], *args: Any) -> None:
        """Run `action`, unless this is a fork of the rank. An error switches the feature off, with a warning."""
        if self._guard.disabled or self._rank.is_forked_child:
            return
        try:
            action(*args)
        except Exception as error:
            # A device error is no fault of this feature. It is dropped, because the script's next call raises it again.
            is_of_device = isinstance(error, RuntimeError) and device_error_code(message_of(error)) is not None
            if not (is_of_device or self._guard.absorbs(error)):
                raise

    def _is_recording(self) -> bool:
        """Whether the loss is wanted, and the loop is not evaluating, being traced or capturing a CUDA graph."""
        is_wanted = self._training.source is StepSource.OPTIMIZERS or self._follows_session or self.listener is not None
        if not is_wanted or not self._training.in_training_thread():
            return False
        is_traced = torch._C._len_torch_dispatch_stack() > 0  # noqa: SLF001 - no public name
        return self._rank.phase()[0] is not Phase.EVAL and not is_traced and not is_capturing()

    def _add(self, roots: Any) -> None:
        """Queue the scalars of one backward pass. `roots` is what the script has called `backward()` on."""
        if not self._is_recording():
            return
        if not isinstance(roots, list | tuple):
            roots = (roots,)
        if self.listener is not None:
            for scalars in map(self.scaling.describe, filter(is_loss, roots)):
                if BACKWARD_LOSS in scalars:
                    self.listener(scalars[BACKWARD_LOSS].detach())

        if self._training.source is StepSource.OPTIMIZERS:
            self._sums.session = None
            self.backward_count += 1
            if not self._training.step:
                # Many backward passes without a step suggest an optimizer that zrun cannot see.
                missing_optimizer.check(self._rank, self.backward_count)
        elif not self._follows_session:
            return

        if self._summed_update is not None:
            self._end_uncounted_update()

        # A backward pass inside `optimizer.step()` comes from its closure. L-BFGS calls that many times in an update,
        # and only the first loss counts. GradScaler does not support closures, so it rules this case out.
        update = self._steps.step_call_count
        is_inside_update = self._entered_update == update
        in_closure = is_inside_update and not self.scaling.is_in_use()
        if in_closure and self._summed_update is not None:
            return

        for root in roots:
            # A root that is no scalar, as in `activations.backward(gradient)`, adds nothing to the recorded loss.
            if is_loss(root):
                # `scalars` maps names to values. It has the key BACKWARD_LOSS if the unscaled loss is known.
                scalars = self.scaling.describe(root)
                self.last_unscaled_loss = scalars[BACKWARD_LOSS].detach() if BACKWARD_LOSS in scalars else None
                # The step is given as 0, because only the sentinel carries it.
                self._reports.submit(0, scalars)
                self._summed_update = update
                self._backward_step = self._training.step + 1  # a Session's step is counted only at its end

    def _end_uncounted_update(self) -> None:
        """End the open sum if its update is over, but has not led to `end_step`.

        A GAN updates two optimizers in each step, and only one of them counts the steps.
        """
        if self._summed_update is not None and self._summed_update != self._steps.step_call_count:
            # A plain loop's step is counted at its first update, and a Session's only at its end.
            self._end_update(self._training.step + 1 if self._follows_session else self._training.step)

    def _end_update(self, step: int) -> None:
        self._summed_update = None
        self._entered_update = None
        self.scaling.scaled_losses.clear()
        self.last_unscaled_loss = None
        self._reports.submit(step, {})  # the sentinel

    def _flush(self) -> None:
        if is_capturing():  # asking the device for the values would invalidate the script's CUDA graph
            return
        if self._rank.has_script_ended:
            self._end_uncounted_update()
            self._reports.flush(wait=True)
        elif self._training.in_training_thread():
            self._reports.flush(wait=False)


_installed: list[BackwardLoss] = []
"""Holds the rank's BackwardLoss, once the feature is installed."""


def latest_loss() -> torch.Tensor | None:
    """Return the scalar of the last backward pass, if a plain loop has made one for the coming update."""
    return _installed[0].last_unscaled_loss if _installed else None


def listen_for_losses(listener: Callable[[torch.Tensor], None] | None) -> None:
    """Pass the loss of each backward pass to `listener`, until the next call."""
    for loss in _installed:
        loss.listener = listener
        loss.scaling.scaled_losses.clear()


def record_for_session(session: SessionLosses, *, sees_updates: bool) -> None:
    """Record a Session's loss from now on. Unless zrun `sees_updates`, each step counts as one update."""
    for loss in _installed:
        loss.follow_session(session, sees_updates=sees_updates)


def is_training_finite(step: int) -> bool:
    """Whether a Session's `step` has had a finite loss of `backward()`, and the weights are finite. This waits."""
    return any(loss.is_training_finite(step) for loss in _installed)


def stop_recording_for_session() -> None:
    for loss in _installed:
        loss.leave_session()


def used_scalers() -> list[Any]:
    """Return the live GradScalers that have scaled a loss."""
    return _installed[0].scaling.used_scalers() if _installed else []


def install(patches: Patches, rank: RankContext) -> None:
    loss = rank.part(BackwardLoss)
    _installed[:] = [loss]
    patches.observe("autograd.backward", partial(loss.backward, False))
    patches.observe("amp.GradScaler.__init__", loss.create_scaler)
    patches.observe("amp.GradScaler.scale", loss.scale)
    training_of(rank).update_listeners.append(loss.begin_update)
    rank.step_listeners.append(loss.end_step)
    rank.pollers.append(loss.poll)


def install_scaling(patches: Patches, _rank: RankContext) -> None:
    """Follow another library's loss scaling, in its methods `scale` and `backward`."""
    if not _installed:  # the recording of the loss is switched off
        return
    loss = _installed[0]
    for target in patches.targets(Kind.WRAPPER):
        patches.observe(target, loss.scale if target.endswith(".scale") else partial(loss.backward, True))
