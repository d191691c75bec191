"""Connects the loop of a transformers Trainer to `ManagedTraining`, which saves and restores zrun's own state.

The safe point of a step follows its logging, evaluation and save: it is the next read of batches, or the start of the
next epoch.

Trainer takes the epoch and the batch at which it continues from a checkpoint folder, in local variables. To resume, it
therefore gets a temporary folder with nothing but a step number that stands for the saved position, and its functions
for loading are skipped. zrun restores the real state before the callbacks' `on_train_begin`.

This works in transformers 4 and 5 alike. `Trainer._run_epoch` would be an easier place, but it is private, and
transformers 4 lacks it.

The loop need not be Trainer's own code, as long as it behaves like that. zrun steps aside unless the loop:

    plans with `set_initial_training_values`, and calls `on_train_begin`    checked by `restore` and `_step_counted`
    announces epochs and steps, and reads one step's batches at a time      checked by `batches_read`
    continues at the step in the folder that it gets                        checked by `restore`, in a resume

If it finds its place in the data in another way than Trainer, `_return_to_batch` reports that.

To *step aside* is to stop saving zrun's state while the training goes on, which any error inside `managed.guard` causes
too. An error inside `managed.restoring()` ends the attempt instead. The temporary folder is called the *stub*: with 100
steps per epoch, its step 230 makes Trainer continue in epoch 2, after the batches of 30 steps.
"""

import dataclasses
import inspect
import json
import math
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import repeat
from pathlib import Path
from typing import Any, Final

from zrun.core.errors import CheckpointError
from zrun.core.hooks.patches import Patches
from zrun.integrations.hf import checkpoints, loop_state
from zrun.integrations.hf.loaders import evaluation_loaders
from zrun.integrations.hf.plan import Plan
from zrun.integrations.hf.resize import TrainerResize
from zrun.integrations.hf.save_adapter import TrainerSaves
from zrun.restart.resume.framework_checkpoints import FrameworkCheckpoints
from zrun.restart.resume.source import Saved
from zrun.restart.verify.results import Risk
from zrun.state.attributes.attribute_state import AttributeState, LoadedAttributes
from zrun.state.audit.usage import functions_of
from zrun.state.loaders.cursor import Cursor
from zrun.state.loaders.loader_workers import OtherLoaders
from zrun.state.loaders.reading import EpochReader
from zrun.state.loaders.sources import is_stream
from zrun.state.resume import checkpoint_positions
from zrun.state.resume.managed_state import ManagedTraining, TrainingParts
from zrun.state.resume.state_sequence import earlier_obstacle, reject_earlier_states
from zrun.state.tensors import allowance
from zrun.watch.rank.context import current_rank

_STEPS_OF_SET_UP: Final = 2
"""This many optimizer steps may precede `on_train_begin`, for example to create a sharded optimizer's state."""


def create(patches: Patches, trainer: Any, files: FrameworkCheckpoints, *, has_callback: bool) -> "ManagedLoop | None":
    """Return the loop of this call of `train`, or None if zrun keeps no state of it."""
    managed = ManagedTraining(files, trainer.args.world_size)
    if managed.active:
        with managed.guard:
            # Tell zrun's memory budget whether Trainer's saves gather the optimizer's state on a host.
            allowance.expect_saves(in_shards=_saves_shards(trainer))
            if (obstacle := loop_state.find_obstacle(trainer) or earlier_obstacle()) is not None:
                managed.step_aside(obstacle)
    if not managed.active:
        return None
    loop = ManagedLoop(trainer, managed, patches, has_callback=has_callback)
    files.locate = loop.locate_checkpoint
    return loop


def _saves_shards(trainer: Any) -> bool:
    if getattr(trainer, "is_fsdp_enabled", False):
        return "FULL_STATE_DICT" not in str(trainer.accelerator.state.fsdp_plugin.state_dict_type)
    return bool(getattr(trainer, "is_deepspeed_enabled", False))


