"""Session, the context manager that makes a training loop resumable: how a step, a snapshot and a resume fit together.

The idea: between two steps lies a *safe point*, where the whole state of the run is the registered objects, the data
position and `run.state`. zrun copies the state of a safe point, and a restarted script is put back at one. The script
runs again from its first line, so everything else is rebuilt by its own code. docs/reference/glossary.md has the terms.

Session only presents the API. The work is done by parts with one job each:

    Loop                 the stages below; begins and completes each step                   session/loop.py
      EpochLoop          drives it for `epochs()` and `batches()`                           session/epochs.py
      Feeder             the data and its position                                          session/feeder.py
      Generators         the random generators, and who seeds them                          session/generators.py
    Training             counts the steps, and acts at each safe point                      zrun.watch.steps
      StopHandler        agrees with the agent on the step of a stop or requested save      zrun.watch.steps
      StateSaver         restores the state, and takes snapshots and checkpoints            saves/state_saver.py
        MemoryTier       snapshots in the node's memory, which outlives the rank            memory/
        CheckpointManager  checkpoints on disk, written in the background                   saves/saving.py

A part that is switched off is replaced by one that does nothing. Below them, components/ turns objects into named
shards (TrainState), data/ reads and seeds batches, and audit/ looks for unsaved state.

Stages
    CREATED   Nothing has happened yet. The `with` statement enters the Session, or else `epochs()` does.
    ENTERED   The process groups exist, and `run.state` has the values of the newest save. Nothing else is loaded yet.
              If that save proves unreadable, the restore replaces the values with those of an older one.
    LOOPING   The first `next()` of the loop has restored the state. `save()` now waits for the next safe point.
    LEFT      The loop is over. `save()` writes at once, and leaving the block waits for the save in progress.
              After a `break`, the state is copied, and stored at the script's end; see session/early_exit.py.

A step
    1. Begin: publish the step and its batch id in the heartbeat, and read the batch. With `rng: derived`, seed the
       generators from (seed, data-parallel rank, step). With `rng: stream` they run on, and are saved with the state.
    2. The script's body runs.
    3. Complete, when the script asks for the next batch: check the loss, and count the step in the heartbeat.
    4. The safe point: take a snapshot if one is due, run the audit, then save or stop if that is due.

A snapshot and a checkpoint hold the same *shards*, which are each rank's parts of the tensors. A snapshot copies them
to memory that the node's shim keeps open, so it is cheap and frequent. A checkpoint writes them to disk, from the
snapshot of the same step if it can.

A resume
    1. The ranks agree on the newest step that is complete for all of them: in this node's memory, in another node's,
       or on disk. If it cannot be read, they all try the next one.
    2. They load it into the script's objects in place, and fence off earlier attempts.
    3. The feeder seeks to the saved position, and the loop continues with the following step. That step gets the same
       batch and random numbers as before, so it computes the same result.

Invariants
    No step is saved before it is complete. A save also waits for accumulated gradients to be applied, within a limit.
    A stop, a periodic save and a snapshot never change the numbers that training computes.

Errors
    An exception of the script is reported at once and then propagates. No collective is started, since a peer may be
    dead: the rank keeps its snapshots, and gives a save in progress ten seconds.
    A failed snapshot or audit is a warning. So is a failed save, until three have failed in a row.
    If the last save fails, the script goes on, and the job fails at its end unless the script has saved weights.
    If checkpoints exist but none can be restored, every rank raises CheckpointError, and none starts over.
    A stop saves, and then raises SystemExit(0) from the loop, so that the code after it does not run. After Ctrl-C,
    it raises KeyboardInterrupt. If the script has a handler for the signal that caused the stop, that runs instead, and
    the loop goes on without further saves.
"""

import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager
from types import TracebackType
from typing import Any, Final

from zrun.core import env
from zrun.core.compat import Self
from zrun.core.errors import UsageError
from zrun.core.ipc.heartbeat import Phase
from zrun.state.data.loader import Loader
from zrun.state.session.call_sites import call_site
from zrun.state.session.components import Components
from zrun.state.session.dataloader_feeder import DataLoaderFeeder
from zrun.state.session.epochs import Batches, EpochLoop
from zrun.state.session.feeder import Feeder
from zrun.state.session.loader_feeder import LoaderFeeder
from zrun.state.session.loop import Loop, Stage
from zrun.watch.errors.phases import in_phase
from zrun.watch.objects.wrappers import as_object_list
from zrun.watch.rank.context import current_rank
from zrun.watch.steps.stops import StopNotice

