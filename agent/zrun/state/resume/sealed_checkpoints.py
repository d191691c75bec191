"""Makes a resume from a framework's own checkpoints exact, for a script that uses ZrunCallback or Resumable.

ZrunCallback is for Trainer and Lightning, and Resumable for Accelerate. This is the part that they share:

- It *seals* a checkpoint with checksums once every rank has written its part. The seal is stored with its checkpoint,
  because the framework rotates and copies those.
- It derives random numbers from (seed, rank, step), because a framework's checkpoint has no generators of loader
  workers. With `rng: stream`, random state is left to the framework.
- It restores what the checkpoint omits, and has the framework save when zrun requests that.
"""

import functools
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from zrun.core import env
from zrun.core.field_effects import Script
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Phase, StopKind
from zrun.formats.checkpoint import seal
from zrun.formats.checkpoint.seal import Seal
from zrun.restart.resume import chooser, renamed_weights
from zrun.restart.resume.chooser import CheckpointList, DefectCheck, Selection
from zrun.restart.resume.model_changes import ModelChanges
from zrun.restart.saves.adapter_calls import save_extra
from zrun.restart.saves.save_adapter import SaveAdapter
from zrun.restart.script_saves import hooks
from zrun.restart.script_saves.extra_saves import extra_saves_of
from zrun.restart.verify.verification import verifier_of
from zrun.state.components import rng
from zrun.state.components.ddp_buckets import BucketOrder
from zrun.state.loaders.batch_seeding import get_seeder
from zrun.state.resume.model_extras import ModelExtras, RankFileOutcome
from zrun.state.resume.sealed_choice import select_checkpoint
from zrun.watch.errors.phases import in_phase
from zrun.watch.rank.consensus import Consensus
from zrun.watch.rank.context import current_rank
from zrun.watch.rank.script_kinds import script_kinds_of
from zrun.watch.steps.framework import framework_steps_of
from zrun.watch.steps.saver import Saver, SaveStatus
from zrun.watch.steps.training import training_of


