"""Has a transformers Trainer continue at a position in samples. state/resize computes that position."""

import math
from collections.abc import Callable, Iterable
from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.integrations.hf.plan import Plan
from zrun.restart.verify.results import Risk
from zrun.state.data.passes import length_of
from zrun.state.resize import dealing
from zrun.state.resize.resizer import Resizer
from zrun.watch.rank.context import current_rank


class TrainerResize:
    """Makes one call of `train` continue at the right sample after a *resize*, a change of the global batch.

    Trainer derives its epoch and batch from the step number that it loads, which is wrong from a resize on. So it loads
    the `stub_step`, which stands for the right place, and gets the real step back before the training begins. The stub
    comes from the driver's folder for zrun's state, and is put into the loaded TrainerState for Trainer's checkpoint.
    """

    def __init__(self, trainer: Any, loading: Patches) -> None:
        self.resizer = Resizer(current_rank())
        self.stub_step: int | None = None
        """None unless the save has a position in this data."""
        self._trainer = trainer
        self._loading = loading
        self._from_checkpoint = False
        self._has_stub = False

    def expect_checkpoint(self, record: dict[str, Any] | None) -> None:
        """Trainer is about to load its own checkpoint, with which the ledger has this `record`."""
        if record is None:
            return
        self._from_checkpoint = True
        self.resizer.load(record, record["step"])
        self._loading.around("Trainer._load_callback_state", self._insert_stub, on=self._trainer)
        self._loading.around("Trainer._load_optimizer_and_scheduler", self._load_scheduler, on=self._trainer)

    def plan(self, plan: Plan, loader: Any) -> None:
        """Compute the position in the present batches, and the `stub_step` that stands for it."""
        args = self._trainer.args
        accumulation = args.gradient_accumulation_steps
        length = length_of(loader)
        if length is not None and math.ceil(length / accumulation) != plan.steps_per_epoch:
            length = plan.steps_per_epoch * accumulation  # older versions drop the last, partial step

        batching = dealing.describe(loader, args.world_size, accumulation, length)
        position = self.resizer.plan(batching, args.max_steps if args.max_steps > 0 else None)
        saved = self.resizer.saved
        if saved is None or (not self.resizer.is_resized and saved.batching.length != length):
            return

        steps = batching.steps_for(position.batches)
        if length is None:  # Trainer takes max_steps for the epoch's length, which must hold the remaining steps
            steps = min(steps, position.planned_step)
        self.stub_step = position.epoch * plan.steps_per_epoch + steps

    def adapt(self, plan: Plan) -> Plan:
        """Return the plan with the real last step, and with enough epochs to reach it."""
        position = self.resizer.position
        epochs = plan.epochs
        if self.stub_step is not None and position.limit is not None:
            last_stub = self.stub_step + plan.max_steps - position.planned_step
            epochs = max(epochs, math.ceil(last_stub / plan.steps_per_epoch))
        return Plan(epochs, plan.steps_per_epoch, plan.max_steps + position.shift)

    def _insert_stub(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Trainer calls this between loading its state and deriving the position from it."""
        result = original(*args, **kwargs)
        if self.stub_step is not None:
            self._trainer.state.global_step = self.stub_step
            self._has_stub = True
        return result

    def _load_scheduler(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self.resizer.note_schedulers([self._trainer.lr_scheduler])
        return original(*args, **kwargs)

    def end_loading(self) -> None:
        """Call once Trainer has derived its position, and before zrun restores its own state."""
        trainer = self._trainer
        position = self.resizer.position
        if self._has_stub:
            trainer.state.global_step = position.step
            for name in vars(trainer).keys() & {"_globalstep_last_logged", "_initial_global_step"}:
                setattr(trainer, name, position.step)
        elif self._from_checkpoint and self.stub_step not in (None, position.step):
            current_rank().report_risk(
                Risk.INEXACT_RESUME,
                f"{type(trainer).__name__} loads its checkpoint in its own way, and may repeat or omit samples",
                "Keep the global batch, or resume from zrun's own state.",
            )
        elif not self._from_checkpoint and self.resizer.saved is not None:
            self.resizer.note_schedulers([trainer.lr_scheduler])

    def correct_skip(self, skip: int, patches: Patches, namespaces: Callable[[], Iterable[Any]]) -> int:
        """Return the number of batches to skip. In a stream, the stub may stand for a smaller number, `skip`."""
        position = self.resizer.position
        if self.stub_step is None or not 0 < skip < position.batches:
            return skip
        if self._from_checkpoint:
            for names in namespaces():
                patches.around("skip_first_batches", self._skip_to_position, on=names)
        return position.batches

    def _skip_to_position(self, original: Callable[..., Any], dataloader: Any, *_: Any, **__: Any) -> Any:
        return original(dataloader, self.resizer.position.batches)

    def begin(self) -> None:
        """Call once the state is restored."""
        state = self._trainer.state
        planned_steps = state.max_steps
        state.max_steps += self.resizer.position.shift
        self.resizer.begin([self._trainer.callback_handler.train_dataloader], planned_steps)
