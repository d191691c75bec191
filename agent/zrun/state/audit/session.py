"""Schedules the audit's checks within a Session's loop and reports their risks.

The audit warns early that a resume would not be exact. It looks for:

- state that changes but is not saved, by a *scan* of the script's attributes;
- state that cannot be saved, by a trial *capture*, which lists the state as a snapshot or checkpoint would;
- optimizers that the Session does not know;
- averages and counters in the loop's variables (variables/);
- ranks that disagree about the data;
- steps that differ when they are repeated after a resume (measurements.py).

For each step, the loop calls `step_begun`, `reported` if the script reports metrics, `step_computed` and `step_done`.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

from zrun.core.errors import CheckpointError
from zrun.core.guard import Guard
from zrun.restart.models.byte_view import dense, dtype_name
from zrun.restart.verify.results import FoundRisk, Risk
from zrun.restart.verify.verification import verifier_of
from zrun.state.audit.changes import Changes
from zrun.state.audit.lost_state import WARM_UPS, end_for_loss, record_lost, record_warm_ups
from zrun.state.audit.measurements import StepMeasurements
from zrun.state.audit.unregistered import Unregistered
from zrun.state.audit.variables.audit import VariableAudit
from zrun.state.components.train_state import TrainState
from zrun.state.data.loader import Loader
from zrun.state.tensors import small_tensors
from zrun.watch.rank.consensus import Consensus
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

_SCAN_COST_PER_STEP: Final = 1
"""The work that scans between captures may take per step. A scan that costs 800 is thus repeated after 800 steps.

