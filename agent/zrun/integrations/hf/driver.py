"""Connects the loop of a transformers Trainer to `ManagedTraining`, which saves and restores zrun's own state.

zrun saves at a step's *safe point*, which follows its logging, evaluation and save: the next read of batches, or the
start of the next epoch. A resume from that state has three stages:

1. Trainer gets a *stub* for a checkpoint, which only tells it the epoch and the batch to continue at (stub.py).
2. zrun restores the real state, just before the callbacks' `on_train_begin`.
3. At Trainer's first read, the loader returns to the saved batch (seeking.py).

To *step aside* is to stop saving zrun's state while the training goes on. That follows if the loop is unlike Trainer's
own, and after an error. During a restore, an error ends the attempt instead (restart/resume/guards.py), and one inside
`managed.restoring()` also counts against the saved state.
"""

import inspect
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import repeat
from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.integrations.hf import checkpoints, loop_state, parts
from zrun.integrations.hf.attributes import TrainerAttributes
from zrun.integrations.hf.deviations import DeviationCheck, describe_deviation
from zrun.integrations.hf.loaders import evaluation_loaders
from zrun.integrations.hf.plan import Plan
from zrun.integrations.hf.position import TrainerPosition
from zrun.integrations.hf.resize import TrainerResize
from zrun.integrations.hf.save_adapter import TrainerSaves
from zrun.integrations.hf.seeking import BatchSeek
from zrun.integrations.hf.stub import StubCheckpoint
from zrun.restart.resume.framework_checkpoints import FrameworkCheckpoints
from zrun.restart.resume.guards import TrainingGuards
from zrun.restart.resume.source import Saved
from zrun.state.components.weight_copies import following_load
from zrun.state.loaders.cursor import Cursor
from zrun.state.loaders.loader_workers import OtherLoaders
from zrun.state.loaders.reading import EpochReader
from zrun.state.resume import checkpoint_positions
from zrun.state.resume.managed_state import ManagedTraining, TrainingParts
from zrun.state.resume.state_sequence import earlier_obstacle
from zrun.state.tensors import allowance
from zrun.watch.objects.wrappers import as_object_list
from zrun.watch.rank.context import current_rank


def create(
    patches: Patches, trainer: Any, files: FrameworkCheckpoints, guards: TrainingGuards, *, has_callback: bool
) -> "ManagedLoop | None":
    """Return the loop of this call of `train`, or None if zrun keeps no state of it."""
    managed = ManagedTraining(files, trainer.args.world_size)
    if managed.active:
        # Tell zrun's memory budget whether Trainer's saves gather the optimizer's state on a host.
        has_engine = getattr(trainer, "is_fsdp_enabled", False) or getattr(trainer, "is_deepspeed_enabled", False)
        allowance.expect_saves(in_shards=_saves_shards(trainer), is_streamed=not has_engine)
        if (obstacle := parts.find_obstacle(trainer) or earlier_obstacle()) is not None:
            managed.step_aside(obstacle)
    if not managed.active:
        return None
    loop = ManagedLoop(trainer, managed, patches, guards, has_callback=has_callback)
    files.get_sample_position = loop.position.locate_checkpoint
    return loop


def _saves_shards(trainer: Any) -> bool:
    if getattr(trainer, "is_fsdp_enabled", False):
        return "FULL_STATE_DICT" not in str(trainer.accelerator.state.fsdp_plugin.state_dict_type)
    return bool(getattr(trainer, "is_deepspeed_enabled", False))


