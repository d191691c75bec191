"""Has a transformers Trainer continue at the right sample after a *resize*, a change of the global batch.

Trainer derives its epoch and batch from the step number that it loads. Say that step 40 was saved with a global batch
of 16, which is now 8. The 640 trained samples are 80 steps of the new size. So Trainer is given the *stub step* 80
while it finds its place, and gets the real step 40 back before the training begins.

`Resizer` does the arithmetic. Its `saved` is the position in the save, and its `position` is the same place at the
present size. How many steps remain depends on what ends the training:

    the script asks for         Trainer plans   position.planned_step   position.shift   the real last step
    1 epoch of 1,600 samples    200 steps       80                      -40              160
    max_steps=100, as before    100 steps       40                      0                100

So `planned_step` is how much of Trainer's plan is done, and `shift` turns a step of that plan into a real one.
"""

import math
from collections.abc import Callable
from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.integrations.hf.namespaces import namespaces_with
from zrun.integrations.hf.plan import Plan
from zrun.restart.verify.results import Risk
from zrun.state.data.loader_parts import length_of
from zrun.state.resize import dealing
from zrun.state.resize.resizer import Resizer
from zrun.watch.rank.context import current_rank


class TrainerResize:
    """Applies the stub step to one call of `train`. train_call.py and driver.py call, in this order:

        expect_checkpoint           if Trainer loads its own checkpoint, into which `_insert_stub` then puts the stub
        plan, adapt_plan            when Trainer has computed the length of the training
        end_loading, correct_skip   when Trainer has derived its position
        begin                       after the restore

    In a resume from zrun's state, driver.py writes the stub step to a folder that Trainer takes for a checkpoint.
    """

    def __init__(self, trainer: Any, loading: Patches) -> None:
        self.resizer = Resizer(current_rank())
        self.stub_step: int | None = None
        """None if no position was saved, or if the data's length has changed without a resize."""
        self._trainer = trainer
        self._load_patches = loading
        """Takes the hooks that last only while Trainer loads its checkpoint."""
        self._from_checkpoint = False
        self._has_stub = False
        """`_insert_stub` has replaced Trainer's step, so `end_loading` must put the real one back."""

    def expect_checkpoint(self, record: dict[str, Any] | None) -> None:
        """Prepare for Trainer's own checkpoint. `record` is the position that zrun has noted for it, if any."""
        if record is None:
            return
        self._from_checkpoint = True
        self.resizer.load(record, record["step"])
        self._load_patches.around("Trainer._load_callback_state", self._insert_stub, on=self._trainer)
        self._load_patches.around("Trainer._load_optimizer_and_scheduler", self._load_scheduler, on=self._trainer)

    def plan(self, plan: Plan, loader: Any) -> None:
        """Compute the position in the present batches, and the `stub_step` that stands for it."""
        args = self._trainer.args
        accumulation = args.gradient_accumulation_steps
        epoch_batches = length_of(loader)
        if epoch_batches is not None and math.ceil(epoch_batches / accumulation) != plan.steps_per_epoch:
            epoch_batches = plan.steps_per_epoch * accumulation  # older versions drop the last, partial step

        # `batching` says how an epoch's samples are divided among ranks, batches and steps.
        batching = dealing.describe(loader, args.world_size, accumulation, epoch_batches)
        position = self.resizer.plan(batching, args.max_steps if args.max_steps > 0 else None)
        saved = self.resizer.saved
        if saved is None:
            return
        if not self.resizer.is_resized and saved.batching.length != epoch_batches:
            return  # the data has changed, so the saved position means nothing

        steps_into_epoch = batching.steps_for(position.batches)
        if epoch_batches is None:
            # For a stream without a length, Trainer runs one epoch of max_steps. At step 40 of 100, a stub step of 80
            # would leave room for only 20 of the remaining 60 steps. So cap it, and let `correct_skip` skip the rest.
            steps_into_epoch = min(steps_into_epoch, position.planned_step)
        self.stub_step = position.epoch * plan.steps_per_epoch + steps_into_epoch

    def adapt_plan(self, plan: Plan) -> Plan:
        """Return the plan with the real last step, and with enough epochs to reach it."""
        position = self.resizer.position
        epochs = plan.epochs
        if self.stub_step is not None and position.limit is not None:
            # The script has set max_steps (`limit`). At step 40 of 100 with the stub step 80, the remaining 60 steps
            # need data up to the stub step 140.
            last_stub_step = self.stub_step + plan.max_steps - position.planned_step
            epochs = max(epochs, math.ceil(last_stub_step / plan.steps_per_epoch))
        return Plan(epochs, plan.steps_per_epoch, plan.max_steps + position.shift)

    def _insert_stub(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Trainer calls this between loading its state and deriving the position from it."""
        result = original(*args, **kwargs)
        if self.stub_step is not None:
            self._trainer.state.global_step = self.stub_step
            self._has_stub = True
        return result

    def _load_scheduler(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Show the resizer the scheduler as the script has built it, before the saved state overwrites that."""
        self.resizer.note_schedulers([self._trainer.lr_scheduler])
        return original(*args, **kwargs)

    def end_loading(self) -> None:
        """Call once Trainer has derived its position, and before zrun restores its own state."""
        trainer = self._trainer
        position = self.resizer.position
        if self._has_stub:
            trainer.state.global_step = position.step
            # Trainer has meanwhile copied the stub step to whichever of these attributes its version has.
            for name in vars(trainer).keys() & {"_globalstep_last_logged", "_initial_global_step"}:
                setattr(trainer, name, position.step)
        elif self._from_checkpoint and self.stub_step not in (None, position.step):
            # A stub step was needed, but this trainer never called the method that `_insert_stub` wraps.
            current_rank().report_risk(
                Risk.INEXACT_RESUME,
                f"{type(trainer).__name__} loads its checkpoint in its own way, and may repeat or omit samples",
                "Keep the global batch, or resume from zrun's own state.",
            )
        elif not self._from_checkpoint and self.resizer.saved is not None:
            # zrun's own state is about to overwrite the scheduler. See `_load_scheduler`.
            self.resizer.note_schedulers([trainer.lr_scheduler])

    def correct_skip(self, skip: int, patches: Patches) -> int:
        """Return the number of batches to skip. Usually that is `skip`, which Trainer has derived from the stub step.

        For a stream, `plan` may have capped the stub step. `skip_first_batches` must then get the full number.
        """
        position = self.resizer.position
        # Only a capped stub step needs a correction. Trainer then skips some batches, but fewer than were trained.
        if self.stub_step is None or not 0 < skip < position.batches:
            return skip
        # In a resume from zrun's state, zrun positions the loader itself, and needs no such hook.
        if self._from_checkpoint:
            for namespace in namespaces_with("skip_first_batches", self._trainer):
                patches.around("skip_first_batches", self._skip_to_position, on=namespace)
        return position.batches

    def _skip_to_position(self, original: Callable[..., Any], dataloader: Any, *_: Any, **__: Any) -> Any:
        return original(dataloader, self.resizer.position.batches)

    def begin(self) -> None:
        """Call once the state is restored."""
        state = self._trainer.state
        planned_steps = state.max_steps
        state.max_steps += self.resizer.position.shift
        self.resizer.begin([self._trainer.callback_handler.train_dataloader], planned_steps)