class SealedCheckpoints(Saver):
    """The saver of ZrunCallback and Resumable. Create it and call its methods on every rank, in the same order.

    The framework writes the checkpoints, and can do so only at certain points of its loop, which may precede the safe
    point. A request to save or stop after step 40 therefore goes like this:

    1. After that step, the callback asks `is_requested`, and gets True.
    2. It has the framework write a checkpoint, directly or through `save_for_request`.
    3. It calls `seal_and_report`, as after any checkpoint of the framework. That sets `_sealed_step` to 40.
    4. It calls `end_step`. At the safe point, the Training calls `save`, which only answers whether step 40 is sealed.

    `save_requested`, `save` and `on_any_rank` override Saver's methods, for the Training to call.

    Before the first step, the order is `choose`, `take_seed`, `begin` and `track_models`. `end` follows the last step.
    """

    def __init__(self) -> None:
        self.context = current_rank()
        distributed = dist.is_available() and dist.is_initialized()
        self.rank = dist.get_rank() if distributed else 0
        self.world_size = dist.get_world_size() if distributed else 1
        # A `lasting` connection stays open when an error in zrun's own saving disconnects the ranks.
        self.consensus = Consensus(self.rank, self.world_size, lasting=True)

        self.seed = 0
        self.uses_derived_seeds = self.context.settings.rng != "stream"
        """Whether zrun seeds each epoch and step."""
        script_kinds_of(self.context).add(Script.SEALED)
        self._seeder = get_seeder()
        """Seeds and skips the batches of DataLoaders."""

        self._training = training_of(self.context)
        self._bucket_orders: list[BucketOrder] = []
        self._sealed_step: int | None = None
        """The job's step of the newest sealed checkpoint."""
        self._model_extras = ModelExtras(self.context, self.rank)

    # Resume

    def choose(
        self, own: CheckpointList, requested: CheckpointList | None, find_defect: DefectCheck, *, reader: bool
    ) -> Selection:
        """Select the checkpoint to resume from, and rename the damaged newer ones.

        Args:
            own: The checkpoints in the folder into which this job saves. Those that it has sealed come first.
            requested: The checkpoints from which the script asks to start, which may be any job's.
            find_defect: Checks a checkpoint that has no seal.
            reader: Whether this rank verifies every byte, and not only sizes. Set it on one rank per file system.

        """
        verifier_of(self.context).use_model(None)  # forget the script's previous training
        chosen = select_checkpoint(self.consensus, own, requested, find_defect, reader=reader)
        if self.rank == 0:
            for text in chooser.rename_skipped(chosen):
                self.context.warn(text)
        if chosen.path is not None:
            # Have zrun check the framework's coming load. Trainer ignores weights that were saved under older names,
            # so if any differ, `reload` reads them again through `from_pretrained`.
            hooks.expect_resume(chosen.path, functools.partial(renamed_weights.reload, chosen.path))
        self.barrier()
        return chosen

    def take_seed(self, chosen: Selection, seed: int) -> None:
        """Use the checkpoint's seed, or else `seed`. Call before creating an iterator, because workers prefetch."""
        facts = chosen.seal.facts if chosen.seal is not None else {}
        self.seed = int(facts.get("seed", seed))

    def begin(self, chosen: Selection, models: list[Any]) -> dict[str, Any]:
        """Restore DDP's buckets, and return the `facts` from the checkpoint's seal. Call after loading."""
        facts = chosen.seal.facts if chosen.seal is not None else {}
        self._restore_buckets(models, facts.get("arrivals", []))
        if chosen.seal is not None and chosen.seal.world_size != self.world_size:
            self.warn(
                f"saved by {chosen.seal.world_size} ranks, resumed by {self.world_size}: the framework decides "
                "which samples come next, and losses will differ from an uninterrupted run"
            )
        # If the script has a Session, that serves the requests to save and stop.
        if not self._training.uses_session:
            self._training.add_saver(self)
        return facts

    def _restore_buckets(self, models: list[Any], saved_buckets: list[Any]) -> None:
        """Give each DDP model its saved layout of buckets, which affects the rounding of gradients."""
        self._bucket_orders = [BucketOrder(model) for model in models if isinstance(model, DistributedDataParallel)]
        for index, order in enumerate(self._bucket_orders):
            # `resume` restores the layout. Like `obstacle`, it returns the reason if a resume cannot be exact.
            why_inexact = [order.obstacle()]
            if index < len(saved_buckets):
                why_inexact.append(order.resume(saved_buckets[index]))
            for reason in filter(None, why_inexact):
                self.warn(reason)

    def track_models(self, chosen: Selection, models: Callable[[], list[ModelChanges]]) -> None:
        """Restore the module flags and buffers that the framework's checkpoint omits, and save them from now on.

        Call it after `begin`. `models` creates their trackers. If that fails with nothing to restore, zrun only warns.
        """
        self._model_extras.track(chosen, models)

    def report_resume_step(self, chosen: Selection, step: int, total: int | None) -> None:
        """Report the resume step to the agent."""
        path = str(chosen.path) if chosen.path is not None else None
        source: dict[str, Any] = {"tier": "disk" if path else None, "checkpoint": path, "skipped": chosen.skipped}
        self.context.note(RankEventKind.SESSION, resumed_step=step, total_steps=total, **source)
        env.put(env.RESUME_STEP, str(step))

    def warn(self, text: str) -> None:
        if self.rank == 0:
            self.context.warn(text)

    # Random numbers

    def begin_epoch(self, epoch: int, loader: Any = None) -> None:
        """Seed the epoch's shuffle, including Accelerate's generator if `loader` has one. Call before shuffling."""
        if self.uses_derived_seeds and self._seeder is not None:
            self._seeder.begin_epoch(self.seed, epoch)
            generator = getattr(loader, "synchronized_generator", None)
            if generator is not None:
                generator.manual_seed(torch.initial_seed())  # just seeded, equally on all ranks

    def skipping(self, batches: int) -> AbstractContextManager[None]:
        """Make map-style iterators created in this context skip their first `batches` without reading them."""
        return self._seeder.skipping(batches) if self._seeder is not None else nullcontext()

    def seed_step(self, step: int) -> None:
        """Seed the step. Call after reading its batch and before the forward pass."""
        if self.uses_derived_seeds:
            rng.seed_step(self.seed, self.rank, step)

    def end(self) -> None:
        """Stop seeding and tracking after the training loop."""
        if self._seeder is not None:
            self._seeder.stop_seeding()
        self._model_extras.forget_models()
        self._bucket_orders = []
        verifier_of(self.context).use_model(None)
        self._training.remove_saver(self)

    # Stop and save requests

    def is_requested(self) -> bool:
        """Return whether a stop or save request needs a checkpoint of the completed step. Call after each step."""
        return self in self._training.savers and self._training.pending_request() is not StopKind.NONE

    def end_step(self, step: int, *, last: bool = False) -> None:
        """End the framework's `step`, and let the Training act on a request to save or stop.

        If zrun saves its own state too, this does nothing: that saver ends the step later, at its own safe point.

        Raises:
            SystemExit: After the save for a requested stop.

        """
        if self._training.savers == [self]:
            framework_steps_of(self.context).on_safe_point(step, last=last)

    def save_requested(self) -> None:
        """Note whether the save request that the Training has just found is the user's or the supervisor's."""
        if self.rank == 0:
            extra_saves_of(self.context).take_request(self._training.step)

    def save(self, request: StopKind, *, last: bool) -> SaveStatus:  # noqa: ARG002 - the framework has saved by now
        """Tell the Training whether the completed step has a sealed checkpoint. This writes nothing."""
        return SaveStatus.SAVED if self._sealed_step == self._training.step else SaveStatus.NOT_SAVED

    def on_any_rank(self, own: bool) -> bool:
        return self.consensus.on_any_rank(own)

    # Saves

    def save_for_request(self, adapter: SaveAdapter, step: int) -> None:
        """Have the framework make an extra save, which ends in `seal_and_report` unless it fails. Collective."""
        outcome = save_extra(adapter, step, self.on_any_rank)
        if outcome.problem:
            self.context.note(RankEventKind.SAVE_FAILED, step=step, error=outcome.problem, path="", disk_full=False)

    def barrier(self) -> None:
        """Wait for all ranks, by exchanging a number that nobody uses."""
        self.consensus.gather_integers(0)

    def seal_and_report(
        self, checkpoint: Path, step: int, rank_value: Any = None, *, writer: bool, started_at: float
    ) -> None:
        """Seal and report a checkpoint that all ranks have written.

        Args:
            checkpoint: The file or directory.
            step: The framework's step number.
            rank_value: A JSON value to store for this rank, such as its position in the data.
            writer: Whether this rank writes the seal. Set it on one rank per file system.
            started_at: The monotonic time at which the save started.

        """
        with in_phase(self.context, Phase.SAVE):
            facts = {
                "seed": self.seed,
                "arrivals": [order.state() for order in self._bucket_orders],  # the layout of DDP's buckets
                "ranks": self.consensus.gather(rank_value),
            }
            files = [RankFileOutcome(*fields) for fields in self.consensus.gather(self._model_extras.write(checkpoint))]
            if any(file.digest for file in files):
                facts["rank_files"] = [file.digest for file in files]

            # Seal only if every rank has written its file, and then tell all ranks the outcome.
            local_error = files[self.rank].error
            sealed = None
            if writer and not any(file.error for file in files):
                try:
                    sealed = self._write_seal(checkpoint, step, facts)
                except OSError as error:
                    local_error = f"{error.filename or checkpoint}: {error.strerror or error}"
            rank_outcomes = self.consensus.gather([local_error, sealed is not None])

        all_errors = [text for text, _ in rank_outcomes if text is not None]
        if all_errors:
            self._report_unsealed(checkpoint, step, all_errors)
            return

        if self.rank == 0 and sealed is not None:
            self._report_saved(checkpoint, sealed, started_at)
        if any(is_sealed for _, is_sealed in rank_outcomes):
            self._sealed_step = self._training.step

    def _write_seal(self, checkpoint: Path, step: int, facts: dict[str, Any]) -> Seal:
        job = env.get(env.JOB) or "local"
        attempt = self.context.attempt
        return seal.seal_checkpoint(
            checkpoint, job=job, attempt=attempt, step=step, world_size=self.world_size, facts=facts
        )

    def _report_unsealed(self, checkpoint: Path, step: int, errors: list[str]) -> None:
        text = "; ".join(errors)
        self.context.note(RankEventKind.SAVE_FAILED, step=step, error=text, path=str(checkpoint), disk_full=False)
        self.warn(f"cannot write checksums for {checkpoint.name}, so it cannot be verified later: {text}")

    def _report_saved(self, checkpoint: Path, sealed: Seal, started_at: float) -> None:
        seconds = time.monotonic() - started_at
        step = self.context.heartbeat.step() if self.context.heartbeat is not None else sealed.step
        self.context.note(
            RankEventKind.CHECKPOINT,
            step=step,
            batch=None,
            path=str(checkpoint),
            bytes=sealed.bytes,
            seconds=seconds,
            blocked_s=seconds,
            pruned=[],
        )


def ddp_of(model: Any) -> list[Any]:
    """Return the model's DistributedDataParallel wrapper, also inside torch.compile, as a list of at most one."""
    wrapper = model
    while isinstance(wrapper, torch.nn.Module):
        if isinstance(wrapper, DistributedDataParallel):
            return [wrapper]
        wrapper = getattr(wrapper, "_orig_mod", None)
    return []
