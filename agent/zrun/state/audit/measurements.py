"""Measures some steps of a Session, so that an attempt that repeats them after a resume can compare.

Say that attempt 1 saves step 100 and fails in step 105. Attempt 2 runs step 101 again, and should have the same batch,
model input, loss and learning rates. A difference shows that the resume is not exact.

Measuring takes time, so fast steps are measured only once a second, and where a resume is likely to begin.
"""

import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Final

from zrun.core.diagnosis.risks import ONLY_REPORTED
from zrun.core.guard import Guard
from zrun.core.host.storage_thread import StorageThread
from zrun.formats.step_records import Part, StepRecord
from zrun.restart.verify.loop_measures import measure_grad_scaler
from zrun.restart.verify.repeated_steps import STEPS
from zrun.restart.verify.results import FoundRisk
from zrun.restart.verify.step_recorder import StepRecorder
from zrun.restart.verify.verification import verifier_of
from zrun.state.audit.inputs import Inputs
from zrun.state.audit.session_steps import BACKWARD_LOSSES, SessionSteps
from zrun.state.components.train_state import TrainState
from zrun.watch.objects.digests import sampled_digest
from zrun.watch.pytorch.backward_loss import listen_for_losses
from zrun.watch.rank.context import RankContext

_FIRST_STEPS: Final = 32
_STEPS_AFTER_SCAN: Final = 2
_MEASURE_EVERY_S: Final = 1.0


class StepMeasurements:
    """For each step, call `step_begun`, `reported` if the script reports metrics, `step_computed` and `step_done`.

    `step` is the one that this attempt has resumed from. `add_risk` gets each difference from the previous attempt.
    """

    def __init__(
        self,
        context: RankContext,
        train_state: TrainState,
        step: int,
        guard: Guard,
        add_risk: Callable[[FoundRisk], None],
    ) -> None:
        self._context = context
        self._train_state = train_state
        self._resumed_step = step
        self._guard = guard
        self._add_risk = add_risk

        self._measured_steps: deque[int] = deque([step], maxlen=_FIRST_STEPS)
        """The latest steps that were chosen for measuring."""
        self._measured_at = 0.0
        self._on_device = any(not parameter.is_cpu for parameter in train_state.parameters().values())

        # The recorder stores each measurement for the next attempt. It also passes it to `_compare`, where `_repeats`
        # checks it against the previous attempt's.
        self._recorder = StepRecorder(context, StorageThread())
        self._recorder.listener = self._compare
        self._repeats = SessionSteps(
            context, step, self._earlier_records(), train_state.loader, on_device=self._on_device
        )
        self._reported_step = step
        """The latest step whose loss was recorded."""
        self._backward_names: list[str] = []
        """The names that are left for the losses of this step's backward passes."""

        # `Inputs` samples the arguments of a step's first forward pass. Modules that are only extra state are left out.
        models = [model for name, model in train_state.models.items() if not name.startswith("extra:")]
        self._inputs = Inputs(models, self._record_input, self._guard)

    def _earlier_records(self) -> dict[int, StepRecord]:
        """Return what the previous attempt has measured in the steps that this one repeats."""
        records = self._guard.wrap(self._recorder.read)(self._context.attempt - 1, self._resumed_step) or {}
        if verifier_of(self._context).has_other_steps:
            return {}  # the global batch has changed
        for record in records.values():
            # Compare the loss scaler in the first step only. Later, mere rounding may have caused an overflow.
            if record.step > self._resumed_step + 1:
                record.parts.pop(Part.SCALER, None)
        return records

    def step_begun(self, step: int, batch: Any, steps_since_scan: int) -> None:
        """Decide whether to measure this step, and if so begin with its batch."""
        now = time.monotonic()
        # A resume continues from a save: the one that this attempt began with, or a later one. The audit scans the
        # state at each save, so `steps_since_scan` is small just after one.
        is_likely_repeated = step - self._resumed_step <= _FIRST_STEPS or steps_since_scan < _STEPS_AFTER_SCAN
        if is_likely_repeated or now - self._measured_at >= _MEASURE_EVERY_S:
            self._measured_steps.append(step)
            self._measured_at = now
            if self._train_state.loader is not None:
                self._recorder.add(step, {Part.SAMPLES: {"batch": sampled_digest(batch)}})
            self._inputs.step_begun(step)
            self._backward_names = list(BACKWARD_LOSSES)
            listen_for_losses(self._guard.wrap(self._record_backward))
        elif self._train_state.loader is None and not self._on_device:
            # Without zrun's Loader, nothing else checks the script's data, and a CPU job can resume at any step. So
            # the model's input is measured in all other steps too.
            self._inputs.step_begun(step)

    def reported(self, step: int, metrics: Mapping[str, Any]) -> None:
        """Record the loss that the script has reported for `step`, which may be an earlier one."""
        if step <= self._reported_step or step not in self._measured_steps:
            return  # this step or a later one has its loss already, or it was not chosen for measuring
        if isinstance(loss := metrics.get("loss"), float):
            self._reported_step = step
            self._recorder.add(step, {Part.LOSSES: {"loss": loss}})

    def step_computed(self, step: int, new_updates: int) -> None:
        """Stop recording losses. `new_updates` counts those since the resume."""
        if step == self._measured_steps[-1]:
            listen_for_losses(None)
        if new_updates < STEPS:
            self._repeats.last_backward_step = step + 1

    def step_done(self, step: int) -> None:
        """End the step. If it is measured, record the learning rates and the loss scaler."""
        self._inputs.step_done()
        self._recorder.flush(wait=False)
        if step == self._measured_steps[-1]:
            groups = self._train_state.param_groups()
            rates = [group["lr"] for group in groups if isinstance(group.get("lr"), float)]
            self._recorder.add(step, {Part.RATES: {"rates": sum(rates, 0.0)}})
            if scaler := measure_grad_scaler():
                self._recorder.add(step, {Part.SCALER: scaler})

    def close(self) -> None:
        listen_for_losses(None)
        self._inputs.detach()
        self._recorder.close()

    def _record_backward(self, loss: object) -> None:
        if self._backward_names:
            self._recorder.add(self._measured_steps[-1], {Part.LOSSES: {self._backward_names.pop(0): loss}})

    def _record_input(self, step: int, value: object) -> None:
        self._recorder.add(step, {Part.SAMPLES: {"input": value}})

    def _compare(self, measured: StepRecord) -> None:
        """Compare a measurement with the previous attempt's. A risk that may raise is queued."""
        for finding in self._repeats.compare_values(measured):
            if isinstance(finding, FoundRisk) and finding.risk not in ONLY_REPORTED:
                self._add_risk(finding)
            else:
                finding.report(self._context)
