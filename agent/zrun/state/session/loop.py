"""Runs a Session: restores its state, reads the batch of each step, and has it saved.

The script's lines lead to these methods of Loop:

    with Session(...) as run:        enter
        for batch in run.steps():    start, once, which restores; then begin_step for each batch
            ...                      afterwards complete_step, and Training.end_step, which saves or stops
                                     leave, when the loop is over
                                     exit, when the block is over
"""

import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import suppress
from enum import IntEnum
from functools import partial
from typing import Any, Final

from torch.optim import Optimizer

from zrun.core.batches.batch_id import BatchId
from zrun.core.batches.data_cursor import DataCursor
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.errors import CheckpointError, UsageError
from zrun.core.guard import Guard
from zrun.core.ipc.heartbeat import Flag, Phase
from zrun.formats.metrics.losses import LOSS, is_training_loss
from zrun.restart.inputs.edits import edits_of
from zrun.restart.losses import LossMonitor, NoLossMonitor
from zrun.restart.resume.optimizer_settings import KEY as OPTIMIZER
from zrun.restart.resume.optimizer_settings import Built, OptimizerSettings
from zrun.restart.resume.settings import of_groups
from zrun.restart.script_saves.final_weights import FinalWeights
from zrun.restart.script_saves.hooks import session_begins
from zrun.restart.verify.verification import verifier_of
from zrun.state.audit.lost_state import end_if_lost
from zrun.state.audit.session import Audit, NoAudit
from zrun.state.audit.variables.audit import VariableAudit
from zrun.state.components import rng
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import SAMPLER
from zrun.state.data.loader import Loader
from zrun.state.data.shares import Share
from zrun.state.saves.saving import CheckpointManager
from zrun.state.saves.state_saver import StateSaver
from zrun.state.session import optimizer_settings
from zrun.state.session.components import Components
from zrun.state.session.early_exit import EarlyExit
from zrun.state.session.feeder import Feeder
from zrun.state.session.finite_weights import find_nan_buffers, has_finite_weights
from zrun.state.session.run_seed import RunSeed
from zrun.state.session.run_state import RunState
from zrun.state.session.updates import Updates
from zrun.watch.errors import report
from zrun.watch.objects.indices import describe_indices
from zrun.watch.pytorch.backward_loss import is_training_finite, record_for_session, stop_recording_for_session
from zrun.watch.pytorch.loss_sums import SessionLosses
from zrun.watch.rank.consensus import Consensus
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.device_steps import DeviceSteps
from zrun.watch.rank.groups import ensure_group
from zrun.watch.rank.metrics import recorder_of
from zrun.watch.rank.optional_parts import build_on_all_ranks
from zrun.watch.rank.parallelism import inspect_model, strategy_of
from zrun.watch.rank.reports import Reports
from zrun.watch.rank.step_data import StepData
from zrun.watch.steps.training import StepSource, training_of

END_OF_DATA: Final = object()
"""Returned instead of a batch when the feeder has none."""


class Stage(IntEnum):
    CREATED = 0
    ENTERED = 1
    LOOPING = 2
    LEFT = 3


