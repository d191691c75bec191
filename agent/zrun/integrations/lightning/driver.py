"""Connects the loop of a Lightning Trainer to `ManagedTraining`, which saves and restores zrun's own state.

The safe point of a step is the moment before the next batch is read. It follows the step's validation and checkpoints,
and at the end of an epoch also the next epoch's `on_train_epoch_start`.

A resume does not use Lightning's own restart, which repeats or omits hooks depending on where the checkpoint was
written. Lightning loads nothing and sets the training up as in the first attempt. Then:

    after on_train_start    zrun loads its state, and the loop is put before the saved epoch
    on_train_epoch_start    runs again for what it sets up; its effects on the saved state are undone (prologue.py)
    before the first read   the counters, the logged values, the data and the generators return to the safe point
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from zrun.core.errors import message_of
from zrun.integrations.lightning import progress
from zrun.integrations.lightning.data_position import DataPosition
from zrun.integrations.lightning.hook_state import HookState, find_attributes
from zrun.integrations.lightning.loop_state import LoopState
from zrun.integrations.lightning.prologue import restoring_state_afterwards
from zrun.integrations.lightning.resize import FitResize
from zrun.integrations.lightning.save_adapter import LightningSaves
from zrun.restart.resume.framework_checkpoints import FrameworkCheckpoints
from zrun.restart.resume.guards import TrainingGuards
from zrun.restart.resume.source import Saved, find_samples
from zrun.restart.verify.results import Risk
from zrun.state.attributes.attribute_state import LoadedAttributes
from zrun.state.components.weight_copies import following_load
from zrun.state.resume.managed_state import ManagedTraining, TrainingParts
from zrun.watch.rank.context import current_rank
from zrun.watch.steps.framework import framework_steps_of

running_loops: list["ManagedLoop"] = []
"""The loops of the calls of `fit` in progress.

