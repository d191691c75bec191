"""Drives zrun's engine from the loop of a transformers Trainer.

The safe point of a step follows its logging, evaluation and save: it is the next read of batches, or the start of the
next epoch.

Trainer takes the epoch and the batch at which it continues from a checkpoint folder, in local variables. To resume, it
therefore gets a temporary folder with nothing but a step number that stands for the saved position, and its functions
for loading are skipped. The engine restores the real state before the callbacks' `on_train_begin`.
"""

import dataclasses
import json
import math
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import repeat
from pathlib import Path
from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.core.ipc.heartbeat import StopKind
from zrun.integrations.hf import checkpoints, loop_state
from zrun.integrations.hf.loaders import evaluation_loaders
from zrun.integrations.hf.save_adapter import TrainerSaves
from zrun.training.attributes.attribute_state import AttributeState, LoadedAttributes
from zrun.training.loaders.loader_workers import OtherLoaders
from zrun.training.loaders.reading import EpochReader
from zrun.training.loaders.worker_pools import get_follower
from zrun.training.resume.framework_checkpoints import FrameworkCheckpoints
from zrun.training.resume.managed_state import ManagedTraining, Parts, Saved
from zrun.training.saves.save_adapter import following
from zrun.worker.rank.context import RankContext, current_rank

_installed: list[Patches] = []
_running: list["ManagedLoop"] = []
"""Nothing is stored on a trainer while it trains, because scripts copy and pickle it."""


def install(patches: Patches, _rank: RankContext) -> None:
    """Runs after the hooks that report steps, so these surround them."""
    for target, method in (
        ("Trainer.set_initial_training_values", ManagedLoop.plan),
        ("CallbackHandler.on_train_begin", ManagedLoop.begin_training),
        ("CallbackHandler.on_epoch_begin", ManagedLoop.begin_epoch),
        ("Trainer.get_batch_samples", ManagedLoop.read),
        ("CallbackHandler.on_step_begin", ManagedLoop.begin_step),
        ("Trainer._maybe_log_save_evaluate", ManagedLoop.log),
        ("Trainer._load_best_model", ManagedLoop.end),
        ("CallbackHandler.on_train_end", ManagedLoop.end),
    ):
        patches.around(target, partial(_dispatch, method))
    patches.around("speed_metrics", _speed_metrics, on=patches.module)
    get_follower()  # an evaluation may start persistent workers before the training
    _installed[:] = [patches]


def _speed_metrics(original: Callable[..., Any], split: str, start_time: float, *args: Any, **kwargs: Any) -> Any:
    """The restored steps and tokens cover all attempts, so the time must too."""
    earlier_s = _running[-1].earlier_s if _running and split == "train" else 0
    return original(split, start_time - earlier_s, *args, **kwargs)


def _dispatch(
    method: Callable[..., Any], original: Callable[..., Any], owner: Any, /, *args: Any, **kwargs: Any
) -> Any:
    for loop in _running:
        if owner is loop.trainer or owner is loop.trainer.callback_handler:
            return method(loop, partial(original, owner), *args, **kwargs)
    return original(owner, *args, **kwargs)


def create(trainer: Any, auto: FrameworkCheckpoints) -> "ManagedLoop | None":
    """Return None if the engine is off for this call of `train`."""
    if not _installed or not (engine := ManagedTraining(auto, trainer.args.world_size)).active:
        return None
    with engine.guard:
        if (obstacle := loop_state.find_obstacle(trainer)) is not None:
            engine.step_aside(obstacle)
    return ManagedLoop(trainer, engine) if engine.active else None


