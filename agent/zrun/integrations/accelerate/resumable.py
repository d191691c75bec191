"""Exact resume for training loops that use Accelerate. Import Resumable from zrun.integrations.accelerate.

Accelerate's `save_state` and `load_state` handle the training state. zrun adds the data position, seeding and
checksums. This module does not import Accelerate.

`SealedCheckpoints` does the seeding, chooses the checkpoint to load, and writes a *seal* for each save. That is a file
with its checksums, its step and each rank's `[epoch, batch]`. A folder without a seal is an interrupted save.
"""

import math
import re
import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import torch

from zrun.core import env
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.errors import CheckpointError, UsageError
from zrun.core.field_effects import Script
from zrun.core.storage import reads
from zrun.formats.checkpoint import seal
from zrun.formats.checkpoint.added_files import describe_added
from zrun.formats.checkpoint.deletion import SavedState, Successor, find_reason_to_keep
from zrun.restart.resume.chooser import CheckpointList, Selection, list_steps, rename_skipped, seal_of
from zrun.restart.resume.model_changes import ModelChanges
from zrun.state.data.passes import length_of
from zrun.state.resume.sealed_checkpoints import SealedCheckpoints, ddp_of
from zrun.watch.guard import Guard
from zrun.watch.steps.framework import FrameworkSteps, framework_steps_of
from zrun.worker.startup import seeds

_FOLDER_NAME: Final = re.compile(r"step-(\d{6,})")
_START_OVER_HINT: Final = "start over with --fresh, or use another folder"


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
        self._folder = Path(folder).absolute()
        self._every = every
        self._keep = keep
        self._spared: set[Path] = set()
        """The old checkpoints for which the user has been told why they stay."""
        self._sealed = SealedCheckpoints()
        self._steps = framework_steps_of(self._sealed.context)
        self._guard = Guard("Accelerate step tracking", self._sealed.context.warn)
        self._save_requested = False
        self._at_step_start = True
        self._has_begun = False

    def save(self) -> None:
        """Request a checkpoint at the end of the current optimizer step. Call it on every rank, at the same step."""
        self._save_requested = True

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
        last = total is not None and self.step >= total
        requested = not last and self._sealed.is_requested()
        due = self._every is not None and self.step % self._every == 0
        if requested or due or self._save_requested:
            self._save_requested = False
            self._save_now(loader)
        # If a stop was requested, this raises SystemExit.
        self._sealed.end_step(self.step, last=last)

    # Saves

    def _is_writer(self) -> bool:
        """Return whether this rank manages the checkpoint's folder."""
        accelerator = self._accelerator
        per_node = getattr(accelerator.project_configuration, "save_on_each_node", False)
        return bool(accelerator.is_local_main_process if per_node else accelerator.is_main_process)

    def _save_now(self, loader: Any) -> None:
        started_at = time.monotonic()
        sealed = self._sealed
        folder = self._folder / f"step-{self.step:06d}"
        if self._is_writer() and folder.exists():
            # This step has been saved before. Rename that folder to `unusable-...`, so that the two saves do not mix.
            rename_skipped(Selection(None, skipped=[{"path": str(folder), "reason": "saved again"}]))
        sealed.barrier()
        self._accelerator.save_state(str(folder))

        is_epoch_done = self._batches_done >= (length_of(loader) or math.inf)
        position = [self.epoch + 1, 0] if is_epoch_done else [self.epoch, self._batches_done]
        sealed.saved(folder, self.step, position, writer=self._is_writer(), started_at=started_at)
        try:
            self._prune()
        except OSError as error:
            sealed.warn(f"old checkpoints in {self._folder} could not be removed: {error}")

    def _prune(self) -> None:
        """Delete this job's checksummed checkpoints, except for the newest `keep` and those with added files."""
        if not self._is_writer():
            return
        job = env.get(env.JOB) or "local"
        own_checkpoints = [
            checkpoint for checkpoint in list_steps(self._folder, _FOLDER_NAME) if _job_of(checkpoint.path) == job
        ]
        for checkpoint in own_checkpoints[self._keep :]:
            path = checkpoint.path
            state = SavedState(checkpoint.step, changes=describe_added(_find_added(path)))
            # Ask zrun's rules for deletion whether the newest checkpoint, the successor, makes this one needless.
            reason = find_reason_to_keep(state, Successor(own_checkpoints[0].step))
            if not reason:
                shutil.rmtree(path, ignore_errors=True)
            elif path not in self._spared:
                self._spared.add(path)
                self._sealed.warn(f"{path} is not deleted, because {reason}")

    # Resume

    def _restore(self, loader: Any, total: int | None) -> None:
        sealed = self._sealed
        accelerator = self._accelerator
        chosen = self._choose()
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

        # With `rng: derived`, zrun seeds each epoch's shuffle, which is therefore the same after a resume.
        if not sealed.derived:
            sealed.warn("with rng: stream, Accelerate does not restore the order of a shuffled epoch; use rng: derived")
        if isinstance(getattr(loader, "dataset", None), torch.utils.data.IterableDataset):
            sealed.warn(
                "an iterable dataset is read again up to the saved position, which is slow, and exact only if the "
                "dataset is deterministic"
            )
        # Tell the agent from which step and checkpoint this attempt continues.
        sealed.note(chosen, self.step, total)
        self._track(lambda steps: steps.on_train_begin(self.step, total, Script.PLAIN))

    def _choose(self) -> Selection:
        """Choose the newest complete checkpoint in the folder. The selection has no `path` if there is none."""
        sealed = self._sealed
        settings = sealed.context.settings
        if settings.resume == "never":
            return Selection(None)

        candidates = reads.insist(self._folder, lambda: list_steps(self._folder, _FOLDER_NAME))
        job = env.get(env.JOB)
        source = CheckpointList(candidates, self._folder, _START_OVER_HINT)
        # Under zrun, only this job's checkpoints count. Without zrun there is no job, so any in the folder will do.
        of_any_job = None if job else source
        # The `reader` rank verifies every byte, and the others only the files' sizes.
        chosen = sealed.choose(source, of_any_job, _describe_missing_seal, reader=self._is_writer())

        # Do not start from step 0 among another job's checkpoints, unless the user has asked for that with --fresh.
        if chosen.path is None and job and not settings.fresh:
            other_jobs = sealed.consensus.broadcast_from_rank_zero(
                sorted({_job_of(candidate.path) for candidate in candidates} - {""})
            )
            if other_jobs:
                raise CheckpointError(
                    f"{self._folder} holds checkpoints of another run, {', '.join(other_jobs)}",
                    _START_OVER_HINT,
                    code=ErrorCode.CHECKPOINT_UNUSABLE,
                )
        return chosen


def _describe_missing_seal(_: Path) -> str | None:
    return "it has no checksum file, so the save was interrupted"


def _find_added(checkpoint: Path) -> list[str]:
    """Return the files in a checkpoint that its seal does not list."""
    stored_seal = seal_of(checkpoint)
    known_paths = {seal.seal_path(checkpoint)}
    if stored_seal:
        known_paths.update(checkpoint / file.path for file in stored_seal.files)
    files = (path for path in checkpoint.rglob("*") if path.is_symlink() or not path.is_dir())
    return sorted(str(path.relative_to(checkpoint)) for path in files if path not in known_paths)


def _job_of(path: Path) -> str:
    """Return the id of the job that wrote a checkpoint, or "" if it has no readable seal."""
    return stored_seal.job if (stored_seal := seal_of(path)) is not None else ""