class Loop:
    """Runs the steps of `Session.steps`, as the source of the rank's Training. EpochLoop drives the same methods."""

    def __init__(self, context: RankContext, components: Components) -> None:
        self.context = context
        self.components = components
        self.training = training_of(context)
        self.stage = Stage.CREATED
        self.step = 0
        self.share: Share | None = None
        """This rank's part of the current global batch."""
        self.weight = 1.0
        """The loss weight of the current batch."""
        self.in_step = False
        """Set while the script has the step's batch."""

        self.run_state = RunState(context)
        """Holds `run.state`, the values that the script wants saved."""
        self.updates = Updates(context)
        self.saver = StateSaver(context, self)
        self._result_guard = Guard("the check that the final weights are stored", context.warn)
        self._early_exit = EarlyExit(context)
        self._seed = context.part(RunSeed)
        self._rng = components.feeder.generators
        self._previewed: Progress | None = None
        """The state that the job is expected to resume from."""
        self._optimizer_settings = OptimizerSettings(context)
        self._has_common_settings = False
        self._variables: dict[str, Any] = {}
        """The audit's record of the script's variables. It refreshes this dict while a save captures the state."""

        # These three do nothing until `start` replaces them.
        self.feeder = Feeder(context)
        """Supplies the batches, and keeps the position in the data."""
        self._audit: Audit | NoAudit = NoAudit()
        """Warns of state that a resume would not restore."""
        self._losses: LossMonitor | NoLossMonitor = NoLossMonitor()
        """Carries out the job's `data.on_bad_loss`."""

        self._reports = Reports(self._publish_metrics)
        """Holds the metrics of `run.report()` until the device has computed them."""
        self._metrics = recorder_of(context)
        self._loss_guard = Guard("recording the loss", context.warn)
        self._is_training_finite = Guard("the check of a reported NaN", self.context.warn).wrap(is_training_finite)
        self._nan_placeholders: set[str] = set()
        """The buffers that the script has built with NaN."""
        self._backward_losses: SessionLosses | None = None
        """Set from the loop's start until it reports a training loss. Meanwhile, zrun records one itself."""
        self._data = context.part(StepData)
        """Records which samples each step has got."""

    # Before the first step

    def enter(self) -> None:
        """Create the process groups, and record the training state as it is before any step. Collective."""
        context = self.context
        self.rank, self._world_size = ensure_group(context.rank, context.world_size, self.components.model)
        with Guard("checkpoint tracking", context.warn):
            session_begins()
        self.training.use_session()
        self.train_state = self.components.train_state()
        self.saver.open(self.train_state, self.rank, self._world_size)
        self.stage = max(self.stage, Stage.ENTERED)  # entering the Session again must not allow a second loop
        self._preview()

    def _preview(self) -> None:
        """Let the script read the saved `run.state` and `run.updates` before the restore."""
        self._previewed = self.saver.checkpoints.preview()
        self.run_state.preload_values(self._previewed, self.train_state.model_device())
        self.updates.preload(self._previewed)

    def require_unused(self, method: str) -> None:
        if self.stage >= Stage.LOOPING:
            raise UsageError(
                f"{method}() can be called only once per Session",
                "for an epoch loop, use run.epochs() and run.batches()",
            )

    def start(self, total: int | None, epochs: int | None = None) -> None:
        """Attach the data and restore the newest state, for a run of `total` steps or of `epochs`. Collective."""
        context = self.context
        components = self.components
        settings = context.settings
        self.stage = Stage.LOOPING
        strategy = strategy_of(components.model, components.optimizer)  # the name of the parallelism
        if context.first_steps is not None:
            with Guard("the description of the parallelism", context.warn):
                context.first_steps.parallelism = inspect_model(
                    components.model, components.optimizer, self._world_size
                )

        self._ranks = Consensus(self.rank, self._world_size)
        self._choose_seed()
        self._rng.seed = self._seed.value
        self._rng.choose_mode(self._previewed, has_data=components.feeder.source is not None)

        # The fingerprint has the settings that a resume compares with those of the saved state.
        fingerprint = {"seed": settings.seed, "total_steps": total, "rng": self._rng.mode}
        fingerprint |= self._attach_data(epoch_loop=epochs is not None)

        planned_steps = total
        if epochs is not None:
            fingerprint["total_epochs"] = epochs
            planned_steps = epochs * self.feeder.length if self.feeder.length else None
        # A script that runs without zrun has no heartbeat.
        if context.heartbeat is not None and planned_steps is not None:
            context.heartbeat.set_total(planned_steps)

        self.feeder.note_plan(self.train_state.stateful.values(), total, planned_steps)
        self._resume(fingerprint, planned_steps, strategy)
        # After a resume with another global batch size, the same data takes more or fewer steps.
        if context.heartbeat is not None and planned_steps is not None:
            context.heartbeat.set_total(planned_steps + self.feeder.added_steps)

        if self.training.has_restored:  # the job has a checkpoint directory
            self._result_guard.call(self._follow_final_weights)
        if self.training.has_restored and isinstance(checkpoints := self.saver.checkpoints, CheckpointManager):
            self._early_exit.loop_began(checkpoints, self.train_state, self.saver.read_progress, self._nan_placeholders)

    def _follow_final_weights(self) -> None:
        final_weights = self.context.part(FinalWeights)
        self.saver.after_last_save = self._result_guard.wrap(final_weights.last_save_ended)
        optimizers = [*self.train_state.optimizers.values()]
        final_weights.loop_began(optimizers, [*self.train_state.parameters().values()], self._locate)

    def _note_loop_ended(self) -> None:
        with self._result_guard:
            self.context.part(FinalWeights).loop_ended()

    def _locate(self) -> tuple[int, int]:
        return self.step, self.updates.count

    def _choose_seed(self) -> None:
        self._seed.choose(self._ranks, self._previewed)
        if self.rank == 0:
            Guard("the check of the script's seed", self.context.warn).call(self._seed.mention_default, self._previewed)

    def _attach_data(self, *, epoch_loop: bool) -> dict[str, Any]:
        """Tell the feeder which part of the data this rank reads. Return the data's part of the fingerprint."""
        context = self.context
        components = self.components
        # Data and seeds follow the data-parallel rank, so the ranks that hold parts of one replica get the same ones.
        replica = components.find_replica(context, self.rank, self._world_size)
        self._data.data_parallel_rank = replica.rank

        # With this flag, zrun ignores the reads of other DataLoaders. An epoch loop leaves it off, because such reads
        # show progress between its epochs, as in a validation.
        context.has_loader = isinstance(components.feeder.source, Loader) and not epoch_loop
        self.feeder = components.feeder
        fingerprint = self.feeder.attach(replica, self.rank, self._world_size, epoch_loop=epoch_loop)

        # This may seed the generators, so it comes after the feeder has noted the seeds of the set-up.
        self._rng.begin(self._ranks, replica, self.train_state.model_device(), self.feeder.dataloader)
        if not self._rng.is_derived:
            self.train_state.streams = self._rng
            self._rng.passed_generators = self.train_state.passed_generators()
        return fingerprint

    def _resume(self, fingerprint: dict[str, Any], total: int | None, strategy: str) -> None:
        """Restore the newest state, if any, and move the step, `run.state` and the data to it."""
        context = self.context
        settings = context.settings
        if settings.on_bad_loss != "off":
            self._losses = LossMonitor(context, self.rank, self._world_size)

        # This comes before the restore, because a NaN in a checkpoint may be damage.
        with Guard("the check of the model's buffers", context.warn):
            self._nan_placeholders = find_nan_buffers(self.train_state)

        # The optimizers' settings as the script has built them, before the restore overwrites them.
        settings_guard = Guard("the check of the optimizer's settings", context.warn)
        built_settings = settings_guard.call(of_groups, self.train_state.param_groups())
        self._note_built_optimizers(fingerprint, settings_guard)
        restored = self.saver.restore(fingerprint, total, strategy, self._rng.rank)
        if restored is not None:
            edits_of(context).check_before_resume()
        self._settle_optimizer_settings(restored)
        if built_settings is not None and (restored is None or self._optimizer_settings.record is None):
            with settings_guard:
                restored_settings = of_groups(self.train_state.param_groups()) if restored else None
                optimizer_settings.check(context, built_settings, restored_settings)

        if restored is not None:
            end_if_lost(context, restored.session.get("variables", {}), restored.step)
            self.step = restored.step
            # A script that gives the Session no data reads it by itself, so zrun cannot tell where it continues.
            context.data_position_unknown = self.feeder.source is None and restored.step > 0
        self.run_state.restore(restored, self.train_state.model_device())
        self.feeder.seek(restored)
        self.updates.start(self.train_state, restored, self._ranks)
        if restored is not None:
            self._variables = restored.session.get("variables", {})
            restored.session = self.progress().session  # an import has none, and may be saved at once
        self.saver.save_initial(restored)
        self._prepare_steps(restored, settings.sync_steps)

    def _note_built_optimizers(self, fingerprint: dict[str, Any], guard: Guard) -> None:
        """Read the settings that the restore is about to overwrite. Collective."""
        batching = fingerprint.get("batching", {})
        global_batch = fingerprint.get("global_batch") or batching.get("batch") or self._world_size
        state = self.train_state
        built = guard.call(Built.of, state.optimizers.values(), state.stateful.values(), lambda: global_batch)
        self._optimizer_settings.built = built
        self._has_common_settings = len(self._ranks.gather_distinct(built and built.settings)) == 1

    def _settle_optimizer_settings(self, restored: Progress | None) -> None:
        """Apply the script's new settings after a restore. Raises CheckpointError if the user must decide."""
        settings = self._optimizer_settings
        if restored is None:
            settings.begin()
        else:
            saved = restored.session.get(OPTIMIZER) if self._has_common_settings else None
            settings.resume(saved, warns_without_record=False)
        if settings.refused_changes:
            raise CheckpointError(
                f"the saved state has other optimizer settings: {settings.refused_changes}",
                hint=f"train with the new ones with --allow-changed {OPTIMIZER}, or start over with --fresh",
                code=ErrorCode.CHECKPOINT_MISMATCH,
                changed_keys=[OPTIMIZER],
            )

    def _prepare_steps(self, restored: Progress | None, sync_steps: list[int]) -> None:
        """Start what accompanies each step: the audit, snapshots, checkpoints and the watch on the device."""
        context = self.context
        # `has_restored` is false only without a checkpoint directory. Nothing is saved then, so nothing is audited.
        if self.training.has_restored:
            continues_epoch = self.feeder.position[1] > 0 and not verifier_of(context).has_other_steps
            create_variable_audit = partial(
                VariableAudit,
                context,
                self.train_state,
                partial(getattr, self.run_state, "values"),  # the script may replace that dict
                self._variables,
                creator=self.components.creator,
                continues_epoch=continues_epoch,
            )
            arguments = (context, self.train_state, self._ranks, self.step, create_variable_audit, self.updates.count)
            guard = Guard("the audit", context.warn)
            audit = build_on_all_ranks(
                self._ranks, guard, partial(Audit, *arguments), partial(Audit.close, failed=True)
            )
            self._audit = audit or NoAudit()
            self._variables = self._audit.variables
        self.saver.start_snapshots(restored)
        self.saver.after_snapshot = self._audit_step

        self.training.begin(StepSource.SESSION, self.step)
        self.training.add_saver(self.saver)
        with self._loss_guard:
            check_weights = partial(has_finite_weights, weakref.ref(self.train_state), self._nan_placeholders)
            self._backward_losses = SessionLosses(check_weights)
            record_for_session(self._backward_losses, sees_updates=self._sees_updates())
        if context.heartbeat is not None:
            context.device_steps = Guard("device step tracking", context.warn).call(
                DeviceSteps,
                self.components.model,
                self.step,
                sync_steps,
                context.warn,
                context.heartbeat.set_device_step,
            )

    def _sees_updates(self) -> bool:
        """Whether a torch optimizer or an engine makes the updates. Any other way calls none of zrun's hooks."""
        train_state = self.train_state
        components = (*train_state.optimizers.values(), *train_state.stateful.values())
        has_engine = any(adapter.optimizer() is not None for adapter in train_state.engines.adapters.values())
        return has_engine or any(isinstance(component, Optimizer) for component in components)

    # Steps

    def steps(self, total: int | None) -> Iterator[Any]:
        """Yield each step's batch, until `total` steps are done or the data ends."""
        if self.stage is Stage.CREATED:
            raise UsageError("steps() must be called inside `with Session(…) as run:`")
        self.require_unused("steps")
        self.start(total)
        feeder = self.feeder
        if total is not None:
            total += feeder.added_steps

        is_abandoned = False
        try:
            while total is None or self.step < total:
                feeder.before_step()
                if (batch := self.begin_step()) is not END_OF_DATA:
                    yield batch
                    self.complete_step()
                    feeder.after_step(self.step)
                    self.training.end_step(last=total is not None and self.step >= total)
                elif feeder.repeats:  # only an epoch has ended, and the data begins again
                    epoch, _ = feeder.position
                    feeder.end_epoch(epoch, self.step)
                else:  # the previous step has turned out to be the last
                    self.saver.save_last()
                    return
        except GeneratorExit:
            is_abandoned = True
            raise
        finally:
            self.leave(is_abandoned=is_abandoned)

    def begin_step(self) -> Any:
        """Publish the next step and its batch id, read the batch, and seed a derived step. Return the batch."""
        context = self.context
        step = self.step + 1
        # If the feeder has already read ahead to see whether the epoch goes on, that time counts towards this step.
        began_at = time.monotonic() - self.feeder.read_ahead_s
        upcoming = self.feeder.upcoming()
        if upcoming is None and self.feeder.source is not None:
            return END_OF_DATA

        self.training.begin_step(step, upcoming, began_at=began_at)
        self.step = step
        self.weight = 1.0
        # A Session without data yields the step's number.
        batch = step if upcoming is None else self._read(upcoming)
        if batch is END_OF_DATA:
            self.step -= 1
            return batch

        if self._rng.is_derived:
            rng.seed_step(self._rng.seed, self._rng.rank, step)
        if context.device_steps is not None:
            context.device_steps.begin_step(step)
            # After a GPU error, a retry synchronizes the suspect steps, to find the batch that causes it.
            if context.device_steps.locates_errors(step):
                self._data.announce_synchronized(step)
        self.in_step = True
        self.updates.begin_step(step)
        self._audit.step_begun(step, batch)
        return batch

    def _read(self, upcoming: BatchId) -> Any:
        """Read the step's batch, whose id the feeder has predicted as `upcoming`. Return it, or END_OF_DATA."""
        context = self.context
        self._data.release()  # the previous batch is no longer in use
        first_position = self.feeder.position if self.share is None else None
        context.raise_flag(Flag.IN_LOADER)
        if context.fault_injector is not None:  # faults are being injected, as by `zrun drill`
            context.fault_injector.before_read(self.step, upcoming)
        share = self.feeder.read(self.step)
        context.lower_flag(Flag.IN_LOADER)
        if share is None:
            return END_OF_DATA
        if share.batch_id != upcoming:  # the prediction can be wrong at the end of a stream's epoch
            context.begin_step(self.step, share.batch_id, time.time())
        if self.share is None or self.share.batch_id.epoch != share.batch_id.epoch:
            self.run_state.prologue_ended()
        self._record_data(share, first_position)
        self.share = share
        self.weight = share.weight
        return share.data

    def _record_data(self, share: Share, first_position: tuple[int, int] | None) -> None:
        """Record which samples the step has got, and whether it begins an epoch.

        For the loop's first read, `first_position` is the feeder's epoch and batch index before it. Later it is None.
        """
        epoch = share.batch_id.epoch
        if first_position is not None:
            # Epoch 2 is whole if the loop began at (2, 0) or at the end of epoch 1, but not if it resumed at (2, 5).
            self._data.begin_epoch(self.step, is_whole=first_position <= (epoch, 0))
        elif self.share is not None and self.share.batch_id.epoch != epoch:
            self._data.begin_epoch(self.step)

        # A step's data is identified by its indices, or if those are unknown, by the batch's number.
        if share.indices is None:
            self._data.add(self.step, "", share.batch_id.ordinal)
        else:
            self._data.add(self.step, describe_indices(share.indices) or "", None)

    def complete_step(self, check: Callable[[], object] | None = None) -> None:
        """Count the step whose batch the script has just used, unless `check` or the loss monitor raises."""
        self.in_step = False
        if check is not None:
            check()
        # Wait for the device only if the loss monitor or a drill's trace needs this step's metrics now.
        self._reports.flush(wait=self._losses.active or self.context.drill_tracer is not None)
        self._losses.check(self.step)
        # The line that says whether a resume is verified follows the first counted step, so its checks come before.
        self._audit.step_computed(self.step, self.updates.count)
        self.training.count_step(self.step)

    def _audit_step(self) -> None:
        with self.context.counting_as_overhead():
            self._audit.step_done(self.step, self.run_state.values)

    # Called by the StateSaver, to learn where the loop is

    def progress(self) -> Progress:
        session = {"seed": self._seed.of_script, "updates": self.updates.count, "variables": self._variables}
        # Only rank 0's record is saved, and the stages of a pipeline have other groups.
        if self._has_common_settings and (record := self._optimizer_settings.record) and record["groups"]:
            session[OPTIMIZER] = record
        return Progress(
            self.step,
            batch=self.batch_id,
            run_state=dict(self.run_state.values),
            quarantined=[*self.feeder.skipped],
            session=session,
        )

    def cursor_later(self) -> Callable[[], DataCursor]:
        return self.feeder.cursor_later()

    def completed_epochs(self) -> int:
        return self.feeder.completed_epochs()

    # Called by the script

    @property
    def batch_id(self) -> str | None:
        return str(self.share.batch_id) if self.share is not None else None

    def save(self) -> None:
        """Carry out `run.save()`: at once outside the loop, and otherwise when a step ends.

        A Session that has not been entered cannot save yet, so its request waits too.
        """
        if self.stage in {Stage.CREATED, Stage.LOOPING}:
            self.saver.save_due = True
        else:
            self._early_exit.cancel()
            self.saver.save_again()

    def report(self, metrics: dict[str, Any]) -> None:
        # A report outside the loop, such as the loss before the training, says nothing of the steps.
        if self._backward_losses is not None and self.stage is Stage.LOOPING and any(map(is_training_loss, metrics)):
            self._backward_losses.last_recorded_step = self.training.step
            self._backward_losses = None
        # Metrics are for the agent and the loss monitor. A script that runs without zrun may have neither.
        if self.context.heartbeat is not None or self._losses.active:
            self._reports.submit(self.step, metrics)
            if self.stage is not Stage.LOOPING:  # outside the loop, no end of a step publishes them
                self._reports.flush(wait=True)

    def _publish_metrics(self, step: int, values: dict[str, Any]) -> None:
        self._audit.reported(step, values)
        self._losses.record(values)
        if self.context.drill_tracer is not None:
            self.context.drill_tracer.record_metrics(values)
        self._metrics.record(step, values)
        # If the loss monitor is on, it reports a bad loss itself, as an incident.
        announce = not (self._losses.active and LOSS in values)
        self._metrics.watch(step, values, announce=announce, is_training_finite=self._is_training_finite)

    def _flush_computed_reports(self) -> None:
        """Publish only the metrics that are ready. After an error, the device may never finish, or may raise."""
        with suppress(RuntimeError):
            self._reports.flush(wait=False)

    # After the last step

    def leave(self, *, is_abandoned: bool = False) -> None:
        """Stop reading and saving steps, because the loop is over. It `is_abandoned` if the script has left it."""
        self.stage = Stage.LEFT
        self._loss_guard.call(stop_recording_for_session)
        self.run_state.end_checks()
        self.training.remove_saver(self.saver)
        self.updates.close()
        self.feeder.close()
        self._note_loop_ended()
        self._seed.loop_ended()
        if is_abandoned:
            self._early_exit.iterator_closed()
        else:
            self._early_exit.cancel()

    def exit(self, error: BaseException | None) -> None:
        """End the `with` block: report the script's `error`, or else finish the saves and reports."""
        context = self.context
        saver = self.saver
        self.run_state.end_checks()
        self.updates.close()
        self.training.remove_saver(self.saver)
        self._note_loop_ended()

        if error is not None and report.is_failure(error):
            # Report now, because the script's cleanup may be slow. The report is final once the script has ended.
            report.send(context, error, final=False)
            self._early_exit.cancel()
            self._flush_computed_reports()
            saver.leave()
        elif self.stage is not Stage.CREATED:
            # The script has called `run.save()`, and has left the loop before that step ended.
            if error is None and saver.save_due and self.stage >= Stage.LOOPING:
                self.stage = Stage.LEFT
                saver.save_due = False
                self._early_exit.cancel()
                saver.save_again()
            elif error is None or not report.exit_code_of(error):
                self._early_exit.copy()
            saver.finish()
            self._reports.flush(wait=True)
            self._trace_final_state()

        context.enter_phase(Phase.EXIT)
        self._audit.close(failed=error is not None)

    def _trace_final_state(self) -> None:
        """Under `zrun drill`, record the final state for the comparison with the undisturbed run."""
        if (trace := self.context.drill_tracer) is None:
            return
        shards, values = self.train_state.flatten()
        # A generator matters only through the steps that it affects, and libraries draw from Python's once per process.
        shards = [shard for shard in shards if not shard.name.startswith("rng/")]
        values = {key: value for key, value in values.items() if not key.startswith("rng/")}
        if not isinstance(self.train_state.loader, Loader):
            # A DataLoader's position names the job and has timings. The drill compares each step's samples.
            shards = [shard for shard in shards if not shard.name.startswith(SAMPLER)]
            values.pop(SAMPLER, None)
        trace.record_final_state(self.step, shards, values)

    def exit_without_collectives(self) -> None:
        """Take the place of `exit` if a script without a `with` block leaves `run.epochs()` early.

        That generator cannot tell a `break` from an exception on this rank alone. So this starts no collective, and
        leaves the rank's phase as it is for a possible error report.
        """
        if self.saver.save_due and not self.saver.accumulating and self.rank == 0:
            self.context.warn("the loop ended before the requested save; after a `break`, call run.save() again")
        self._flush_computed_reports()
        # In mid-step, the script may have raised, so a save in progress gets only a short time to finish.
        self.saver.leave(wait=not self.in_step)
        self._audit.close(failed=True)
