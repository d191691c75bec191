"""Session, the context manager that makes a training loop resumable.

It restores state, counts steps, saves periodically and stops all ranks at a common step. Serialization is in
zrun.state, and batching in zrun.data.
"""

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from types import TracebackType
from typing import Any, Final

import torch

from zrun.core.compat import Self
from zrun.core.errors import UsageError
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Flag, Phase, StopKind
from zrun.core.ipc.metric_limits import BoundedMetrics
from zrun.data.loader import Loader, Share
from zrun.state.capture import rng
from zrun.state.capture.accumulation import Accumulation
from zrun.state.capture.progress import Progress
from zrun.state.capture.rng import RngState
from zrun.state.capture.train_state import TrainState
from zrun.worker.audit.session import Audit
from zrun.worker.errors import report as errors_report
from zrun.worker.rank.context import current_rank
from zrun.worker.rank.device_steps import DeviceSteps
from zrun.worker.rank.groups import ensure_group, strategy_of
from zrun.worker.rank.mesh import DataParallel, UnknownLayoutError, from_mesh, infer
from zrun.worker.rank.parallelism import inspect_model
from zrun.worker.session import replay, stages
from zrun.worker.session.cadence import EveryEpochs
from zrun.worker.session.call_sites import call_site
from zrun.worker.session.dataloader_feeder import ScriptLoader
from zrun.worker.session.epochs import RepeatedPrologue, ResumedCount, SizedBatches, check_enumerate
from zrun.worker.session.loader_feeder import BatchFeeder
from zrun.worker.session.losses import LossMonitor
from zrun.worker.session.memory_tier import MemoryTier
from zrun.worker.session.reports import Reports
from zrun.worker.session.run_state import RunState
from zrun.worker.session.saving import CheckpointManager
from zrun.worker.session.stops import StopHandler, StopNotice

_END_OF_DATA: Final = object()
"""Returned instead of a batch when the data is exhausted."""
_MAX_ACCUMULATED_STEPS: Final = 1000
"""After this many consecutive gradient accumulation steps, a save no longer waits for an optimizer step."""
_PHASES: Final = {"eval": Phase.EVAL, "save": Phase.SAVE, "setup": Phase.SETUP, "exit": Phase.EXIT}


def _scaler_of_accelerate(optimizer: Any) -> Any:
    """Accelerate creates the gradient scaler itself, and hands it to the optimizers that it prepares."""
    given = (
        optimizer.values()
        if isinstance(optimizer, dict)
        else optimizer
        if isinstance(optimizer, list | tuple)
        else [optimizer]
    )
    return next((one.scaler for one in given if type(one).__name__ == "AcceleratedOptimizer"), None)


