"""Schedules the audit's checks within a Session's loop and reports their risks.

The audit warns early that a resume would not be exact. It looks for state that changes but is not saved, for optimizers
that the Session does not know, and for ranks that disagree about the data. It also measures some steps, so that an
attempt that repeats them after a resume can compare.

A *capture* is the listing of the state for a snapshot or checkpoint, and a *scan* is one look at all attributes.

    check                                     when
    scan for unsaved changes                  at each capture, and otherwise the more rarely the more it costs
    trial capture, to see that saves work     after 1, 8 and 64 steps of this attempt
    unregistered optimizers                   after every step
    record batch, input, loss and rates       in the first 32 steps, just after a scan, and once a second
    compare the ranks' data                   after 1, 2, 4, ... steps, and every 256

For each step, the loop calls `step_begun`, `reported` if the script reports metrics, and `step_done`.
"""

import time
from collections import deque
from collections.abc import Mapping
from typing import Any, Final

from zrun.core.errors import CheckpointError
from zrun.core.host.storage_thread import StorageThread
from zrun.formats.step_records import Part, StepRecord
from zrun.restart.models.byte_view import dense, dtype_name
from zrun.restart.verify.loop_measures import measure_grad_scaler
from zrun.restart.verify.results import FoundRisk, Risk
from zrun.restart.verify.step_recorder import StepRecorder
from zrun.restart.verify.verification import verifier_of
from zrun.state.audit.changes import Changes
from zrun.state.audit.inputs import Inputs
from zrun.state.audit.session_steps import SessionSteps
from zrun.state.audit.unregistered import Unregistered
from zrun.state.components.train_state import TrainState
from zrun.state.data.loader import Loader
from zrun.state.tensors.values import encode
from zrun.watch.guard import Guard
from zrun.watch.objects.digests import sampled_digest
from zrun.watch.rank.consensus import Consensus
from zrun.watch.rank.context import RankContext

_SCAN_COST_PER_STEP: Final = 1
"""The work that scans between captures may take per step. A scan that costs 800 is thus repeated after 800 steps.

The cost is a weighted count of what a scan visits. Unlike a time, that makes all ranks pause in the same step.
"""
_FIRST_STEPS: Final = 32
_STEPS_AFTER_CAPTURE: Final = 2
_MEASURE_EVERY_S: Final = 1.0
_COMPARE_RANKS_EVERY: Final = 256
_TRIAL_CAPTURES: Final = (1, 8, 64)
"""With gradient accumulation, optimizers create their state only after several steps."""