class ManagedLoop:
    """One call of `train`. The public methods after `close` are hooks, which get Trainer's own function first."""

    def __init__(self, trainer: Any, engine: ManagedTraining) -> None:
        self.trainer, self.engine = trainer, engine
        self.take_request: Callable[[], StopKind | None] = lambda: None
        """ZrunCallback sees stop and save requests first, because it also has Trainer save."""
        self.earlier_s = self._began_at = 0.0
        """The time that earlier attempts took for the restored steps, and when this one began to train."""
        self._state = loop_state.LoopState(trainer)
        self._reader = EpochReader(engine.guard, None)
        self._attribute_state: AttributeState | None = None
        self._loaded = LoadedAttributes()
        self._saved: Saved | None = None
        self._stub: Path | None = None
        self._loading = Patches(_installed[0].feature, _installed[0].module)
        self._skipped_seeking = Patches(_installed[0].feature, _installed[0].module)
        self._epoch = -1
        """The current epoch, or the one before the first that this call runs."""
        self._skip = 0
        """How many batches of the first epoch Trainer skips by itself."""
        self._epochs = self._per_epoch = 0
        self._resuming = self._in_epoch = self._has_read = False
        self._evaluates_first = False
        _running.append(self)

    def find(self) -> str | None:
        """Return the value for `resume_from_checkpoint` if the engine resumes this training. Collective."""
        if (saved := self.engine.find()) is None:
            for name in loop_state.LOADERS:
                self._loading.around(f"Trainer.{name}", self._load, on=self.trainer)
            return None
        self._saved, self._resuming, self.earlier_s = saved, True, saved.position.get("seconds", 0.0)
        with self.engine.restoring():
            self._stub = Path(tempfile.mkdtemp(prefix="zrun-position-"))
            (self._stub / checkpoints.STATE).write_text("{}")
        for name in loop_state.LOADERS:
            self._loading.around(f"Trainer.{name}", _nothing, on=self.trainer)
        self._loading.around("deepspeed_load_checkpoint", _nothing, on=_installed[0].module)
        self._skipped_seeking.around("Trainer._load_rng_state", _nothing, on=self.trainer)
        return str(self._stub)

    def _load(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Trainer loads a part of its own checkpoint, and a subclass may set attributes from it."""
        given = [*args, *kwargs.values()]
        if not self.engine.active or (given and given[0] is None):  # transformers 4 also calls them without one
            return original(*args, **kwargs)
        with self._loaded.watching(partial(loop_state.find_attributes, self.trainer), self.engine.guard):
            return original(*args, **kwargs)

    def close(self) -> None:
        _running.remove(self)
        self._end_loading()
        self._skipped_seeking.remove()
        self._restore_arguments()
        self.engine.close()

    # Before the first step

    def plan(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """The values begin with the number of epochs and of steps per epoch, and end with the number of steps."""
        values = original(*args, **kwargs)
        with self.engine.guard:
            self._epochs, self._per_epoch = values[:2]
        if self._saved is None:
            return values
        with self.engine.restoring():
            self._write_stub(self._saved, max_steps=values[-1])
        finished = self._saved.position["stopped"] or self._saved.step >= values[-1]
        return (0, *values[1:]) if finished else values

    def _write_stub(self, saved: Saved, max_steps: int) -> None:
        trainer, position, module = self.trainer, saved.position, _installed[0].module
        steps = math.ceil(position["batches"] / trainer.args.gradient_accumulation_steps)
        exporting = [*trainer.callback_handler.callbacks, trainer.control]
        state = module.TrainerState(
            global_step=position["epoch"] * self._per_epoch + steps if self._same_batches(saved) else saved.step,
            train_batch_size=trainer._train_batch_size,  # noqa: SLF001 - it has no public name
            stateful_callbacks=[one for one in exporting if isinstance(one, module.ExportableState)],
        )
        state.compute_steps(trainer.args, max_steps)
        assert self._stub is not None
        (self._stub / checkpoints.STATE).write_text(json.dumps(dataclasses.asdict(state), default=str))

    def _batching(self) -> list[int]:
        args, limit = self.trainer.args, self.trainer.args.max_steps
        length = 0 if self._per_epoch == limit else self._per_epoch  # for a stream, Trainer takes max_steps
        return [args.world_size, args.train_batch_size, args.gradient_accumulation_steps, length]

    def _same_batches(self, saved: Saved) -> bool:
        return bool(saved.position["batching"] == self._batching())

    def begin_training(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        trainer, saved, self._began_at = self.trainer, self._saved, time.monotonic()
        self._end_loading()
        with self.engine.guard:
            epoch, steps = divmod(trainer.state.global_step, self._per_epoch)
            self._epoch = epoch - 1
            self._skip = 0 if trainer.args.ignore_data_skip else steps * trainer.args.gradient_accumulation_steps
            others = OtherLoaders(partial(evaluation_loaders, trainer))
            self._reader = EpochReader(self.engine.guard, trainer.callback_handler.train_dataloader, others)
        self.engine.start(self._collect, trainer.state.global_step)
        self.engine.report_lost_state()
        if saved is not None:
            with self.engine.restoring():
                self._state.restore_loss()
                trainer.state.log_history = self.engine.from_rank_zero(trainer.state.log_history)
                trainer.state.num_train_epochs = self._epochs
                self._seek(saved)
        control = original(*args, **kwargs)
        with self.engine.guard:
            if self._attribute_state is not None:
                self._attribute_state.training_began()
        if saved is not None:
            self._restore_attributes(final=not self._skip)
            self.engine.verify()
            self._evaluates_first, trainer.args.eval_on_start = trainer.args.eval_on_start, False
        return control

    def _collect(self) -> Parts:
        parts = loop_state.collect(self.trainer, self._state, self._reader, self._loaded)
        self._attribute_state = parts.attribute_state
        return parts

    def _restore_attributes(self, *, final: bool) -> None:
        """Inside an epoch, this also undoes what `on_epoch_begin` and the collator do as they run again."""
        if self._attribute_state is not None:
            with self.engine.restoring():
                self._attribute_state.apply(final=final)

    def _seek(self, saved: Saved) -> None:
        """Take the skipping over from Trainer, unless the saved position does not apply."""
        rank = current_rank()
        self._reader.prepare(self._epoch + 1)
        # Trainer would skip more if a stream has ended in the middle of the last step's accumulation.
        if self._same_batches(saved) and self._skip >= saved.position["batches"] > 0:
            self._skipped_seeking.around("skip_first_batches", _whole_loader, on=_installed[0].module)
            return
        self._reader.forget()
        if rank.rank == 0 and not self._same_batches(saved):
            rank.warn(
                "the number of ranks, the batch size or the length of the data has changed: Trainer decides which "
                "samples come next, and losses will differ from an uninterrupted run"
            )
        elif rank.rank == 0 and self.trainer.args.ignore_data_skip:
            rank.warn("ignore_data_skip=True: a resumed epoch restarts at its first batch")

    def _end_loading(self) -> None:
        self._loading.remove()
        if self._stub is not None:
            shutil.rmtree(self._stub, ignore_errors=True)
            self._stub = None

    def _restore_arguments(self) -> None:
        if self._evaluates_first:
            self.trainer.args.eval_on_start, self._evaluates_first = True, False

    # Epochs and steps

    def begin_epoch(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._restore_arguments()
        self._epoch += 1
        if self._in_epoch:
            self._skip = 0
            self._reader.end_epoch()
            self._safe_point()
        elif not self._skip:
            self.engine.restore_generators()
        self._in_epoch = True
        control = original(*args, **kwargs)
        with self.engine.guard:
            if self._attribute_state is not None:
                self._attribute_state.epoch_began()
        self._restore_attributes(final=False)
        self._reader.begin_epoch(self._skip)
        return control

    def read(self, original: Callable[..., Any], iterator: Iterator[Any], *args: Any, **kwargs: Any) -> Any:
        if self._resuming:
            self._resuming = False
            loader = self.trainer.callback_handler.train_dataloader
            self._reader.replay(iterator, by_index="Dispatcher" not in type(loader).__name__)
            self._restore_attributes(final=True)
            self.engine.restore_generators()
        self._safe_point()
        self._has_read = True
        batches = map(self._reader.read, repeat(iterator.__next__)) if self.engine.active else iterator
        return original(batches, *args, **kwargs)

    def begin_step(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._skipped_seeking.remove()
        if not self._has_read:
            self.engine.step_aside(f"{type(self.trainer).__name__} reads its batches in its own way")
        control = original(*args, **kwargs)
        self.engine.begin_step()
        return control

    def log(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with self.engine.guard:
            self._state.follow_loss(args[0] if args else kwargs["tr_loss"])
            if self._attribute_state is not None and self.engine.active:
                self._attribute_state.step_ended()
        result = original(*args, **kwargs)
        self._state.step_logged()
        return result

    def end(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self.engine.active:
            with self.engine.guard:
                state = self.trainer.state
                stopped = state.global_step < state.max_steps and not self.engine.interrupted()
                self.engine.finish(state.global_step, self._position(stopped=stopped))
        return original(*args, **kwargs)

    def _safe_point(self) -> None:
        if self.engine.active:
            with self.engine.guard:
                step, asked = self.trainer.state.global_step, self.take_request()
                saved = self._was_saved(step)
                with following(partial(TrainerSaves, self.trainer) if asked is None and not saved else None, step):
                    self.engine.safe_point(step, self._position(stopped=False), framework_saved=saved, asked=asked)

    def _was_saved(self, step: int) -> bool:
        """Go by the schedule, which is equal on all ranks."""
        state, strategy = self.trainer.state, self.trainer.args.save_strategy
        if strategy == "steps":
            return bool(state.save_steps and step % state.save_steps == 0)
        if strategy == "best":
            return bool(step == state.best_global_step)
        return bool(strategy == "epoch" and not self._reader.batches)

    def _position(self, *, stopped: bool) -> dict[str, Any]:
        place = {"epoch": self._epoch, "batches": self._reader.batches, "batching": self._batching()}
        return place | {"stopped": stopped, "seconds": self.earlier_s + time.monotonic() - self._began_at}


def _nothing(*_: Any, **__: Any) -> None:
    pass


def _whole_loader(_original: Callable[..., Any], dataloader: Any, *_: Any, **__: Any) -> Any:
    return dataloader