class Session:
    """Saves and restores the state of a training loop, so that a restarted job resumes exactly.

    Create and enter it on every rank, with the same arguments, after wrapping the model in DDP or FSDP. Entering
    creates the default process group if there is none. The objects are restored in place when the loop over `steps()`
    starts. Leaving the block waits for the save in progress. A job can checkpoint only one Session. Without zrun, the
    loop runs normally and nothing is saved or restored.

    Example::

        with Session(model=model, optimizer=optimizer, data=loader) as run:
            for batch in run.steps(total=1000):
                loss = compute_loss(model, batch)
                (loss * run.weight).backward()
                optimizer.step()
                optimizer.zero_grad()
                run.report(loss=loss)

    Args:
        model: A module, or a list or dict of modules. A DeepSpeed engine brings its optimizer and scheduler.
        optimizer: An optimizer, or a list or dict of them.
        scheduler: A learning rate scheduler, or a list or dict of them.
        scaler: A gradient scaler, or a list or dict of them.
        data: A Loader, or the script's own DataLoader. Without it, the script must restore its data position.
        mesh: A DeviceMesh with named dimensions, or the data-parallel process group. Samples and seeds are assigned
            by data-parallel rank. By default it is inferred from the model.
        **extras: Further state to save, by name: modules, or objects with `state_dict` and `load_state_dict`.

    Raises:
        UsageError: If `data` is neither a Loader nor a DataLoader.

    """

    def __init__(
        self,
        model: Any = None,
        optimizer: Any = None,
        scheduler: Any = None,
        scaler: Any = None,
        data: Any = None,
        *,
        mesh: Any = None,
        **extras: Any,
    ) -> None:
        if hasattr(mesh, "state_dict"):  # state to save that happens to have this name
            extras["mesh"], mesh = mesh, None
        if scaler is None and data is not None and not isinstance(data, Loader):
            scaler = _scaler_of_accelerate(optimizer)
        self._objects = (model, optimizer, scheduler, scaler, extras)
        self._loader = data if isinstance(data, Loader) else None
        self._script_loader = None if data is self._loader else ScriptLoader(current_rank(), data)
        self._mesh = mesh
        self._replica = DataParallel(0, 1)
        self._streams: RngState | None = None
        self._context = current_rank()
        self._state = RunState(self._context)
        self._reports = Reports(self._publish_metrics)
        self._stops = StopHandler(self._context)
        self._rank = self._world_size = 0
        self._saving: CheckpointManager | None = None
        self._memory: MemoryTier | None = None
        self._strategy = ""
        self._train_state: TrainState | None = None
        self._step = 0
        self._share: Share | None = None
        self._weight = 1.0
        self._accumulation: Accumulation | None = None
        self._accumulated_steps = 0
        """The number of consecutive steps that only accumulated gradients."""
        self._save_requested = False
        self._stop_by: float | None = None
        """Set when a stop is pending. Ranks stop at the next resumable step, or at any step after this Unix time."""
        self._in_loop = False
        self._entered_loop = False
        self._replay = replay.read_request()
        self._feeder: BatchFeeder | ScriptLoader | None = None
        self._every_epochs: EveryEpochs | None = None
        self._script_seed = 0
        self._resumed_count: ResumedCount | None = None
        self._epoch_batches: Iterator[Any] | None = None
        """What `batches()` will return in the current epoch."""
        self._step_began_at: float | None = None
        """Set while the script has the step's batch."""
        self._read_ahead_s = 0.0
        self._exits_itself = False
        """`epochs()` has entered the Session, because the script has no `with` block."""
        self._losses: LossMonitor | None = None
        self._audit: Audit | None = None
        self._metrics = BoundedMetrics(self._context.warn)

    @property
    def state(self) -> dict[str, Any]:
        """A dict for the script's own JSON-serializable values, such as the best loss.

        It is saved separately for each rank. After a resume, the values are available on entering the `with` block.
        """
        self._state.accessed = True
        if self._saving is None:
            self._state.early_uses.add(call_site())
        return self._state.values

    @state.setter
    def state(self, values: dict[str, Any]) -> None:
        self._state.values = values

    @property
    def step(self) -> int:
        """The current step, counted from 1. It is 0 before the loop, even on resume, and the last step after it."""
        return self._step

    @property
    def batch_id(self) -> str | None:
        """The id of the current global batch, or None without `data`."""
        return str(self._share.batch_id) if self._share is not None else None

    @property
    def batch_index(self) -> int:
        """The position of the next batch in its epoch, from 0, as in `enumerate(run.batches(), run.batch_index)`."""
        if self._resumed_count is not None:
            self._resumed_count.index_reads.add(call_site())
        return self._feeder.batch_index if self._feeder is not None else 0

    @property
    def weight(self) -> float:
        """The factor for the mean loss of the current batch or micro-batch.

        With it, gradients averaged over ranks equal those of the mean over the global batch, even if the ranks have
        different numbers of samples. It is 1.0 without a Loader.
        """
        return self._weight

    @property
    def stop_requested(self) -> bool:
        """Whether the job has been asked to stop.

        Use it to shorten long inner loops. Ranks may see it change at different times, so do not skip a collective
        because of it. The stop itself happens at the end of a step, on all ranks.
        """
        return self._stops.requested()

    @property
    def stop_notice(self) -> StopNotice | None:
        """The `deadline` (Unix time) and reason (`why`) of a requested stop, or None. Not collective."""
        return self._stops.notice()

    def __enter__(self) -> Self:
        context = self._context
        model, optimizer, scheduler, scaler, extras = self._objects
        self._rank, self._world_size = ensure_group(context.rank, context.world_size, model)
        context.session = True
        context.raise_flag(Flag.SESSION)
        streams = RngState(context.settings.seed, self._rank) if context.settings.rng == "stream" else None
        self._streams = streams
        data: Any = self._script_loader or self._loader
        self._train_state = train_state = TrainState(model, optimizer, scheduler, scaler, extras, streams, loader=data)
        self._saving = CheckpointManager(context, train_state, self._rank, self._world_size, context.settings.seed)
        self._accumulation = Accumulation(train_state)
        if self._replay is None:
            self._state.preview(self._saving.preview())
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None) -> None:
        if self._accumulation is not None:
            self._accumulation.close()
        if error is not None and errors_report.is_failure(error):
            # Report now, because the script's cleanup may be slow. The report is final once the script has ended.
            errors_report.send(self._context, error, final=False)
            if self._memory is not None:
                self._memory.leave()
            if self._saving is not None:
                self._saving.abandon()
        elif self._saving is not None:
            if error is None and self._save_requested and self._entered_loop:  # the script left the loop early
                self._in_loop = self._save_requested = False
                self.save()
            self._saving.finish()
            self._reports.flush(wait=True)
            if self._memory is not None:
                self._memory.finish()
            if self._context.trace is not None and self._train_state is not None:
                self._context.trace.record_final_state(self._step, *self._train_state.flatten())
        self._context.enter_phase(Phase.EXIT)
        if self._audit is not None:
            self._audit.close(failed=error is not None)

    def steps(self, total: int | None = None) -> Iterator[Any]:
        """Restore the newest saved state, then yield once for each remaining step.

        Call it once, on every rank, inside the `with` block. A step is complete when the loop requests the next item.
        Snapshots, checkpoints and stops happen at that point, and the last step is saved before the loop ends.

        Args:
            total: The number of steps of the whole run, over all attempts. The loop also ends, at the same step on all
                ranks, when the Loader's `epochs` are done or its stream is exhausted.

        Yields:
            This rank's share of a global batch, which is a list of micro-batches if the Loader has `micro_batch`.
                A DataLoader's batches are yielded unchanged, epoch after epoch. Without `data`, the step number.

        Raises:
            UsageError: If it is called twice or outside the block, or another Session has already trained.
            CheckpointError: If the saved state cannot be restored, or three consecutive saves fail.
            BadLossError: If `data.on_bad_loss` is enabled and any rank reports a bad loss.
            ResumeRiskError: If `checkpoint.strict` is set and a resume might not be exact.
            SystemExit: With code 0, after the save for a requested stop.

        """
        if self._saving is None:
            raise UsageError("steps() must be called inside `with Session(…) as run:`")
        self._start_loop("steps")
        self._restore(total)
        own, epoch = self._script_loader, -1
        try:
            while total is None or self._step < total:
                if own is not None and epoch != own.epoch:
                    own.begin_epoch(epoch := own.epoch)
                    own.set_epoch()
                given = self._next_batch()
                if given is _END_OF_DATA:
                    if own is None:
                        self._save_last_step()
                        return
                    own.end_epoch(epoch, self._step)
                    continue
                yield given
                self._complete_step()
                if own is not None and not self._epoch_continues(epoch):
                    own.end_epoch(epoch, self._step)
                self._end_step(last=total is not None and self._step >= total)
        finally:
            self._leave_loop()

    def epochs(self, epochs: int | range) -> Iterator[int]:
        """Restore the newest saved state, then yield each remaining epoch. Use it with `batches()`, not `steps()`.

        It needs no `with` block. An epoch's last step is saved only after the rest of the outer loop's body, so
        validation and a scheduler step there take effect exactly once.

        Example::

            for epoch in run.epochs(10):
                sampler.set_epoch(epoch)
                for batch in run.batches():
                    train_on(batch)
                scheduler.step(validate())

        Args:
            epochs: The number of epochs of the whole run, or a range of their numbers.

        Raises:
            UsageError: If the Session has no `data`, or an epoch does not call `batches()`. See also `steps()`.

        """
        numbers = epochs if isinstance(epochs, range) else range(epochs)
        if self._script_loader is None and (self._loader is None or self._loader.kind == "stream"):
            raise UsageError(
                "epochs() requires a DataLoader, or a Loader with a length",
                "pass it as Session(data=...), or use steps()",
            )
        self._start_loop("epochs")
        if self._saving is None:
            self._state.report_early_reads()
            self.__enter__()
            self._exits_itself = True
        try:
            self._restore(None, len(numbers))
            yield from self._run_epochs(numbers)
        except BaseException as error:
            self._leave_loop(error)
            raise
        self._leave_loop()

    def batches(self) -> Iterator[Any]:
        """Iterate over the remaining batches of the current epoch, one per step. `break` ends the epoch.

        Its `len()` is that of the whole epoch, also after a resume.

        Raises:
            UsageError: If it is called outside a loop over `epochs()`, or twice in an epoch.

        """
        batches, self._epoch_batches = self._epoch_batches, None
        if batches is None or self._feeder is None:
            raise UsageError("batches() must be called once per epoch, inside `for epoch in run.epochs(…):`")
        check_enumerate(self._context, sys._getframe(1))  # noqa: SLF001
        if self._resumed_count is not None:
            self._resumed_count.batches_call = call_site()
        length = self._feeder.length
        return batches if length is None else SizedBatches(batches, length)

    def _run_epochs(self, numbers: range) -> Iterator[int]:
        feeder, context = self._feeder, self._context
        assert feeder is not None
        assert self._train_state is not None
        while (epoch := feeder.epoch) < len(numbers) and feeder.upcoming() is not None:
            before = self._step
            repeated = RepeatedPrologue(context, self._train_state, self._state) if feeder.batch_index else None
            self._epoch_batches = self._run_batches(epoch, repeated)
            self._resumed_count = ResumedCount() if feeder.batch_index else None
            self._begin_epoch(epoch, numbers[epoch])
            try:
                yield numbers[epoch]
            except GeneratorExit:
                if self._step > before and self._step_began_at is None and self._in_loop:
                    feeder.end_epoch(epoch, self._step)  # for a save after early stopping
                raise
            if self._epoch_batches is not None:
                raise UsageError(
                    f"epoch {numbers[epoch]} ended without a call of run.batches()",
                    "replace `for batch in loader` with `for batch in run.batches()`",
                )
            if self._step_began_at is not None:  # the script left the inner loop early
                self._complete_step()
            if self._script_loader is not None:
                self._script_loader.require_equal_steps(self._step)
            feeder.end_epoch(epoch, self._step)
            last = epoch + 1 == len(numbers) or feeder.upcoming() is None
            if self._step > before:
                self._end_step(last=last)
            elif last:
                self._in_loop = False
                self.save()

    def _run_batches(self, epoch: int, repeated: RepeatedPrologue | None) -> Iterator[Any]:
        assert self._feeder is not None
        try:
            if repeated is not None:
                repeated.undo()
            del repeated  # it holds copies of tensors
            more = (upcoming := self._feeder.upcoming()) is not None and upcoming.epoch == epoch
            if self._context.phase()[0] is Phase.EVAL:
                self._context.enter_phase(Phase.STEP)
            while more and (given := self._next_batch()) is not _END_OF_DATA:
                yield given
                self._complete_step()
                if more := self._epoch_continues(epoch):
                    self._end_step(last=False)
        except (Exception, SystemExit) as error:
            self._leave_loop(error)
            raise
        self._context.enter_phase(Phase.EVAL)

    def _begin_epoch(self, epoch: int, number: int) -> None:
        """Seed the shuffle from the script's own seed, which decides whether it is the same on all ranks."""
        if self._script_loader is not None:
            self._script_loader.begin_epoch(number)
        elif self._streams is None:
            rng.seed_step(self._script_seed, 0, -2 - epoch)

    def _completed_epochs(self) -> int:
        assert self._feeder is not None
        return self._feeder.epoch if self._script_loader is None else self._script_loader.completed_epochs()

    def _epoch_continues(self, epoch: int) -> bool:
        assert self._feeder is not None
        began_at = time.monotonic()
        continues = self._feeder.has_next(epoch)
        self._read_ahead_s = time.monotonic() - began_at
        return continues

    def _start_loop(self, method: str) -> None:
        if self._entered_loop:
            raise UsageError(
                f"{method}() can be called only once per Session",
                "for an epoch loop, use run.epochs() and run.batches()",
            )
        self._entered_loop = self._in_loop = True
        self._script_seed = torch.initial_seed()

    def _leave_loop(self, error: BaseException | None = None) -> None:
        self._in_loop = False
        if self._feeder is not None:
            self._feeder.close()
        if not self._exits_itself:
            return
        self._exits_itself = False
        if not isinstance(error, GeneratorExit):
            self.__exit__(None, error, None)
            return
        # Either a `break` or an exception in the loop's body: start no collective, and keep the phase for the report.
        assert self._saving is not None
        if self._save_requested and not self._accumulated_steps and self._rank == 0:
            self._context.warn("the loop ended before the requested save; after a `break`, call run.save() again")
        if self._memory is not None:
            self._memory.leave()
        if self._step_began_at is None:
            self._saving.finish()
        else:
            self._saving.abandon()
        if self._accumulation is not None:
            self._accumulation.close()
        if self._audit is not None:
            self._audit.close(failed=True)

    def _next_batch(self) -> Any:
        began_at = time.monotonic() - self._read_ahead_s
        given = self._begin_step(self._step + 1)
        if given is not _END_OF_DATA:
            self._step_began_at = began_at
            if self._audit is not None:
                self._audit.step_begun(self._step, given)
            if self._replay is not None:
                self._replay.hand_over(sys._getframe(2), self._step, self._samples())  # noqa: SLF001
        return given

    def _restore(self, total: int | None, epochs: int | None = None) -> None:
        saving, context, loader = self._saving, self._context, self._loader
        assert saving is not None
        model, optimizer, *_ = self._objects
        self._strategy = strategy_of(model, optimizer)
        if context.first_steps is not None:
            context.first_steps.parallelism = inspect_model(model, optimizer, self._world_size)
        saving.fingerprint = {"seed": context.settings.seed, "total_steps": total, "rng": context.settings.rng}
        self._replica = self._find_replica()
        if self._streams is not None:
            self._streams.rank = self._replica.rank
        context.has_loader = loader is not None and epochs is None  # between epochs, other loaders' reads are progress
        if loader is not None:
            self._feeder = BatchFeeder(context, loader, self._rank)
            saving.fingerprint |= self._feeder.attach(self._replica)
        elif self._script_loader is not None:
            self._feeder = self._script_loader
            saving.fingerprint |= self._feeder.attach(
                self._replica, self._rank, self._world_size, epoch_loop=epochs is not None
            )
        elif context.settings.save_every_epochs:
            raise UsageError(
                "checkpoint.every is in epochs, but this Session has no data",
                "pass your loader as Session(data=...), or give the interval in steps or as a duration",
            )
        if epochs is not None and self._feeder is not None:
            saving.fingerprint["total_epochs"] = epochs
            total = epochs * self._feeder.length if self._feeder.length else None
        if context.heartbeat is not None and total is not None:
            context.heartbeat.set_total(total)
        if self._replay is not None:
            self._step = self._replay.seek(loader, context.settings.quarantined)
            return
        if context.settings.on_bad_loss != "off":
            self._losses = LossMonitor(context, self._rank, self._world_size)
        if saving.detect_stages(self._replica.rank):
            self._strategy = stages.STRATEGY
        progress = saving.restore(total)
        if progress is not None:
            self._step = progress.step
            context.data_position_unknown = self._feeder is None and progress.step > 0
        self._state.restore(progress)
        if self._feeder is not None:
            self._feeder.seek(progress)
            if every := context.settings.save_every_epochs:
                self._every_epochs = EveryEpochs(every, self._completed_epochs())
        saving.initial(self._progress() if progress is None else replace(progress, strategy=self._strategy))
        if self._train_state is not None and context.restored:  # otherwise nothing is ever saved
            self._audit = Audit(context, self._train_state, self._rank, self._world_size, self._step)
        self._memory = saving.memory(self._step)
        if progress is not None:
            self._update_memory_tier()
        context.enter_phase(Phase.FIRST_STEP)
        if context.heartbeat is not None:
            context.device_steps = DeviceSteps(model, self._step, context.settings.sync_steps, context.warn)

    def _find_replica(self) -> DataParallel:
        if self._mesh is not None:
            return from_mesh(self._mesh)
        if self._world_size > 1:
            given = self._objects[0]
            models = (
                given.values() if isinstance(given, dict) else given if isinstance(given, list | tuple) else [given]
            )
            has_data = self._loader is not None or self._script_loader is not None
            try:
                return infer(models, compare_models=has_data)
            except UnknownLayoutError as error:
                if self._rank == 0 and (has_data or self._streams is None):
                    self._context.warn(
                        f"{error}. Each rank gets its own samples and seeds, which is wrong if ranks hold parts of "
                        f"one model; {error.hint}"
                    )
            except UsageError:
                if has_data or self._streams is None:  # otherwise the script assigns samples and seeds
                    raise
        return DataParallel(self._rank, self._world_size)

    def _progress(self, cursor: dict[str, Any] | None = None) -> Progress:
        feeder = self._feeder
        if cursor is None:
            cursor = feeder.cursor() if feeder is not None else {}
        return Progress(
            step=self._step,
            cursor=cursor,
            batch=self.batch_id,
            run_state=dict(self._state.values),
            quarantined=feeder.skipped if feeder is not None else [],
            strategy=self._strategy,
        )

    def _begin_step(self, step: int) -> Any:
        """Publish the step and batch id, then read the batch.

        A batch that crashes its reader can thus be identified.
        """
        context = self._context
        if self._memory is not None:
            self._memory.before_step()
        upcoming = self._feeder.upcoming() if self._feeder is not None else None
        if self._feeder is not None and upcoming is None:
            return _END_OF_DATA
        context.begin_step(step, upcoming, time.time())
        self._stops.on_step_start(step)
        self._step = step
        self._weight = 1.0
        own_streams = context.settings.rng == "stream"
        given: Any = step
        if self._feeder is not None:
            context.raise_flag(Flag.IN_LOADER)
            if context.faults is not None and upcoming is not None:
                context.faults.before_read(step, upcoming)
            share = self._feeder.read(step)
            context.lower_flag(Flag.IN_LOADER)
            if share is None:
                self._step = step - 1
                return _END_OF_DATA
            if share.batch_id != upcoming:  # the prediction can be wrong at the end of a stream's epoch
                context.begin_step(step, share.batch_id, time.time())
            self._share = share
            self._weight = share.weight
            given = share.data
        if not own_streams:
            rng.seed_step(context.settings.seed, self._replica.rank, step)
        if context.device_steps is not None:
            context.device_steps.begin_step(step)
        return given

    def _update_memory_tier(self) -> None:
        """Pass the completed step to the memory tier, which may take a snapshot."""
        feeder = self._feeder
        if self._memory is not None:
            cursor = feeder.cursor_later() if feeder is not None else dict
            self._memory.step_done(self._progress({}), cursor, accumulating=self._accumulated_steps > 0)

    def _samples(self) -> int:
        return self._share.samples if self._share is not None else 0

    def _save_last_step(self) -> None:
        """Save the previous step, which has turned out to be the last."""
        assert self._saving is not None
        self._save_requested = False
        self._saving.save_now(self._progress())

    def _complete_step(self) -> None:
        """Count the step whose batch the script has just used."""
        if self._replay is not None:
            raise SystemExit(0)
        context, step, began_at, self._step_began_at = self._context, self._step, self._step_began_at, None
        assert began_at is not None
        if self._resumed_count is not None:
            self._resumed_count.check(context)
            self._resumed_count = None
        self._reports.flush(wait=self._losses is not None or context.trace is not None)
        if self._losses is not None:
            self._losses.check(step)  # before anything of this step is counted or saved
        if context.phase()[0] is Phase.FIRST_STEP:
            context.enter_phase(Phase.STEP)
        context.complete_step(step, time.monotonic() - began_at)

    def _end_step(self, *, last: bool) -> None:
        """Take a snapshot, save or stop, if one is due after the completed step."""
        context, saving, step = self._context, self._saving, self._step
        assert saving is not None
        self._accumulated_steps = (
            self._accumulated_steps + 1 if self._accumulation is not None and self._accumulation.under_way() else 0
        )
        for name in self._accumulation.unprotected if self._accumulation is not None else ():
            context.report_risk(
                "inexact-resume",
                f"{name} keeps gradients across steps in which another optimizer runs, and gradients are not saved",
                "Accumulate within one step of run.steps(), or call zero_grad() if these gradients are not needed.",
            )
        if not last:
            self._update_memory_tier()  # before a save, which waits for ranks that may be dead by now
        if self._audit is not None:
            self._audit.step_done(step, self._state.values)
        # After the last step, finish normally even if a stop was requested.
        asked = StopKind.NONE if last else self._stops.on_step_end(step)
        if asked is StopKind.STOP:
            self._stop_by = self._stops.halfway()
        self._save_requested |= saving.due(step) or asked is StopKind.SAVE
        if self._every_epochs is not None:
            self._save_requested |= self._every_epochs.due(self._completed_epochs())
        stopping = self._stop_by is not None and not last
        if not last and not ((stopping or self._save_requested) and self._may_save()):
            return
        self._save_requested = False
        progress, reusable = self._progress(), None
        # A job that resumed from a snapshot of its last step would end without saving that step.
        if self._memory is not None and not last:
            reusable = partial(self._memory.before_checkpoint, progress, accumulating=self._accumulated_steps > 0)
        if not (last or stopping):
            saving.save(progress, reusable)
            return
        saved = saving.save_now(progress, reusable)
        if stopping:
            context.note(RankEventKind.STOPPED_AT, step=step, saved=saved)
            context.raise_flag(Flag.STOPPED_SAFE)
            raise SystemExit(0)

    def _may_save(self) -> bool:
        """Postpone a save during gradient accumulation, because gradients are not saved. Collective."""
        assert self._saving is not None
        late = self._accumulated_steps >= _MAX_ACCUMULATED_STEPS or (
            self._stop_by is not None and time.time() >= self._stop_by
        )
        may = self._saving.agreed(ready=not self._accumulated_steps, late=late)
        if may and self._accumulated_steps and self._rank == 0:
            self._context.warn(
                f"step {self._step} is saved although no optimizer has stepped for {self._accumulated_steps} steps: "
                "resuming from it loses the accumulated gradients"
            )
        return may

    def micro(self, batch: Any) -> Iterator[Any]:
        """Iterate over the micro-batches of a step, for gradient accumulation.

        Every rank gets the same number of micro-batches, and `weight` is set for each. A rank with too few samples gets
        a placeholder with weight 0.

        Args:
            batch: The value that `steps()` yielded.

        Yields:
            Each micro-batch, or the whole batch once if the Loader has no `micro_batch`.

        Raises:
            UsageError: If `batch` is not the current step's list of micro-batches.

        """
        share = self._share
        if share is None or len(share.parts) == 1:
            yield batch[0] if share is not None and batch is share.parts else batch
            return
        if not isinstance(batch, list) or len(batch) != len(share.parts):
            raise UsageError("micro() requires the batch that steps() yielded")
        whole = self._weight
        try:
            for part, weight in zip(batch, share.part_weights, strict=True):
                self._weight = weight
                yield part
                self._context.progressed()
        finally:
            self._weight = whole

    def report(self, **metrics: Any) -> None:
        """Report metrics for the progress line and the dashboard.

        Any rank may call it, and it is not collective. Inside the loop it does not wait for the accelerator: a tensor
        is read once the device has computed it.

        Args:
            **metrics: Numbers or one-element tensors. `data.on_bad_loss` checks the one named `loss`.

        """
        if self._context.heartbeat is None and self._losses is None:
            return
        self._reports.add(self._step, metrics)
        self._reports.flush(wait=not self._in_loop)

    def _publish_metrics(self, step: int, taken: dict[str, Any]) -> None:
        if self._audit is not None:
            self._audit.reported(step, taken)
        if self._losses is not None:
            self._losses.record(taken)
        if self._context.trace is not None:
            self._context.trace.record_metrics(taken)
        if self._context.heartbeat is not None:
            self._context.heartbeat.put_metrics(self._metrics.update(taken))

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Apply a separate watchdog timeout to a block, as in `with run.phase("eval"):`.

        Enter it on each rank that runs the block. It is not collective.

        Args:
            name: `eval`, `save`, `setup`, `exit`, or a custom name, whose timeout is set in `watchdog.phases`.

        """
        before = self._context.phase()
        known = _PHASES.get(name, Phase.OWN)
        self._context.enter_phase(known, name if known is Phase.OWN else "")
        entered = self._context.phase()
        try:
            yield
        except BaseException as error:  # record the phase in case the error ends the script
            errors_report.record_origin(self._context, error)
            raise
        finally:
            if self._context.phase() == entered:  # otherwise training has continued and ended the outer phase too
                self._context.enter_phase(*before)

    def save(self) -> None:
        """Request a checkpoint. Call it on every rank, at the same step.

        Inside the loop, the checkpoint is written in the background after the current step, or after the next optimizer
        step during gradient accumulation. After the loop, the call saves at once and blocks until it is done. A failed
        save is reported as a warning.
        """
        if self._saving is None or self._in_loop:
            self._save_requested = True
        else:
            if self._memory is not None:
                self._memory.supersede(self._step)
            self._saving.save_again(self._progress())