_PHASES: Final = {"eval": Phase.EVAL, "save": Phase.SAVE, "setup": Phase.SETUP, "exit": Phase.EXIT}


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
        if hasattr(mesh, "state_dict"):  # no DeviceMesh, but one of the `extras`, such as a trainable 3D mesh
            extras["mesh"] = mesh
            mesh = None

        self._context = context = current_rank()
        if data is None:
            feeder = Feeder(context)
        elif isinstance(data, Loader):
            feeder = LoaderFeeder(context, data)
        else:
            feeder = DataLoaderFeeder(context, data)
            if scaler is None:  # Accelerate creates one itself, and hands it to the optimizers that it prepares
                prepared = (
                    wrapper for wrapper in as_object_list(optimizer) if type(wrapper).__name__ == "AcceleratedOptimizer"
                )
                scaler = next((wrapper.scaler for wrapper in prepared), None)

        creator = str(sys._getframe(1).f_globals.get("__name__"))  # noqa: SLF001
        components = Components(model, optimizer, scheduler, scaler, extras, mesh, feeder, creator)
        loop_class = Loop
        if env.get(env.REPLAY):  # `zrun batches --replay` runs one batch again
            from zrun.state.session.replay import ReplayLoop  # it imports the debugger

            loop_class = ReplayLoop
        self._loop = loop_class(context, components)
        self._epoch_loop = EpochLoop(self._loop)

    @property
    def state(self) -> dict[str, Any]:
        """A dict for the script's own values, such as the best loss: numbers, strings, containers and small tensors.

        Until the loop is over, assigning a value that cannot be saved raises UsageError.

        It is saved separately for each rank. After a resume, the values are available on entering the `with` block.
        """
        state = self._loop.run_state
        # Record the access, so that zrun can warn if the script has seen other values than the restored ones. That
        # happens if the restore falls back to an older save, or if the script reads them before the block is entered.
        state.accessed = True
        if self._loop.stage is Stage.CREATED:
            state.early_uses.add(call_site())
        return state.values

    @state.setter
    def state(self, values: dict[str, Any]) -> None:
        self._loop.run_state.replace(values)

    @property
    def step(self) -> int:
        """The current step, counted from 1. It is 0 before the loop, even on resume, and the last step after it."""
        return self._loop.step

    @property
    def updates(self) -> int:
        """The number of optimizer steps so far, over all attempts. With gradient accumulation, `step` is higher.

        It includes a step that a loss scaler has skipped. Optimizers that step on the same batch count once. Read it
        inside the loop or the `with` block.
        """
        return self._loop.updates.read()

    @property
    def batch_id(self) -> str | None:
        """The id of the current global batch, or None without `data`."""
        return self._loop.batch_id

    @property
    def batch_index(self) -> int:
        """The position of the next batch in its epoch, from 0, as in `enumerate(run.batches(), run.batch_index)`."""
        # zrun warns of a script that counts batches from 0 after a resume, unless the script makes use of this index.
        self._epoch_loop.count.index_reads.add(call_site())
        # The position is (epoch, batch within the epoch).
        return self._loop.feeder.position[1]

    @property
    def weight(self) -> float:
        """The factor for the mean loss of the current batch or micro-batch.

        With it, gradients averaged over ranks equal those of the mean over the global batch, even if the ranks have
        different numbers of samples. It is 1.0 without a Loader.
        """
        return self._loop.weight

    @property
    def stop_requested(self) -> bool:
        """Whether the job has been asked to stop.

        Use it to shorten long inner loops. Ranks may see it change at different times, so do not skip a collective
        because of it. The stop itself happens at the end of a step, on all ranks.
        """
        return self._loop.training.stop_handler.requested()

    @property
    def stop_notice(self) -> StopNotice | None:
        """The `deadline` (Unix time) and reason (`why`) of a requested stop, or None. Not collective."""
        return self._loop.training.stop_handler.notice()

    def __enter__(self) -> Self:
        self._loop.enter()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None) -> None:
        self._loop.exit(error)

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
            SystemExit: With code 0, after the save for a requested stop, unless the script handles the signal.
            KeyboardInterrupt: In its place, after the save for Ctrl-C.

        """
        return self._loop.steps(total)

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
        return self._epoch_loop.epochs(epochs)

    def batches(self) -> Batches:
        """Iterate over the remaining batches of the current epoch, one per step. `break` ends the epoch.

        Its `len()` is that of the whole epoch, also after a resume, if the loader has a length. Its `start` is the
        position of its first batch in the epoch, as in `enumerate(batches, batches.start)`.

        Raises:
            UsageError: If it is called outside a loop over `epochs()`, or twice in an epoch.

        """
        return self._epoch_loop.batches(sys._getframe(1))  # noqa: SLF001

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
        loop = self._loop
        # The share is this rank's part of the global batch, and its parts are the micro-batches. Only a Loader has one.
        share = loop.share
        if share is None:
            yield batch
            return
        if len(share.parts) == 1:
            # With `micro_batch`, `steps()` has yielded the list `share.parts`. Without, it has yielded the only part.
            yield batch[0] if batch is share.parts else batch
            return

        if not isinstance(batch, list) or len(batch) != len(share.parts):
            raise UsageError("micro() requires the batch that steps() yielded")
        batch_weight = loop.weight
        try:
            for micro_batch, weight in zip(batch, share.part_weights, strict=True):
                loop.weight = weight
                yield micro_batch
                self._context.report_progress()
        finally:
            loop.weight = batch_weight

    def report(self, **metrics: Any) -> None:
        """Report metrics for the progress line and the dashboard.

        Any rank may call it, and it is not collective. Inside the loop it does not wait for the accelerator: a tensor
        is read once the device has computed it. Until the loop reports a training loss, zrun records the scalars on
        which it calls `backward()`. It checks them for NaN in any case.

        Args:
            **metrics: Numbers or one-element tensors. `data.on_bad_loss` checks the one named `loss`.

        """
        self._loop.report(metrics)

    def phase(self, name: str) -> AbstractContextManager[None]:
        """Apply a separate watchdog timeout to a block, as in `with run.phase("eval"):`.

        Enter it on each rank that runs the block. It is not collective.

        Args:
            name: `eval`, `save`, `setup`, `exit`, or a custom name, whose timeout is set in `watchdog.phases`.

        """
        # Phase.OWN stands for every custom phase, so only that one needs its name passed on.
        phase = _PHASES.get(name, Phase.OWN)
        # With `until_training`, the end of the block does not undo a phase that training has entered meanwhile.
        return in_phase(self._context, phase, name if phase is Phase.OWN else "", until_training=True)

    def save(self) -> None:
        """Request a checkpoint. Call it on every rank, at the same step.

        Inside the loop, the checkpoint is written in the background after the current step, or after the next optimizer
        step during gradient accumulation. After the loop, the call saves at once and blocks until it is done. A failed
        save is reported as a warning.
        """
        self._loop.save()
