"""A checkpoint with nothing but a step number, which tells Trainer where to continue in a resume from zrun's state.

Trainer keeps its first epoch and batch in local variables, and derives them from the step of the checkpoint that it
loads. With 100 steps per epoch, a *stub* with step 230 makes it continue in epoch 2, after the batches of 30 steps.

This works in transformers 4 and 5 alike. `Trainer._run_epoch` would be an easier place, but it is private, and
transformers 4 lacks it.
"""

import dataclasses
import json
import shutil
import tempfile
from pathlib import Path
from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.integrations.hf import checkpoints
from zrun.integrations.hf.namespaces import namespaces_with


class StubCheckpoint:
    """A temporary folder. Its step is written later, once Trainer has computed the length of an epoch."""

    def __init__(self, trainer: Any, trainer_module: Any) -> None:
        self.folder: Path | None = None
        self.step: int | None = None
        self._trainer = trainer
        self._module = trainer_module

    def create(self) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="zrun-position-"))
        (self.folder / checkpoints.STATE).write_text("{}")

    def disable_loading(self, patches: Patches) -> None:
        """Keep Trainer from looking for the weights and the other parts that the stub lacks."""
        for name in checkpoints.LOAD_METHODS:
            patches.around(f"Trainer.{name}", _do_nothing, on=self._trainer)
        for namespace in namespaces_with("deepspeed_load_checkpoint", self._trainer):
            patches.around("deepspeed_load_checkpoint", _do_nothing, on=namespace)

    def write(self, step: int, max_steps: int) -> None:
        """Write a trainer_state.json with that step."""
        trainer = self._trainer
        module = self._module
        callbacks = [*trainer.callback_handler.callbacks, trainer.control]
        self.step = step

        state = module.TrainerState(
            global_step=step,
            train_batch_size=trainer._train_batch_size,  # noqa: SLF001 - it has no public name
            stateful_callbacks=[callback for callback in callbacks if isinstance(callback, module.ExportableState)],
        )
        state.compute_steps(trainer.args, max_steps)
        assert self.folder is not None
        (self.folder / checkpoints.STATE).write_text(json.dumps(dataclasses.asdict(state), default=str))

    def remove(self) -> None:
        if self.folder is not None:
            shutil.rmtree(self.folder, ignore_errors=True)
            self.folder = None


def _do_nothing(*_: Any, **__: Any) -> None:
    pass