class Audit:
    """Runs the checks as the loop reports its steps. Each has a guard, which disables it if it fails.

    Every rank creates it when the loop begins, after the restore. That is collective, as is `step_done`. Risks are
    reported between steps, so `checkpoint.strict` never raises inside the script's own code.
    """

    def __init__(self, context: RankContext, train_state: TrainState, rank: int, world_size: int, step: int) -> None:
        self._context = context
        self._train_state = train_state
        self._resumed_step = step
        self._risks = [FoundRisk(Risk.INEXACT_RESUME, obstacle) for obstacle in train_state.obstacles()]

        self._state_guard = Guard("the audit of unsaved state", context.warn)
        self._optimizer_guard = Guard("the audit of optimizers and schedulers", context.warn)
        self._repeat_guard = Guard("the audit of repeated steps", context.warn)

        self._steps_since_scan = 0
        self._measured_steps: deque[int] = deque([step], maxlen=_FIRST_STEPS)
        """The latest steps that were chosen for measuring."""
        self._measured_at = 0.0
        self._on_device = any(not parameter.is_cpu for parameter in train_state.parameters().values())
        # A wrapped call returns None if it fails, so either of these checks may be missing.
        self._changes = self._state_guard.wrap(Changes)(train_state)
        self._unregistered = self._optimizer_guard.wrap(Unregistered)(train_state, self._optimizer_guard)

        # The recorder stores each measurement for the next attempt. It also passes it to `_compare`, where `_repeats`
        # checks it against the previous attempt's.
        self._recorder = StepRecorder(context, StorageThread())
        self._recorder.listener = self._compare
        self._repeats = SessionSteps(
            context, step, self._earlier_records(), train_state.loader, on_device=self._on_device
        )
        self._reported_step = step
        """The latest step whose loss was recorded."""

        # `Inputs` samples the arguments of a step's first forward pass. Modules that are only extra state are left out.
        models = [model for name, model in train_state.models.items() if not name.startswith("extra:")]
        self._inputs = Inputs(models, self._record_input, self._repeat_guard)

        # zrun's own order is the same on all ranks. A user's stream or sampler may not be, so the ranks compare it.
        ordered_by_user = train_state.loader is not None and train_state.loader.kind in {"stream", "sampler"}
        self._consensus = Consensus(rank, world_size) if ordered_by_user and world_size > 1 else None
        train_state.on_capture = self._state_guard.wrap(self._scan)

    def _earlier_records(self) -> dict[int, StepRecord]:
        """Return what the previous attempt has measured in the steps that this one repeats."""
        records = self._repeat_guard.wrap(self._recorder.read)(self._context.attempt - 1, self._resumed_step) or {}
        if verifier_of(self._context).has_other_steps:
            return {}  # the global batch has changed
        for record in records.values():
            # Compare the loss scaler in the first step only. Later, mere rounding may have caused an overflow.
            if record.step > self._resumed_step + 1:
                record.parts.pop(Part.SCALER, None)
        return records

    def step_begun(self, step: int, batch: Any) -> None:
        """Measure the `batch` that the script is about to receive, and report pending risks."""
        if not self._repeat_guard.disabled:
            with self._repeat_guard:
                self._measure_batch(step, batch)
        self._report()

    def _measure_batch(self, step: int, batch: Any) -> None:
        """Measure the batch. If steps are fast, measure only those that a resume is likely to repeat first."""
        now = time.monotonic()
        # A resume continues from a save: the one that this attempt began with, or a later one, which causes a scan.
        is_likely_repeated = step - self._resumed_step <= _FIRST_STEPS or self._steps_since_scan < _STEPS_AFTER_CAPTURE
        if is_likely_repeated or now - self._measured_at >= _MEASURE_EVERY_S:
            self._measured_steps.append(step)
            self._measured_at = now
            if self._train_state.loader is not None:
                self._recorder.add(step, {Part.SAMPLES: {"batch": sampled_digest(batch)}})
            self._inputs.step_begun(step)
        elif self._train_state.loader is None and not self._on_device:
            # Only the model's input is measured here.
            # A CPU job can resume at any step, and nothing else checks the script's own data pipeline.
            self._inputs.step_begun(step)

    def reported(self, step: int, metrics: Mapping[str, Any]) -> None:
        """Record the loss that the script has reported for `step`, which may be an earlier one."""
        if step <= self._reported_step or step not in self._measured_steps:
            return
        if isinstance(loss := metrics.get("loss"), float):
            self._reported_step = step  # only the first of a step's reports is recorded
            with self._repeat_guard:
                self._recorder.add(step, {Part.LOSSES: {"loss": loss}})

    def step_done(self, step: int, run_state: Mapping[str, Any]) -> None:
        """Run the checks that are due. Call it before the step is saved."""
        steps_done = step - self._resumed_step
        if not self._repeat_guard.disabled:
            with self._repeat_guard:
                self._inputs.step_done()
                self._recorder.flush(wait=False)
                if step == self._measured_steps[-1]:
                    groups = self._train_state.param_groups()
                    rates = [group["lr"] for group in groups if isinstance(group.get("lr"), float)]
                    self._recorder.add(step, {Part.RATES: {"rates": sum(rates, 0.0)}})
                    if scaler := measure_grad_scaler():
                        self._recorder.add(step, {Part.SCALER: scaler})

        if self._unregistered is not None and not self._optimizer_guard.disabled:
            with self._optimizer_guard:
                self._risks += self._unregistered.check()

        self._steps_since_scan += 1
        if steps_done in _TRIAL_CAPTURES:
            with self._state_guard:  # even if disabled on this rank: a state_dict() may be collective
                self._trial_capture(run_state)
        if self._changes is not None and self._steps_since_scan * _SCAN_COST_PER_STEP >= self._changes.cost:
            self._state_guard.wrap(self._scan)(None, [])

        self._report()
        # After 1, 2, 4, 8... steps, and at a fixed interval.
        if steps_done.bit_count() == 1 or steps_done % _COMPARE_RANKS_EVERY == 0:
            self._compare_ranks()

    def close(self, *, failed: bool) -> None:
        """Remove the hooks and report what is left, without masking the exception of a script that has `failed`."""
        self._train_state.on_capture = None
        self._inputs.detach()
        for check in (self._unregistered, self._recorder):
            if check is not None:
                check.close()
        if not (failed and self._context.settings.strict):
            self._report()

    def _report(self) -> None:
        while self._risks:
            self._risks.pop(0).report(self._context)

    def _record_input(self, step: int, value: object) -> None:
        self._recorder.add(step, {Part.SAMPLES: {"input": value}})

    def _compare(self, measured: StepRecord) -> None:
        """Compare a measurement with the previous attempt's. A risk is queued, and an agreement is reported at once."""
        for finding in self._repeats.compare_values(measured):
            if isinstance(finding, FoundRisk):
                self._risks.append(finding)
            else:
                finding.report(self._context)

    def _scan(self, values: Mapping[str, Any] | None, omitted: list[str]) -> None:
        """Scan for unsaved changes.

        A capture passes its `values`, and why it has `omitted` others. A scan between captures has neither.
        """
        self._steps_since_scan = 0
        self._risks += [FoundRisk(Risk.STATE_UNSAVABLE, f"left out of checkpoints: {reason}") for reason in omitted]
        if self._changes is not None:
            self._risks += self._changes.check(values)

    def _trial_capture(self, run_state: Mapping[str, Any]) -> None:
        """Do what a save does, short of copying. The results are dropped, because only the errors matter."""
        try:
            for shard in self._train_state.flatten()[0]:
                # This raises for a tensor that a checkpoint cannot hold, and `encode` does so for any other value.
                dtype_name(dense(shard.local).dtype, shard.name)
            encode(dict(run_state), "run.state")
        except CheckpointError as error:
            self._risks.append(FoundRisk(Risk.STATE_UNSAVABLE, f"checkpoints will fail: {error}"))

    def _compare_ranks(self) -> None:
        """Report, once, if the ranks' streams or samplers do not yield the same sequence. Collective."""
        loader = self._train_state.loader
        if self._consensus is None or not isinstance(loader, Loader):
            return
        digests_of_ranks = set(self._consensus.numbers(loader.digest))
        if len(digests_of_ranks) == 1:
            return

        self._consensus = None  # ends the comparisons, on all ranks alike
        source = type(loader.dataset if loader.sampler is None else loader.sampler).__name__
        message = (
            f"the {loader.kind} {source} yields different data on different ranks, so samples are lost or repeated"
        )
        FoundRisk(Risk.RANKS_DIFFER, message).report(self._context)


class NoAudit:
    """Stands in for Audit if nothing is ever saved."""

    def close(self, *_: object, **__: object) -> None: ...

    step_begun = reported = step_done = close