class ManagedLoop:
    """Follows one call of `train`. train_call.py and hooks.py call its methods around Trainer's own [work]:

        at first     prepare_load, plan, wrap_reads, restore, [on_train_begin], training_began
        each epoch   before_epoch, [on_epoch_begin], epoch_began
        each step    before_read, [read], batches_read, [train], before_logging, [log, evaluate, save], after_logging
        at last      finish, close

    `has_callback` means that the script uses ZrunCallback, which makes the extra saves itself.
    """

    def __init__(
        self, trainer: Any, managed: ManagedTraining, patches: Patches, guards: TrainingGuards, *, has_callback: bool
    ) -> None:
        self.trainer = trainer
        self.managed = managed
        self.guard = guards.state
        """Every call of a method goes through it."""
        self._has_callback = has_callback
        self._load_patches = Patches(patches.feature, patches.module)
        """The hooks on Trainer's functions for loading, until the training begins."""
        self._read_patches = Patches(patches.feature, patches.module)
        """The hook on a subclass's `get_batch_samples`, until `close`."""

        # What is saved with the model
        self._loop_state = loop_state.LoopState(trainer)
        self._attributes = TrainerAttributes(trainer, managed)
        """The attributes of the trainer, its callbacks and its collator, such as a callback's counter.

        A resume runs `on_train_begin` and `on_epoch_begin` again, and may read batches only to skip them. Each of these
        three may change that counter, so the attributes are restored after each, until the loop is back at the saved
        batch. That restore is the `final` one, and later calls do nothing.
        """
        self.resize = TrainerResize(trainer, self._load_patches)
        """Converts a saved position if the global batch has changed."""
        self.position = TrainerPosition(trainer, self.resize, EpochReader(managed.guard, loader=None))
        """The current epoch and batch. `restore` replaces its empty reader with one for Trainer's loader."""
        self._batches_before_step = 0
        """How many batches of this epoch had been read before the current step."""

        # The resume
        self._saved: Saved | None = None
        """The step and the position of zrun's state, if this call resumes from that."""
        self._stub = StubCheckpoint(trainer, patches.module)
        self._seek = BatchSeek(trainer, self.position, self.resize.resizer, Patches(patches.feature, patches.module))
        """Returns the loader to the saved batch. Its `patches` last until the first step's batches have been read."""
        self._is_eval_on_start_suspended = False
        """The script has set `eval_on_start`, which is turned off while a resume begins."""

        self._deviations = DeviationCheck(trainer, managed)

    # Before the first step

    def prepare_load(self, saved: Saved | None) -> str | None:
        """Return the stub's folder, for `resume_from_checkpoint`, if there is a `saved` state to resume from."""
        if saved is None:
            # Trainer may load a checkpoint of its own instead. See which attributes that sets.
            for name in checkpoints.LOAD_METHODS:
                self._load_patches.around(f"Trainer.{name}", self._attributes.around_load, on=self.trainer)
            self._load_patches.around("Trainer._load_from_checkpoint", self._load_weights, on=self.trainer)
            return None

        self._saved = saved
        self.position.earlier_s = saved.position.get("seconds", 0.0)  # the training time before this attempt
        with self.managed.restoring():
            self.resize.resizer.load(saved.position.get("samples"), saved.step)
            self._stub.create()
        self._stub.disable_loading(self._load_patches)
        self._seek.expect_state()
        return str(self._stub.folder)

    def _load_weights(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """An optimizer exists already if the script has passed one, or under FSDP."""
        with following_load(current_rank(), self.trainer.model, as_object_list(self.trainer.optimizer)):
            return original(*args, **kwargs)

    def plan(self, plan: Plan, loader: Any) -> bool:
        """Take Trainer's numbers of epochs and steps, and return whether the saved training is finished already."""
        self.position.plan = plan
        if self._saved is None:
            with self.managed.guard:
                self.resize.plan(plan, loader)
            return False

        with self.managed.restoring():
            self.resize.plan(plan, loader)
            # Trainer derives its epoch and batch from a step number, so the stub had to wait for the epoch's length.
            self._stub.write(self.position.stub_step_for(self._saved), plan.max_steps)
        # "stopped" means that the script has ended the training before its last step, as by early stopping.
        return bool(self._saved.position["stopped"] or self._saved.step >= self.resize.adapt_plan(plan).max_steps)

    def wrap_reads(self, wrapper: Callable[..., Any]) -> None:
        """Put the hook of `get_batch_samples` on a subclass's override too, which need not call Trainer's."""
        trainer_class = type(self.trainer)
        if inspect.isfunction(inspect.getattr_static(trainer_class, "get_batch_samples")):
            self._read_patches.around("Trainer.get_batch_samples", wrapper, on=trainer_class)

    def restore(self) -> None:
        """Restore the saved state, if any, and start saving. Call before the callbacks' `on_train_begin`."""
        trainer = self.trainer
        managed = self.managed
        self.position.began_at = time.monotonic()
        self._end_loading()
        loaded_step = trainer.state.global_step
        self.resize.end_loading()

        # If a subclass plans or resumes its steps unlike Trainer, this check steps aside, or raises during a resume.
        if not self._deviations.check_beginning(
            self.position.plan, restores_state=self._saved is not None, expected_step=self._stub.step
        ):
            return

        with managed.guard:
            self._derive_position(loaded_step)
            self.position.reader = self._create_reader()

        # On a request for a save, this adapter has Trainer write a checkpoint of its own too.
        make_adapter = None if self._has_callback else partial(TrainerSaves, trainer)
        # This loads the saved state, if any, into the model, the optimizer and the other parts that `_collect` returns.
        managed.start(self._collect, trainer.state.global_step, make_adapter)
        if self._saved is None:
            with managed.guard:
                self._begin_without_state()
        else:
            with managed.restoring():
                self._begin_from_state(self._saved)

    def _end_loading(self) -> None:
        self._load_patches.remove()
        self._stub.remove()

    def _derive_position(self, loaded_step: int) -> None:
        """Compute the first epoch and batch as Trainer has done. Its own results are local variables, out of reach.

        With 100 steps per epoch and 4 batches per step, step 230 leads to epoch 2, with 120 batches to skip.
        """
        args = self.trainer.args
        position = self.position
        first_epoch, steps_into_epoch = divmod(loaded_step, position.plan.steps_per_epoch)
        position.epoch = first_epoch - 1  # `before_epoch` adds 1
        position.batches_to_skip = 0 if args.ignore_data_skip else steps_into_epoch * args.gradient_accumulation_steps
        # After a change of the global batch, a stream may have more batches to skip than the step number implies.
        position.batches_to_skip = self.resize.correct_skip(position.batches_to_skip, self._seek.patches)

    def _create_reader(self) -> EpochReader:
        """Return the object that counts the batches and saves the loaders' state. Its cursor seeks in streams."""
        guard = self.managed.guard
        other_loaders = OtherLoaders(partial(evaluation_loaders, self.trainer))
        loader = self.trainer.callback_handler.train_dataloader
        cursor = Cursor([loader], guard.wrap(self.managed.gather))
        return EpochReader(guard, loader, other_loaders, cursor)

    def _collect(self) -> TrainingParts:
        training_parts = parts.collect(
            self.trainer, self._loop_state, self.position.reader, self._attributes.loaded_attributes
        )
        self._attributes.state = training_parts.attribute_state
        return training_parts

    def _begin_without_state(self) -> None:
        """Begin at step 0, or after the step of the checkpoint that Trainer has loaded."""
        self.resize.begin()
        step = self.trainer.state.global_step
        if self.managed.active and step:
            # `framework_saves` may have recorded the loader's state when Trainer wrote that checkpoint.
            kept_position = checkpoint_positions.load(self.managed, step, is_resized=self.resize.resizer.is_resized)
            self._seek.prepare_from_checkpoint(kept_position)

    def _begin_from_state(self, saved: Saved) -> None:
        self._loop_state.restore_loss()
        # Only rank 0 has saved the history.
        self.trainer.state.log_history = self.managed.from_rank_zero(self.trainer.state.log_history)
        self.resize.begin()
        self._seek.prepare_from_state(saved)

    def training_began(self) -> None:
        """Undo what the callbacks' `on_train_begin` have done to restored attributes."""
        self._attributes.training_began()
        if self._saved is not None:
            # If batches remain to be skipped, the final restore follows that, in `before_read`.
            self._attributes.restore(final=not self.position.batches_to_skip)
            self.managed.verify()
            # The first attempt has already made the evaluation that precedes the training.
            self._is_eval_on_start_suspended = self.trainer.args.eval_on_start
            self.trainer.args.eval_on_start = False

    def _restore_eval_on_start(self) -> None:
        if self._is_eval_on_start_suspended:
            self.trainer.args.eval_on_start = True
            self._is_eval_on_start_suspended = False

    # Epochs and steps

    def before_epoch(self) -> None:
        """End the previous epoch's last step. Call before the callbacks' `on_epoch_begin`."""
        self._restore_eval_on_start()
        self.position.epoch += 1
        self.position.step_before_epoch = self.trainer.state.global_step
        self.resize.resizer.begin_epoch(self.position.epoch)

        if self.position.has_entered_epoch:
            # An epoch of this call has just ended.
            self.position.batches_to_skip = 0
            self.position.reader.end_epoch()
            self._safe_point()
        elif not self.position.batches_to_skip:
            # The call begins at an epoch's first batch, so a resume has already arrived where it was saved.
            self.managed.restore_generators()
        self.position.has_entered_epoch = True

    def epoch_began(self) -> None:
        """Follow the epoch's reads. Call after the callbacks' `on_epoch_begin`."""
        self._attributes.epoch_began()
        # In a resume within an epoch, `on_epoch_begin` has now run twice for that epoch. Undo the second run.
        self._attributes.restore(final=False)
        self.position.reader.begin_epoch(self.position.batches_to_skip)
        self._batches_before_step = self.position.reader.batches

    def before_read(self, iterator: Iterator[Any]) -> Iterator[Any]:
        """End the previous step, and return the iterator from which Trainer reads the next one's batches."""
        if self._seek.target is not None:  # this is the first read after a resume
            self._return_to_saved_batch(iterator)
        self._safe_point()
        # Each `next` of this iterator calls `reader.read(iterator.__next__)`, which counts the batch.
        return map(self.position.reader.read, repeat(iterator.__next__)) if self.managed.active else iterator

    def _return_to_saved_batch(self, iterator: Iterator[Any]) -> None:
        """Skip the batches that were trained on, and undo what reading them has done to attributes and generators."""
        self._seek.return_to_batch(iterator)
        self._batches_before_step = self.position.reader.batches
        if self._saved is not None:
            self._attributes.restore(final=True)
            self.managed.restore_generators()

    def batches_read(self) -> None:
        """Check that the step's batches came through `before_read`, and none of a later step."""
        self._seek.patches.remove()
        batches_in_step = self.position.reader.batches - self._batches_before_step
        self._batches_before_step = self.position.reader.batches
        if not self.managed.active:
            return
        # A subclass's own loop may omit `on_epoch_begin`, or read ahead. zrun would then save a wrong position.
        if not self.position.has_entered_epoch:
            self.managed.step_aside(describe_deviation(self.trainer, "does not announce its epochs"))
        elif not 0 < batches_in_step <= self.trainer.args.gradient_accumulation_steps:
            self.managed.step_aside(describe_deviation(self.trainer, "reads its batches in its own way"))

    def before_logging(self, *args: Any, **kwargs: Any) -> None:
        """Follow the running loss. The arguments are those of `_maybe_log_save_evaluate`."""
        self._loop_state.follow_loss(args[0] if args else kwargs["tr_loss"])
        if self._attributes.state is not None and self.managed.active:
            self._attributes.state.step_ended()

    def framework_saves(self) -> None:
        """Keep the position for the checkpoint that Trainer is about to write, unless its step number tells all."""
        reader = self.position.reader
        with self.managed.guard:
            # The step number is not enough if the reader tracks a stream, or if a dataset's attributes have changed.
            if self.managed.active and (reader.cursor.is_used or any(reader.datasets.collect_changes())):
                position = {"epoch": self.position.epoch, "reader": reader.state_dict()}
                checkpoint_positions.save(self.managed, self.trainer.state.global_step, position)

    def after_logging(self) -> None:
        """Note that Trainer has logged, evaluated and saved, as far as that was due."""
        self._loop_state.step_logged()

    def _safe_point(self) -> None:
        self.managed.safe_point(self.trainer.state.global_step, self.position.locate)

    # After the last step

    def finish(self) -> None:
        """Take the last snapshot. Call before Trainer replaces the weights with the best ones."""
        # `began_at` is None if the call has never reached `restore`.
        if self.managed.active and self.position.began_at is not None:
            with self.managed.guard:
                state = self.trainer.state
                # The script has ended the training itself, as by early stopping, so a resume must not continue it.
                stopped = state.global_step < state.max_steps and not self.managed.was_stop_requested()
                self.managed.finish(state.global_step, self.position.record(stopped=stopped))

    def close(self) -> None:
        """Undo the changes to the trainer, also after an exception."""
        self._end_loading()
        self._seek.patches.remove()
        self._read_patches.remove()
        self.position.reader.cursor.end_pass()
        self.resize.resizer.close()
        self._restore_eval_on_start()
        self._deviations.close()
        self.managed.close()