The cost is a weighted count of what a scan visits. Unlike a time, that makes all ranks pause in the same step.
"""
_COMPARE_RANKS_EVERY: Final = 256
_TRIAL_CAPTURES: Final = (1, 8, 64)
"""The steps of an attempt with a trial capture. With gradient accumulation, optimizers create their state late."""


class Audit:
    """Runs the checks as the loop reports its steps. Each has a guard, which disables it if it fails.

    Every rank creates it when the loop begins, after the restore. `step` and `updates` are the restored counts.
    `step_done` is collective. Risks are reported between steps, so `checkpoint.strict` never raises inside the script's
    own code.
    """

    def __init__(
        self,
        context: RankContext,
        train_state: TrainState,
        ranks: Consensus,
        step: int,
        create_variable_audit: Callable[[], VariableAudit],
        updates: int,
    ) -> None:
        self._context = context
        self._train_state = train_state
        self._resumed_step = step
        self._resumed_updates = updates
        self._risks = [FoundRisk(Risk.INEXACT_RESUME, obstacle) for obstacle in train_state.inexact_resume_reasons()]

        self._state_guard = Guard("the audit of unsaved state", context.warn)
        self._optimizer_guard = Guard("the audit of optimizers and schedulers", context.warn)
        self._repeat_guard = Guard("the audit of repeated steps", context.warn)
        self._variable_guard = Guard("the audit of the loop's variables", self._drop_variables)

        self._steps_since_scan = 0
        # A guarded call returns None if it fails, so any of these checks may be missing.
        self._variables: VariableAudit | None = None
        self._variables = self._variable_guard.call(create_variable_audit)
        self._scanner = self._state_guard.call(Changes, train_state)
        self._lost_warm_ups = set(self.variables.get(WARM_UPS, ()))
        self._optimizer_check = self._optimizer_guard.call(
            Unregistered, train_state, self._optimizer_guard, self._end_if_warm_up_repeats
        )

        self._measurements = StepMeasurements(context, train_state, step, self._repeat_guard, self._risks.append)
        self.reported = self._repeat_guard.wrap(self._measurements.reported)
        """Takes a step and its metrics."""

        # zrun's own order is the same on all ranks. A user's stream or sampler may not be, so the ranks compare it.
        ordered_by_user = train_state.loader is not None and train_state.loader.kind in {"stream", "sampler"}
        self._consensus = ranks if ordered_by_user and ranks.world_size > 1 else None

        # Each snapshot and checkpoint causes a scan.
        train_state.on_capture = self._state_captured

    @property
    def variables(self) -> dict[str, Any]:
        """The record of the script's variables for a save. It is refreshed while that captures the state."""
        return {} if self._variables is None else self._variables.record

    def _drop_variables(self, warning: str) -> None:
        self._context.warn(warning)
        # Later saves must not have old values.
        self.variables.pop("counters", None)
        self.variables.pop("numbers", None)

    def step_begun(self, step: int, batch: Any) -> None:
        """Measure the `batch` that the script is about to receive, and report pending risks."""
        if step == self._resumed_step + 1 and self._variables is not None:
            self._variable_guard.call(self._variables.begin)
        self._repeat_guard.call(self._measurements.step_begun, step, batch, self._steps_since_scan)
        if self._risks:
            self._report_risks()

    def step_computed(self, step: int, updates: int) -> None:
        """Call it when the script's body of a step has run, with the number of `updates` in the whole run."""
        new_updates = updates - self._resumed_updates
        if step == self._resumed_step + 1 and not new_updates:
            # The step has only accumulated gradients. Otherwise, its update has caused this check.
            verifier_of(self._context).check_restored(after_hooks=False)
        self._repeat_guard.call(self._measurements.step_computed, step, new_updates)
        if self._variables is not None:
            self._variable_guard.call(self._variables.step_computed, has_updated=new_updates > 0)

    def step_done(self, step: int, run_state: Mapping[str, Any]) -> None:
        """Run the checks that are due. Call it before the step is saved."""
        steps_done = step - self._resumed_step
        self._repeat_guard.call(self._measurements.step_done, step)
        self._check_optimizers()

        self._steps_since_scan += 1
        if steps_done in _TRIAL_CAPTURES:
            with self._state_guard:  # even if disabled on this rank: a state_dict() may be collective
                self._trial_capture(run_state)
        if self._scanner is not None and self._steps_since_scan * _SCAN_COST_PER_STEP >= self._scanner.cost:
            self._state_guard.call(self._scan, None, [])

        self._report_risks()
        # After 1, 2, 4, 8... steps, and at a fixed interval.
        if steps_done.bit_count() == 1 or steps_done % _COMPARE_RANKS_EVERY == 0:
            self._compare_ranks()

    def close(self, *, failed: bool) -> None:
        """Remove the hooks and report what is left, without masking the exception of a script that has `failed`."""
        self._train_state.on_capture = None
        # The hooks of a disabled check must be removed too, and a `with` block always runs.
        if self._optimizer_check is not None:
            with self._optimizer_guard:
                self._optimizer_check.close()
        with self._repeat_guard:
            self._measurements.close()
        if self._variables is not None:
            self._variable_guard.call(self._variables.flush)
        could_mask_error = failed and self._context.settings.strict  # under `checkpoint.strict`, a report raises
        if not could_mask_error:
            self._report_risks()

    def _report_risks(self) -> None:
        while self._risks:
            self._risks.pop(0).report(self._context)

    def _state_captured(self, values: Mapping[str, Any], omitted: list[str]) -> None:
        verifier_of(self._context).high_losses.state_saved(training_of(self._context).step)
        self._state_guard.call(self._scan, values, omitted)
        if self._variables is not None:
            self._variable_guard.call(self._variables.scan)
            self._check_optimizers()  # a snapshot precedes `step_done`
            self._variable_guard.call(self._record_lost, self._variables)

    def _check_optimizers(self) -> None:
        if self._optimizer_check is not None:
            names = {} if self._variables is None else self._variables.stepping_names
            self._risks += self._optimizer_guard.call(self._optimizer_check.check, names) or []

    def _end_if_warm_up_repeats(self, scheduler: Any) -> None:
        if self._lost_warm_ups and self._optimizer_check is not None and self._variables is not None:
            self._variable_guard.call(self._variables.find_names)  # it may step before the attempt's first scan
            name = self._optimizer_check.name_if_unsaved(scheduler, self._variables.stepping_names)
            if name is not None and name in self._lost_warm_ups:
                end_for_loss(self._context, [name], self._resumed_step)

    def _record_lost(self, variables: VariableAudit) -> None:
        if (lost := variables.lost) is None:
            return
        if self._optimizer_check is not None:
            lost += self._optimizer_guard.call(self._optimizer_check.find_lost, variables.stepping_names) or []
            warm_ups = self._optimizer_guard.call(self._optimizer_check.find_warm_ups, variables.stepping_names)
            record_warm_ups(variables.record, warm_ups or [])
        record_lost(self._context, variables.record, list(dict.fromkeys(lost)))

    def _scan(self, values: Mapping[str, Any] | None, omitted: list[str]) -> None:
        """Scan for unsaved changes.

        A capture passes its `values`, and why it has `omitted` others. A scan between captures has neither.
        """
        self._steps_since_scan = 0
        self._risks += [FoundRisk(Risk.STATE_UNSAVABLE, f"left out of checkpoints: {reason}") for reason in omitted]
        if self._scanner is not None:
            self._risks += self._scanner.check(values)

    def _trial_capture(self, run_state: Mapping[str, Any]) -> None:
        """Do what a save does, short of copying. The results are dropped, because only the errors matter."""
        try:
            for shard in self._train_state.flatten()[0]:
                # This raises for a tensor that a checkpoint cannot hold, and `check` does so for any other value.
                dtype_name(dense(shard.local).dtype, shard.name)
            small_tensors.check(dict(run_state), "run.state")
        except CheckpointError as error:
            self._risks.append(FoundRisk(Risk.STATE_UNSAVABLE, f"checkpoints will fail: {error}", error.hint))

    def _compare_ranks(self) -> None:
        """Report, once, if the ranks' streams or samplers do not yield the same sequence. Collective."""
        loader = self._train_state.loader
        if self._consensus is None or not isinstance(loader, Loader):
            return
        digests_of_ranks = set(self._consensus.gather_integers(loader.digest))
        if len(digests_of_ranks) == 1:
            return

        self._consensus = None  # ends the comparisons, on all ranks alike
        source = type(loader.dataset if loader.sampler is None else loader.sampler).__name__
        message = (
            f"the {loader.kind} {source} yields different data on different ranks, so samples are lost or repeated"
        )
        FoundRisk(Risk.RANKS_DIFFER, message).report(self._context)


class NoAudit:
    """Stands in for Audit if nothing is ever saved, or after an error."""

    def __init__(self) -> None:
        self.variables: dict[str, Any] = {}

    def close(self, *_: object, **__: object) -> None: ...

    step_begun = reported = step_computed = step_done = close