class ManagedLoop:
    """Follows the position of one call of `train`, and returns to it after a restart.

    train_call.py and hooks.py call:

        before the training   prepare_load, plan, wrap_reads, restore, training_began
        for each epoch        before_epoch, epoch_began
        for each step         before_read, batches_read, before_logging, framework_saves (if Trainer saves), logged
        at the end            finish, close

    An `EpochReader` counts the epoch's batches. In a resume within an epoch, the trained ones are skipped like this:

        resumed from                                              who skips
        zrun's state                                              the reader, to its saved position
        zrun's state, whose position does not fit the data        Trainer
        Trainer's checkpoint, with a position that zrun kept      the reader, to `_kept_position`
        Trainer's checkpoint of a stream that the reader tracks   the reader, by reading and dropping batches
        any other checkpoint of Trainer's                         Trainer

    Say that zrun saved after 30 batches of epoch 2, with 100 steps per epoch and no accumulation:

    1. `prepare_load` disables Trainer's loading, and `plan` writes step 230 into the stub.
    2. `restore` loads zrun's state, and has `_skip_nothing` replace `skip_first_batches`.
    3. Trainer enters epoch 2 and asks to skip 30 batches, but gets the whole loader back.
    4. At its first read, `_return_to_batch` has the reader advance the iterator by 30 batches.

    After a *resize*, a change of the global batch, `_resizer` converts the saved position to the new batches, and
    `resize` applies that to Trainer. `has_callback` means that the script uses ZrunCallback, which makes extra saves.
    """

    def __init__(self, trainer: Any, managed: ManagedTraining, patches: Patches, *, has_callback: bool) -> None:
        self.trainer = trainer
        self.managed = managed
        self.earlier_s = 0.0
        """The time that earlier attempts took for the restored steps."""
        self._began_at: float | None = None
        """The monotonic time of `restore`. None means that the training has not begun."""
        self._has_callback = has_callback
        self._module = patches.module
        self._state = loop_state.LoopState(trainer)
        self._reader = EpochReader(managed.guard, loader=None)
        self._attribute_state: AttributeState | None = None
        self._loaded_attributes = LoadedAttributes()

        # How the training is loaded
        self._saved: Saved | None = None
        """Set only if this call resumes from zrun's state: its step, and what `_position` had returned."""
        self._stub: Path | None = None
        """The temporary folder that Trainer takes for a checkpoint."""
        self._stub_step: int | None = None
        """The step in that folder, from which Trainer derives the saved epoch and batch."""
        self._load_patches = Patches(patches.feature, patches.module)
        """The hooks on Trainer's functions for loading, until the training begins."""
        self._read_patches = Patches(patches.feature, patches.module)
        self._seek_patches = Patches(patches.feature, patches.module)
        """The hooks on Trainer's own way to its place in the data, until the first batches are read."""
        self.resize = TrainerResize(trainer, self._load_patches)
        self._resizer = self.resize.resizer

        # The position in the data
        self._step_before_epoch = 0
        """Trainer's step when this call entered the current epoch."""
        self._epoch = -1
        """The current epoch, or the one before the first that this call runs."""
        self._batches_to_skip = 0
        """How many batches of the first epoch Trainer skips by itself."""
        self._plan = Plan(epochs=0, steps_per_epoch=0, max_steps=0)
        self._resuming = False
        """The next read must first return to the saved batch."""
        self._kept_position: dict[str, Any] | None = None
        """The reader's position at Trainer's checkpoint.

        It applies only once Trainer skips, because a subclass may seek by itself.
        """
        self._drops_batches = False
        """The resume has no saved position, so it reads the batches that Trainer would skip."""
        self._awaited_function: str | None = None
        """The function with which a resumed Trainer finds its place in the data, until the loop has called it.

        If it is still set at the first read, the loop has found its place in a way that zrun does not know.
        """
        self._in_epoch = False
        self._earlier_batches = 0
        """How many batches of the epoch had been read before the current step."""
        self._early_steps = 0
        """The optimizer steps that have preceded `on_train_begin`."""
        self._evaluates_first = False
        """The script has set `eval_on_start`, which is turned off while a resume begins."""
        current_rank().step_listeners.append(self._step_counted)

    # Before the first step

    def prepare_load(self, saved: Saved | None) -> str | None:
        """Return the value for `resume_from_checkpoint` that leads to the `saved` position, if there is one."""
        if saved is None:
            for name in loop_state.LOADERS:
                self._load_patches.around(f"Trainer.{name}", self._load, on=self.trainer)
            return None
        self._saved = saved
        self._resuming = True
        self.earlier_s = saved.position.get("seconds", 0.0)
        with self.managed.restoring():
            self._resizer.load(saved.position.get("samples"), saved.step)
            self._stub = Path(tempfile.mkdtemp(prefix="zrun-position-"))
            (self._stub / checkpoints.STATE).write_text("{}")
        for name in loop_state.LOADERS:
            self._load_patches.around(f"Trainer.{name}", _do_nothing, on=self.trainer)
        for namespace in _namespaces_with("deepspeed_load_checkpoint", self.trainer):
            self._load_patches.around("deepspeed_load_checkpoint", _do_nothing, on=namespace)
        self._seek_patches.around("Trainer._load_rng_state", self._skip_generators, on=self.trainer)
        return str(self._stub)

    def _load(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Note which attributes are set while Trainer loads a part of its own checkpoint."""
        arguments = [*args, *kwargs.values()]
        lacks_checkpoint = bool(arguments) and arguments[0] is None  # transformers 4 also calls them without one
        if not self.managed.active or lacks_checkpoint:
            return original(*args, **kwargs)
        with self._loaded_attributes.watching(partial(loop_state.find_attributes, self.trainer), self.managed.guard):
            return original(*args, **kwargs)

    def plan(self, plan: Plan, loader: Any) -> bool:
        """Take Trainer's plan, and return whether the saved training is finished. See `TrainCall.plan`."""
        self._plan = plan
        if self._saved is None:
            with self.managed.guard:
                self.resize.plan(plan, loader)
            return False
        with self.managed.restoring():
            self.resize.plan(plan, loader)
            self._write_stub(self._saved)
        return bool(self._saved.position["stopped"] or self._saved.step >= self.resize.adapt(plan).max_steps)

    def _write_stub(self, saved: Saved) -> None:
        """Write a trainer_state.json whose step makes Trainer continue at the `saved` epoch and batch."""
        trainer = self.trainer
        position = saved.position
        module = self._module
        step_of_position = math.ceil(position["batches"] / trainer.args.gradient_accumulation_steps)
        callbacks = [*trainer.callback_handler.callbacks, trainer.control]
        step_of_position += position["epoch"] * self._plan.steps_per_epoch
        # Usually resize.py has derived the step from the saved number of samples. If no saved position applies, use
        # the saved step, less the `shift` by which earlier changes of the global batch have moved it.
        if self.resize.stub_step is not None:
            self._stub_step = self.resize.stub_step
        elif self._position_applies(saved):  # a state of an earlier release
            self._stub_step = step_of_position
        else:
            self._stub_step = saved.step - self._resizer.position.shift

        state = module.TrainerState(
            global_step=self._stub_step,
            train_batch_size=trainer._train_batch_size,  # noqa: SLF001 - it has no public name
            stateful_callbacks=[callback for callback in callbacks if isinstance(callback, module.ExportableState)],
        )
        state.compute_steps(trainer.args, self._plan.max_steps)
        assert self._stub is not None
        (self._stub / checkpoints.STATE).write_text(json.dumps(dataclasses.asdict(state), default=str))

    def _batching(self) -> list[int]:
        """Return the settings that must stay the same for a saved count of batches to apply."""
        args = self.trainer.args
        per_epoch = self._plan.steps_per_epoch
        length = 0 if per_epoch == args.max_steps else per_epoch  # a stream has no length
        return [args.world_size, args.train_batch_size, args.gradient_accumulation_steps, length]

    def _position_applies(self, saved: Saved) -> bool:
        """Return whether the saved position applies to the present batches."""
        return self.resize.stub_step is not None or bool(saved.position["batching"] == self._batching())

    def wrap_reads(self, wrapper: Callable[..., Any]) -> None:
        """Put the hook of `get_batch_samples` on a subclass's override too, which need not call Trainer's."""
        trainer_class = type(self.trainer)
        if inspect.isfunction(inspect.getattr_static(trainer_class, "get_batch_samples")):
            self._read_patches.around("Trainer.get_batch_samples", wrapper, on=trainer_class)

    def restore(self) -> None:
        """Restore the saved state, if any, and start saving. Call before the callbacks' `on_train_begin`."""
        trainer = self.trainer
        managed = self.managed
        self._began_at = time.monotonic()
        self._end_loading()
        loaded_step = trainer.state.global_step
        self.resize.end_loading()
        if not self._has_begun_like_trainer():
            return

        with managed.guard:
            epoch, steps_into_epoch = divmod(loaded_step, self._plan.steps_per_epoch)
            self._epoch = epoch - 1
            self._batches_to_skip = (
                0 if trainer.args.ignore_data_skip else steps_into_epoch * trainer.args.gradient_accumulation_steps
            )
            namespaces = partial(_namespaces_with, "skip_first_batches", trainer)
            self._batches_to_skip = self.resize.correct_skip(self._batches_to_skip, self._seek_patches, namespaces)
            other_loaders = OtherLoaders(partial(evaluation_loaders, trainer))
            loader = trainer.callback_handler.train_dataloader
            cursor = Cursor([loader], managed.guard.wrap(managed.gather))
            self._reader = EpochReader(managed.guard, loader, other_loaders, cursor)

        # The adapter has Trainer write a checkpoint on request. `start` loads the state into the parts of `_collect`.
        make_adapter = None if self._has_callback else partial(TrainerSaves, trainer)
        managed.start(self._collect, trainer.state.global_step, make_adapter)
        if self._saved is not None:
            with managed.restoring():
                self._state.restore_loss()
                # Only rank 0 has saved the history.
                trainer.state.log_history = managed.from_rank_zero(trainer.state.log_history)
                self.resize.begin()
                self._seek(self._saved)
        else:
            with managed.guard:
                self.resize.begin()
                if managed.active and trainer.state.global_step:
                    self._seek_from_checkpoint()

    def _has_begun_like_trainer(self) -> bool:
        """Return whether the loop has planned and loaded its steps as Trainer's does.

        Step aside if it has not. In a resume, end the attempt instead, because Trainer has loaded no checkpoint.
        """
        state = self.trainer.state
        if not self._plan.steps_per_epoch or state.max_steps > self._plan.max_steps:
            obstacle = self._describe_deviation("plans its steps in another way")
        elif self._saved is not None and state.global_step != self._stub_step:
            obstacle = self._describe_deviation("does not continue at a checkpoint's step")
        else:
            return True
        if self._saved is not None:
            reject_earlier_states(obstacle)
            with self.managed.restoring():
                raise CheckpointError(obstacle)
        self.managed.step_aside(obstacle)
        return False

    def _step_counted(self, _step: int) -> None:
        """Notice a loop that trains without having called `on_train_begin`."""
        if self._began_at is None:
            self._early_steps += 1
        if self._early_steps > _STEPS_OF_SET_UP:
            self.managed.step_aside(self._describe_deviation("does not call the callbacks"))

    def _describe_deviation(self, difference: str) -> str:
        return f"the training loop of {type(self.trainer).__name__} is unlike Trainer's: it {difference}"

    def training_began(self) -> None:
        """Undo what the callbacks' `on_train_begin` have done to restored attributes."""
        with self.managed.guard:
            if self._attribute_state is not None:
                self._attribute_state.training_began()
        if self._saved is not None:
            # In a resume within an epoch, `before_read` restores them for the last time.
            self._restore_attributes(final=not self._batches_to_skip)
            self.managed.verify()
            self._evaluates_first = self.trainer.args.eval_on_start
            self.trainer.args.eval_on_start = False

    def _collect(self) -> TrainingParts:
        parts = loop_state.collect(self.trainer, self._state, self._reader, self._loaded_attributes)
        self._attribute_state = parts.attribute_state
        return parts

    def _restore_attributes(self, *, final: bool) -> None:
        """Put the saved attributes back, which undoes what `on_epoch_begin` and the collator do as they run again."""
        if self._attribute_state is not None:
            with self.managed.restoring():
                self._attribute_state.apply(final=final)

    def _seek(self, saved: Saved) -> None:
        """Take the skipping over from Trainer, unless the saved position does not apply."""
        rank = current_rank()
        batches = saved.position["batches"]
        if self._resizer.is_resized:
            batches = self._resizer.position.batches
            self._move_reader(batches)
        # `prepare` restores the loader's workers, datasets and own generators for the resumed epoch.
        self._reader.prepare(self._epoch + 1)

        # Trainer's count may exceed the saved one, if a stream has ended within the last step's accumulation.
        if self._position_applies(saved) and self._batches_to_skip >= batches > 0:
            self._take_over_skipping()
            return

        # Leave the skipping to Trainer. With nothing to skip, a loop like Trainer's still loads its generators.
        self._awaited_function = None if self._batches_to_skip else "_load_rng_state"
        self._reader.forget()
        if rank.rank == 0 and not self._position_applies(saved):
            rank.warn(
                "the number of ranks, the batch size or the length of the data has changed: Trainer decides which "
                "samples come next, and losses will differ from an uninterrupted run"
            )
        elif rank.rank == 0 and self.trainer.args.ignore_data_skip:
            rank.warn("ignore_data_skip=True: a resumed epoch restarts at its first batch")

    def _move_reader(self, batches: int) -> None:
        """After a resize, aim the reader at another batch. Keep the samplers' saved state if the order is the same."""
        self._reader.move_to(batches)
        if self._resizer.keeps_order:
            self._reader.share_order()

    def _seek_from_checkpoint(self) -> None:
        """After Trainer has loaded its own checkpoint, use the position that `framework_saves` has kept."""
        reader = self._reader
        is_resized = self._resizer.is_resized
        epoch = self._epoch + 1
        kept_position = checkpoint_positions.load(self.managed, self.trainer.state.global_step, is_resized=is_resized)
        # A checkpoint from an epoch's end leaves nothing to skip, but its datasets may have a state.
        if kept_position is not None and kept_position["epoch"] == epoch - 1 and not self._batches_to_skip:
            # "now" selects their state at the save, rather than at the start of that epoch.
            reader.datasets.restore(kept_position["reader"]["datasets"], "now")
        if not self._batches_to_skip:
            return

        if (
            kept_position is not None
            and kept_position["epoch"] == epoch
            and (is_resized or kept_position["reader"]["batches"] == self._batches_to_skip)
        ):
            self._kept_position = kept_position["reader"]
        elif reader.cursor.is_used and is_stream(self.trainer.callback_handler.train_dataloader):
            # Trainer would skip in silence, and in a copy of the loader, which the cursor does not follow.
            self._drops_batches = True
        else:
            return
        self._resuming = True
        self._take_over_skipping()

    def _take_over_skipping(self) -> None:
        self._awaited_function = "skip_first_batches"
        for namespace in _namespaces_with("skip_first_batches", self.trainer):
            self._seek_patches.around("skip_first_batches", self._skip_nothing, on=namespace)

    def _skip_nothing(self, _original: Callable[..., Any], dataloader: Any, *_: Any, **__: Any) -> Any:
        """Stand in for `skip_first_batches`. The loader stays whole, and `_return_to_batch` moves it."""
        self._awaited_function = None
        if self._kept_position is not None:
            self._reader.load_state_dict(self._kept_position)
            self._kept_position = None
            if self._resizer.is_resized:
                self._move_reader(self._batches_to_skip)
            self._reader.prepare(self._epoch)
            self._reader.begin_epoch()
        return dataloader

    def _skip_generators(self, *_: Any, **__: Any) -> None:
        """Stand in for `_load_rng_state`, because zrun restores the generators itself."""
        if not self._batches_to_skip:
            self._awaited_function = None

    def _end_loading(self) -> None:
        self._load_patches.remove()
        if self._stub is not None:
            shutil.rmtree(self._stub, ignore_errors=True)
            self._stub = None

    def _restore_arguments(self) -> None:
        if self._evaluates_first:
            self.trainer.args.eval_on_start = True
            self._evaluates_first = False

    # Epochs and steps

    def before_epoch(self) -> None:
        """End the previous epoch's last step. Call before the callbacks' `on_epoch_begin`."""
        self._restore_arguments()
        self._epoch += 1
        self._step_before_epoch = self.trainer.state.global_step
        self._resizer.begin_epoch(self._epoch)
        if self._in_epoch:
            self._batches_to_skip = 0
            self._reader.end_epoch()
            self._safe_point()
        elif not self._batches_to_skip:
            self.managed.restore_generators()
        self._in_epoch = True

    def epoch_began(self) -> None:
        """Follow the epoch's reads. Call after the callbacks' `on_epoch_begin`."""
        with self.managed.guard:
            if self._attribute_state is not None:
                self._attribute_state.epoch_began()
        self._restore_attributes(final=False)
        self._reader.begin_epoch(self._batches_to_skip)
        self._earlier_batches = self._reader.batches

    def before_read(self, iterator: Iterator[Any]) -> Iterator[Any]:
        """End the previous step, and return the iterator from which Trainer reads the next one's batches."""
        if self._resuming:
            self._resuming = False
            self._return_to_batch(iterator)
            if self._saved is not None:
                self._restore_attributes(final=True)
                self.managed.restore_generators()
        self._safe_point()
        # Each `next` of this iterator calls `reader.read(iterator.__next__)`, which counts the batch.
        return map(self._reader.read, repeat(iterator.__next__)) if self.managed.active else iterator

    def _return_to_batch(self, iterator: Iterator[Any]) -> None:
        """Bring the resumed epoch's iterator to the batch at which the training continues."""
        if self._awaited_function is not None:  # the loop has not called it, and may have skipped in its own way
            self._reader.forget()
            self._reader.batches = self._batches_to_skip
            self._reader.cursor.end_pass()
        elif self._drops_batches:
            self._reader.drop(iterator, self._batches_to_skip)
        else:
            loader = self.trainer.callback_handler.train_dataloader
            self._reader.seek()
            # `by_index` skips batches unread. It needs one index per batch, so not Accelerate's dispatcher.
            self._reader.replay(iterator, by_index="Dispatcher" not in type(loader).__name__)

        if self._awaited_function is not None and self._saved is not None:
            current_rank().report_risk(
                Risk.INEXACT_RESUME,
                self._describe_deviation(
                    f"resumes without {self._awaited_function}, so zrun does not know which batches come next"
                ),
                "The order of the data is as exact as in a resume from Trainer's own checkpoint.",
            )
        self._earlier_batches = self._reader.batches

    def batches_read(self) -> None:
        """Check that the step's batches came through `before_read`, and none of a later step."""
        self._seek_patches.remove()
        count = self._reader.batches - self._earlier_batches
        self._earlier_batches = self._reader.batches
        if not self.managed.active:
            return
        if not self._in_epoch:
            self.managed.step_aside(self._describe_deviation("does not announce its epochs"))
        elif not 0 < count <= self.trainer.args.gradient_accumulation_steps:
            self.managed.step_aside(self._describe_deviation("reads its batches in its own way"))

    def before_logging(self, *args: Any, **kwargs: Any) -> None:
        """Follow the running loss. The arguments are those of `_maybe_log_save_evaluate`."""
        with self.managed.guard:
            self._state.follow_loss(args[0] if args else kwargs["tr_loss"])
            if self._attribute_state is not None and self.managed.active:
                self._attribute_state.step_ended()

    def framework_saves(self) -> None:
        """Keep the position for the checkpoint that Trainer is about to write, unless its step number tells all."""
        reader = self._reader
        with self.managed.guard:
            # The step number is not enough if the reader tracks a stream, or if a dataset's attributes have changed.
            if self.managed.active and (reader.cursor.is_used or any(reader.datasets.survey())):
                position = {"epoch": self._epoch, "reader": reader.state_dict()}
                checkpoint_positions.save(self.managed, self.trainer.state.global_step, position)

    def logged(self) -> None:
        """Note that Trainer has logged, evaluated and saved, as far as that was due."""
        self._state.step_logged()

    def _safe_point(self) -> None:
        self.managed.safe_point(self.trainer.state.global_step, self._locate)

    def _locate(self) -> tuple[dict[str, Any], bool]:
        """Return the position, and whether Trainer has written a checkpoint of this step."""
        return self._position(stopped=False), self._was_saved(self.trainer.state.global_step)

    def _was_saved(self, step: int) -> bool:
        """Return whether Trainer has saved `step`. This goes by the schedule, which is equal on all ranks."""
        state = self.trainer.state
        strategy = self.trainer.args.save_strategy
        if strategy == "steps":
            return bool(state.save_steps and step % state.save_steps == 0)
        if strategy == "best":
            return bool(step == state.best_global_step)
        return bool(strategy == "epoch" and not self._reader.batches)

    def _position(self, *, stopped: bool) -> dict[str, Any]:
        """Return the position that zrun's state stores, and that a resume gets as `Saved.position`.

        epoch, batches   the current epoch, and how many of its batches this rank has read
        batching         the settings under which that count applies
        samples          the resizer's record, from which it can count the trained samples after a resize
        stopped          whether the training has ended early
        seconds          the training's time in all attempts
        """
        place = {"epoch": self._epoch, "batches": self._reader.batches, "batching": self._batching()}
        place["samples"] = self._resizer.record(self._epoch, self._reader.batches)
        assert self._began_at is not None
        return place | {"stopped": stopped, "seconds": self.earlier_s + time.monotonic() - self._began_at}

    def locate_checkpoint(self) -> dict[str, Any] | None:
        """Return the position of Trainer's save. It counts steps, because the reader stops if zrun steps aside."""
        step = self.trainer.state.global_step
        batches = (
            self._batches_to_skip + (step - self._step_before_epoch) * self.trainer.args.gradient_accumulation_steps
        )
        record = self._resizer.record(self._epoch, batches)
        if record is None or not self._in_epoch:
            return None
        return record | {"step": step}

    # After the last step

    def finish(self) -> None:
        """Take the last snapshot. Call before Trainer replaces the weights with the best ones."""
        if self.managed.active and self._began_at is not None:
            with self.managed.guard:
                state = self.trainer.state
                stopped = state.global_step < state.max_steps and not self.managed.interrupted()
                self.managed.finish(state.global_step, self._position(stopped=stopped))

    def close(self) -> None:
        """Undo the changes to the trainer, also after an exception."""
        self._end_loading()
        self._seek_patches.remove()
        self._read_patches.remove()
        self._reader.cursor.end_pass()
        self._resizer.close()
        self._restore_arguments()
        with suppress(ValueError):  # a forked process has no listeners
            current_rank().step_listeners.remove(self._step_counted)
        self.managed.close()


def _do_nothing(*_: Any, **__: Any) -> None:
    pass


def _namespaces_with(name: str, trainer: Any) -> list["_Namespace"]:
    """Return the global namespaces of the trainer's methods that have `name`. A recompiled method has its own."""
    owners = [vars(trainer), *map(vars, type(trainer).__mro__)]
    methods = [member for owner in owners for key, member in owner.items() if hasattr(type(trainer), key)]
    functions = [function for method in methods for function in functions_of(method)]
    globals_by_id = {
        id(function.__globals__): function.__globals__ for function in functions if name in function.__globals__
    }
    return [_Namespace(names) for names in globals_by_id.values()]


class _Namespace:
    """Presents a dict of globals as attributes, so that Patches can change it like a module."""

    def __init__(self, names: dict[str, Any]) -> None:
        self.__dict__ = names
