"""Exact resume for training loops that use Accelerate. Import Resumable from zrun.integrations.accelerate.

Accelerate's `save_state` and `load_state` handle the training state. zrun adds the data position, seeding and
checksums. This module does not import Accelerate.

`SealedCheckpoints` does the seeding, serves zrun's requests to save or stop, and writes a *seal* for each save. That is
a file with its checksums, its step and each rank's `[epoch, batch]`.
"""

import math
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch

from zrun.core.errors import UsageError
from zrun.core.field_effects import Script
from zrun.core.guard import Guard
from zrun.integrations.accelerate.step_folders import StepFolders
from zrun.restart.resume.model_changes import ModelChanges
from zrun.state.data.loader_parts import length_of
from zrun.state.resume.sealed_checkpoints import SealedCheckpoints, ddp_of
from zrun.watch.steps.framework import FrameworkSteps, framework_steps_of
from zrun.worker.startup import seeds


class Resumable:
    """Makes an Accelerate training loop resume exactly from its newest complete checkpoint.

    Create one per loop, on every rank, after `accelerator.prepare`. Under zrun, it also saves or stops at a common step
    on request.

    Example::

        run = Resumable(accelerator, "checkpoints", every=500)
        for batch in run.batches(loader, epochs=3):
            with accelerator.accumulate(model):
                ...

    Args:
        accelerator: The Accelerator that prepared the model, optimizer and loader.
        folder: The directory for checkpoints, which are named `step-NNNNNN`.
        every: The number of optimizer steps between saves. None saves only on request.
        keep: The number of this job's newest checkpoints to retain.

    Attributes:
        step: The number of completed optimizer steps, over all attempts.
        epoch: The current epoch, counted from 0.

    Raises:
        UsageError: If `every` or `keep` is less than 1.

    """

    def __init__(self, accelerator: Any, folder: str | Path, *, every: int | None = None, keep: int = 2) -> None:
        if keep < 1 or (every is not None and every < 1):
            raise UsageError("Resumable: every and keep must be at least 1")
        # Switch to the job's seed, in case zrun's scan of the script has missed that it uses this API.
        seeds.api_used()

        self.step = 0
        """Optimizer steps done, over all attempts."""
        self.epoch = 0
        self._batches_done = 0
        """Batches of this epoch that are done, on each rank."""

        self._accelerator = accelerator
        self._every = every
        root = Path(folder).absolute()
        self._sealed = SealedCheckpoints()
        self._folders = StepFolders(root, keep, accelerator, self._sealed)
        self._steps = framework_steps_of(self._sealed.context)
        self._guard = Guard("Accelerate step tracking", self._sealed.context.warn)
        self._requested_by_script = False
        self._at_step_start = True
        self._has_begun = False

    def save(self) -> None:
        """Request a checkpoint at the end of the current optimizer step. Call it on every rank, at the same step."""
        self._requested_by_script = True

    def batches(self, loader: Any, *, epochs: int | None = None, total: int | None = None) -> Iterator[Any]:
        """Restore the newest complete checkpoint, then yield the remaining batches. Call it once, on every rank.

        Args:
            loader: A DataLoader returned by `accelerator.prepare`.
            epochs: Stop after this many epochs, over all attempts.
            total: Stop after this many optimizer steps, over all attempts.

        Yields:
            This rank's batches from `loader`.

        Raises:
            UsageError: If it is called twice, neither limit is given, or the loader is stateful.
            CheckpointError: If the folder has only damaged checkpoints, or only those of another job.
            SystemExit: With code 0, after the save for a requested stop.
            KeyboardInterrupt: In its place, after the save for Ctrl-C.

        """
        if self._has_begun:
            raise UsageError("batches() can be called only once")
        if epochs is None and total is None:
            raise UsageError("batches() requires epochs or total")
        if getattr(loader, "use_stateful_dataloader", False):
            raise UsageError("Resumable does not support a stateful DataLoader", "prepare a plain DataLoader")
        self._has_begun = True
        self._restore(loader, total)
        try:
            while (epochs is None or self.epoch < epochs) and (total is None or self.step < total):
                yield from self._one_epoch(loader, total)
        finally:
            self._sealed.end()
            self._track(lambda steps: steps.on_train_end())

    def _track(self, report: Callable[[FrameworkSteps], None]) -> None:
        """Report progress to the watchdog, if the script runs under zrun. An error only ends the reporting."""
        if self._sealed.context.heartbeat is not None and not self._guard.disabled:
            with self._guard:
                report(self._steps)

    def _one_epoch(self, loader: Any, total: int | None) -> Iterator[Any]:
        self._sealed.begin_epoch(self.epoch, loader)
        if hasattr(loader, "set_epoch"):
            loader.set_epoch(self.epoch)
        remaining_batches = loader
        if self._batches_done:
            remaining_batches = self._accelerator.skip_first_batches(loader, self._batches_done)
        for batch in remaining_batches:
            self._begin_batch()
            yield batch
            self._batches_done += 1
            # Accelerate sets this for the last micro-batch of an accumulation, with which the optimizer steps.
            if self._accelerator.sync_gradients:
                self._end_step(loader, total)
            if total is not None and self.step >= total:
                return
        self.epoch += 1
        self._batches_done = 0

    def _begin_batch(self) -> None:
        if self._at_step_start:
            self._at_step_start = False
            self._track(lambda steps: steps.on_step_begin(self.step + 1))
        # The epoch goes into the high bits, so that each batch of each epoch has its own seed.
        self._sealed.seed_step((self.epoch << 32) + self._batches_done + 1)

    def _end_step(self, loader: Any, total: int | None) -> None:
        self.step += 1
        self._at_step_start = True
        self._track(lambda steps: steps.on_step_end(self.step))
        is_last = total is not None and self.step >= total
        # After the last step, finish normally even if a stop was requested.
        requested_by_zrun = not is_last and self._sealed.is_requested()
        due = self._every is not None and self.step % self._every == 0
        if requested_by_zrun or due or self._requested_by_script:
            self._requested_by_script = False
            self._save_now(loader)
        # If a stop was requested, this raises SystemExit.
        self._sealed.end_step(self.step, last=is_last)

    def _save_now(self, loader: Any) -> None:
        started_at = time.monotonic()
        folder = self._folders.make_way_for(self.step)
        self._accelerator.save_state(str(folder))

        # A loader without a length gives no sign that this batch was the epoch's last.
        is_epoch_done = self._batches_done >= (length_of(loader) or math.inf)
        position = [self.epoch + 1, 0] if is_epoch_done else [self.epoch, self._batches_done]
        self._sealed.seal_and_report(
            folder, self.step, position, writer=self._folders.is_writer(), started_at=started_at
        )
        try:
            self._folders.prune()
        except OSError as error:
            self._sealed.warn(f"old checkpoints in {self._folders.root} could not be removed: {error}")

    def _restore(self, loader: Any, total: int | None) -> None:
        sealed = self._sealed
        accelerator = self._accelerator
        chosen = self._folders.choose()
        if chosen.path is not None and chosen.seal is not None:
            accelerator.load_state(str(chosen.path))
            self.step = chosen.step
            # `_save_now` has stored each rank's position. The ranks read in step, so rank 0's serves for all.
            self.epoch, self._batches_done = chosen.seal.facts["ranks"][0]

        # A resume goes on with the checkpoint's seed. A new training takes the one that torch has now.
        sealed.take_seed(chosen, torch.initial_seed())
        # Restore what `load_state` omits: DDP's buckets, and then the modules' flags and non-persistent buffers.
        sealed.begin(chosen, [ddp for model in accelerator._models for ddp in ddp_of(model)])  # noqa: SLF001
        models = accelerator._models  # noqa: SLF001
        optimizers = getattr(accelerator, "_optimizers", ())
        sealed.track_models(chosen, lambda: [ModelChanges(model, optimizers) for model in models])

        self._warn_if_inexact(loader)
        # Tell the agent from which step and checkpoint this attempt continues.
        sealed.report_resume_step(chosen, self.step, total)
        self._track(lambda steps: steps.on_train_begin(self.step, total, Script.PLAIN))

    def _warn_if_inexact(self, loader: Any) -> None:
        # With `rng: derived`, zrun seeds each epoch's shuffle, which is therefore the same after a resume.
        if not self._sealed.uses_derived_seeds:
            self._sealed.warn(
                "with rng: stream, Accelerate does not restore the order of a shuffled epoch; use rng: derived"
            )
        if isinstance(getattr(loader, "dataset", None), torch.utils.data.IterableDataset):
            self._sealed.warn(
                "an iterable dataset is read again up to the saved position, which is slow, and exact only if the "
                "dataset is deterministic"
            )