Nothing is stored on a trainer while it trains, because scripts copy and pickle it.
"""


class ManagedLoop:
    """Follows the position of one call of `fit`, and returns to it after a restart.

    The methods with an `original` are hooks (driver_hooks.py), which get Lightning's call, ready to be made.
    fit_call.py calls the rest. A training begins in one of three ways, each with its own calls before `run`:

        from step 0                   none that act
        from Lightning's checkpoint   `load` and `load_training`, which watch Lightning load it
        from zrun's state             `resume_at`, which sets `_pending_resume` until the first `advance`

    All three go on with `run`, `restore`, `begin_epoch` for each epoch, `advance` for each batch, `end` and `close`.

    `has_callback` means that the script uses ZrunCallback, which seeds the batches and makes the extra saves itself.

    After an error, zrun *steps aside*: it stops saving its state, and the training goes on. During a restore, an error
    ends the attempt instead (restart/resume/guards.py), and one inside `managed.restoring()` counts against the state.
    """

    def __init__(
        self,
        trainer: Any,
        managed: ManagedTraining,
        files: FrameworkCheckpoints,
        guards: TrainingGuards,
        *,
        has_callback: bool,
    ) -> None:
        self.trainer = trainer
        self.managed = managed
        self.guard = guards.state
        """Every call of a method goes through it."""
        self._guards = guards
        self.data = DataPosition(trainer, managed)
        self.before_restore: Callable[[], None] | None = None
        """Set by ZrunCallback, which starts tracking the model before zrun's state changes it."""
        self.facts: dict[str, Any] = {}
        """What ZrunCallback wants saved with the position, which is its seed."""

        self._has_callback = has_callback
        self._loop_state = LoopState(trainer)
        """Saves Lightning's counters and logged values."""
        self._resize = FitResize(trainer, self.data)
        """Moves the counters and the last step if the global batch has changed since the save."""
        self._lightning_checkpoints = files
        # Note the position in samples beside each of Lightning's checkpoints, for a resume with another global batch.
        files.get_sample_position = self._resize.record
        self._hook_state: HookState
        """Saves the attributes of the module and the callbacks. It is set once the saving has started."""
        self._loaded_attributes = LoadedAttributes()
        """The attributes that the script's own hooks have restored from Lightning's checkpoint."""

        self._pending_resume: Saved | None = None
        """The position in zrun's state from which this call resumes, until the loop is back there."""
        self._replaces_checkpoint = False
        self._is_real_training = False
        """Lightning has begun the real training, as opposed to a tuner's trials."""
        self._has_restore_run = False
        self._framework_saved_step = -1
        """The step of Lightning's newest checkpoint."""
        running_loops.append(self)

    def is_needed(self) -> bool:
        """Whether the hooks apply: while zrun saves its state, and in two cases even after it has stepped aside.

        A pending restore must happen or fail, because Lightning has loaded nothing. And a resumed position may have to
        be adapted to another global batch.
        """
        return self.managed.active or self._pending_resume is not None or self._resize.resizer.saved is not None

    # Before the first step

    def resume_at(self, saved: Saved, *, replaces_checkpoint: bool) -> None:
        """Have the loop return to the `saved` position. It `replaces_checkpoint` if the script has asked for one."""
        self._replaces_checkpoint = replaces_checkpoint
        self._pending_resume = saved
        self.facts = saved.position["facts"]
        self._resize.resizer.load(saved.position.get("samples"), saved.step)
        # Hold back the report that the training has begun, until its step is restored.
        progress.restoring.add(id(self.trainer))

    def load_checkpoint(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Have Lightning load the weights, if it has a checkpoint. Under FSDP, it has created the optimizers by now."""
        trainer = self.trainer
        optimizers = trainer.optimizers if trainer.strategy.restore_checkpoint_after_setup else []
        with following_load(current_rank(), trainer.lightning_module, optimizers):
            return original(*args, **kwargs)

    def load(self, original: Callable[[], Any]) -> Any:
        """Note which attributes the script's load hooks set while Lightning loads a part of its own checkpoint."""
        trainer = self.trainer
        if self._pending_resume is not None:
            return original()  # the training resumes from zrun's state instead
        if self._has_restore_run:
            return original()  # the training has begun, so this load is for something else, such as a `test`
        if trainer.ckpt_path is None:
            return original()  # the training begins at step 0

        # The search leaves out `known` objects, because other components save those.
        search = partial(find_attributes, trainer, loaders=[], known=[trainer.lightning_module])
        with self._loaded_attributes.watching(search, self.managed.guard):
            return original()

    def load_training(self, original: Callable[[], Any]) -> Any:
        """Lightning is about to load the optimizers, the schedulers and the counters of its checkpoint, if any."""
        path = self.trainer.ckpt_path
        if self._pending_resume is None and path is not None:
            # The global batch may have changed since that checkpoint. To adapt to it, the resize needs the position
            # in samples at the save, and the schedulers as they are before the load.
            self._resize.expect_checkpoint(
                find_samples(self._lightning_checkpoints, str(path), self.trainer.world_size)
            )
            self._resize.note_schedulers()
        return original()

    def run(self, original: Callable[[], Any]) -> Any:
        """Note that the real training follows. A tuner runs the fit loop earlier, for its trials."""
        self._is_real_training = True
        # The loaded checkpoint has already reached `max_steps`, which is -1 if the script sets none.
        if self._resize.from_checkpoint and 0 < self.trainer.max_steps <= self.trainer.global_step:
            self._move_last_step_early()
        return original()

    def _move_last_step_early(self) -> None:
        """Adapt `max_steps` to the global batch, before Lightning concludes that the training is finished.

        With a smaller global batch than at the save, steps may be left to train.
        """
        self.trainer.fit_loop.setup_data()  # `plan` needs the loader
        with self.managed.guard:
            self._resize.plan()

    def restore(self) -> None:
        """Restore the saved state, if any, and start saving. Call after the hooks `on_train_start`."""
        if not (self._is_real_training and self.is_needed()):
            return  # this is a tuner's trial, or zrun has stepped aside
        if self._pending_resume is None:
            self._begin_without_zrun_state()
        else:
            self._begin_from_zrun_state(self._pending_resume)
        self._has_restore_run = True

    def _begin_without_zrun_state(self) -> None:
        """Begin at step 0, or after the step of the checkpoint that Lightning has loaded."""
        self._start_managed_training()
        with self.managed.guard:
            self._resize.begin()
            # A change of the global batch has moved the last step, so report the new total.
            if self._resize.resizer.position.shift:
                progress.report_training(self.trainer)

    def _begin_from_zrun_state(self, saved: Saved) -> None:
        """Load zrun's state, put the loop before the saved epoch, and send the report that `resume_at` held back."""
        if self.before_restore is not None:
            self.before_restore()
        self._resize.note_schedulers()
        self._start_managed_training()

        with self.managed.restoring():
            self._resize.plan()
            self._restore_loop(finished=saved.position["finished"])
        progress.restoring.discard(id(self.trainer))
        progress.report_training(self.trainer)

    def _start_managed_training(self) -> None:
        """Start saving the parts of `_collect`, and load any saved state into them.

        The model and the optimizers change at once. The `extras` only keep what they are given, until `_restore_loop`
        and `_return_to_safe_point` apply it.
        """
        # ZrunCallback has Lightning write a checkpoint on request. Without it, a save adapter does so.
        make_adapter = None if self._has_callback else partial(LightningSaves, self.trainer)
        self.managed.start(self._collect, self.trainer.global_step, make_adapter)

    def _collect(self) -> TrainingParts:
        """Return everything that belongs to zrun's state of this training."""
        trainer = self.trainer
        model = trainer.strategy.model
        optimizers = list(trainer.optimizers)
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        self._hook_state = HookState(
            trainer, self.data.loaders, [model, *optimizers, *schedulers], self._loaded_attributes
        )
        attribute_state = self._hook_state.attribute_state
        if type(model).__name__ == "DeepSpeedEngine":  # it brings the optimizer, and a scheduler that it steps itself
            optimizers = []
            schedulers = [scheduler for scheduler in schedulers if scheduler is not model.lr_scheduler]

        extras = {
            "fit-loop": self._loop_state,
            "fit-data": self.data,
            "fit-hooks": self._hook_state,
            "fit-tensors": attribute_state,
        }
        return TrainingParts(model, optimizers, schedulers, trainer.precision_plugin, extras, attribute_state)

    def _restore_loop(self, *, finished: bool) -> None:
        """Put the loop before the saved epoch. If the saved training is `finished`, complete the restore at once."""
        self._loop_state.restore_counters()
        self._loop_state.restore_metrics()
        # Hooks that are still to run may change the attributes again, so they are restored several times. `final`
        # marks the last time, which is now if no epoch follows.
        self._hook_state.restore(final=finished, finished=finished)
        if finished:
            self._pending_resume = None
            self._resize.begin()
            self.managed.verify()
            self.managed.restore_generators()
        else:
            self._loop_state.rewind_epoch()
            self.data.resuming = True

    # Epochs and steps

    def begin_epoch(self, original: Callable[[], Any]) -> Any:
        """Run the hooks at an epoch's start. In the resumed epoch, undo what they do to the restored state."""
        self._resize.resizer.begin_epoch(self.trainer.current_epoch)
        if self._pending_resume is None or not self._has_restore_run:
            return original()
        self.trainer.fit_loop.setup_data()
        with self.managed.restoring(), restoring_state_afterwards(self.trainer), _reporting_errors():
            original()
        return None

    def advance(self, original: Callable[[], Any]) -> Any:
        """Run one batch, after the safe point of the previous step. A resume first returns to the saved batch."""
        managed = self.managed
        if not self._has_restore_run:
            return original()
        if managed.active:
            # Include in each save the attributes that the first epoch's hooks have set. Later calls do nothing.
            self._hook_state.attribute_state.epoch_began()

        if self._pending_resume is not None:
            self._return_to_safe_point()
        elif self._resize.from_checkpoint and managed.active and not self._resize.resizer.is_resized:
            # This is the first batch after Lightning's own checkpoint, which would read a stream from its beginning.
            self.data.seek_from_checkpoint(seeded=self._has_callback)
        self._resize.before_read(has_callback=self._has_callback)
        self._guards.training_begins(loop_changes_data=self._resize.resizer.changes_data)
        # Here zrun takes a snapshot or a checkpoint, if one is due.
        managed.safe_point(self.trainer.global_step, self._locate)

        result = original()
        with managed.guard:
            # After a resume, add the epoch's restored sums to the values that `self.log` has just recorded.
            self._loop_state.merge_logged()
            if managed.active:
                self._hook_state.attribute_state.step_ended()
        return result

    def _return_to_safe_point(self) -> None:
        """Complete the resume. The state is applied again, because the start of the epoch has changed it."""
        self._pending_resume = None
        with self.managed.restoring():
            self._loop_state.restore_counters()
            self._loop_state.restore_metrics()
            self._hook_state.restore(final=False)
            self._resize.begin()
            self.data.fit_to_epoch(is_resized=self._resize.resizer.is_resized)
        # Check that the script's hooks have left the restored state intact, before any batch is read again.
        self.managed.verify()
        self.data.replay(seeded=self._has_callback, may_have_moved=self._replaces_checkpoint)
        with self.managed.restoring():
            self._hook_state.restore(final=True)  # the replay has run the collator, which may have changed its state
        self.managed.restore_generators()

    def _locate(self) -> tuple[dict[str, Any], bool]:
        """Return the position, and whether Lightning has written a checkpoint of this step."""
        return self._position(finished=False), self.trainer.global_step == self._framework_saved_step

    def _position(self, *, finished: bool) -> dict[str, Any]:
        position = {"epoch": self.trainer.current_epoch, "finished": finished, "facts": self.facts}
        return position | {"samples": self._resize.record()}

    def framework_saves(self) -> None:
        """Note that Lightning writes a checkpoint of the current step."""
        self._framework_saved_step = self.trainer.global_step
        with self.managed.guard:
            if self._has_restore_run and self.managed.active:
                self.data.keep_for_checkpoint()

    # After the last step

    def end(self, original: Callable[[], Any]) -> Any:
        """Take the last snapshot before `on_train_end`, which may replace the weights."""
        if self._has_restore_run:
            with self.managed.guard:
                framework_steps_of(current_rank()).on_loop_left()
                # A script's signal handler may have set should_stop, and a resume must then go on.
                was_cut_short = self.managed.was_stop_requested() and self.trainer.should_stop
                if not was_cut_short:
                    self.managed.finish(self.trainer.global_step, self._position(finished=True))
        return original()

    def close(self) -> None:
        running_loops.remove(self)
        progress.restoring.discard(id(self.trainer))
        self._resize.close()
        self.data.end_pass()
        self.managed.close()


@contextmanager
def _reporting_errors() -> Iterator[None]:
    """A hook that cannot run twice, such as one that adds a parameter group, must not fail the job."""
    try:
        yield
    except Exception as error:
        current_rank().report_risk(
            Risk.INEXACT_RESUME,
            f"on_train_epoch_start raised {type(error).__name__} when it ran again in the resumed epoch: "
            f"{message_of(error)}",
            "Its effects on weights and optimizers were restored. Let it tolerate that, so that its later lines run.",
        )
