"""Has Trainer write an extra `checkpoint-N` for a request, so that the user can go on without zrun.

`TrainerSaves` writes it to a hidden folder, and zrun renames it once it is complete. The hooks in the second half hide
such extra saves from `save_total_limit` and from Trainer's choice of the best checkpoint.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import torch

from zrun.core.hooks.patches import Patches
from zrun.core.storage import reads
from zrun.integrations.hf import checkpoints
from zrun.restart.saves.save_adapter import StagedSaves
from zrun.restart.script_saves import staging
from zrun.restart.script_saves.extra_saves import extra_saves_of
from zrun.watch.rank import script_handlers
from zrun.watch.rank.context import current_rank

_ARGUMENTS_FILE: Final = "training_args.bin"


class TrainerSaves(StagedSaves):
    """Calls Trainer's own save, with `output_dir` pointing at zrun's hidden folder. Subclasses follow that too."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        args = trainer.args
        # With `enable_jit_checkpoint`, Trainer's own handler saves at a stop signal, so no extra save is needed.
        handler_saves = getattr(args, "enable_jit_checkpoint", False) and script_handlers.awaited_signal(current_rank())
        # The trials of a hyperparameter search get no extra saves either.
        self.enabled = args.save_strategy != "no" and not handler_saves and trainer.hp_search_backend is None

    def place(self, step: int) -> Path:
        return checkpoints.folder_of(self._trainer.args, step)

    def write(self, step: int, path: Path) -> None:  # noqa: ARG002 - Trainer knows its step
        trainer = self._trainer
        args = trainer.args
        # An upload to the Hub would copy the weights over those in the output directory.
        with _set_for_now(args, "output_dir", str(path.parent)), _set_for_now(args, "push_to_hub", value=False):
            trainer._save_checkpoint(trainer.model_wrapped, trial=None)  # noqa: SLF001 - it has no public name
        # Trainer has stored the changed arguments, so replace them with the real ones.
        if args.should_save and reads.exists(path / _ARGUMENTS_FILE):
            torch.save(args, path / _ARGUMENTS_FILE)

    def published(self) -> None:
        """Call the callbacks' `on_save`, now that the folder has its final name."""
        trainer = self._trainer
        trainer.control = trainer.callback_handler.on_save(trainer.args, trainer.state, trainer.control)


@contextmanager
def _set_for_now(owner: Any, name: str, value: object) -> Iterator[None]:
    previous_value = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, previous_value)


# Hiding extra saves from Trainer


def without_extra_saves(original: Callable[..., list[str]], /, *args: Any, **kwargs: Any) -> list[str]:
    """Leave the extra saves out of the list of checkpoints that Trainer rotates."""
    extras = extra_saves_of(current_rank())
    return [path for path in original(*args, **kwargs) if path not in extras]


def save_keeping_best(patches: Patches, save: Callable[[Any], Any], trainer: Any) -> Any:
    """Make one of Trainer's saves, and keep `best_model_checkpoint` from pointing at an extra save.

    At each save, Trainer looks for the folder of its best step. If only an extra save has that step, Trainer would
    adopt it, and then delete the checkpoint that it keeps as the best under torchrun.
    """
    state = trainer.state
    best_step = getattr(state, "best_global_step", None)
    is_saving_best_step = best_step == state.global_step
    best_is_extra_save = best_step and not is_saving_best_step and _is_extra_save(trainer, best_step)
    # Trainer can go wrong if an extra save is being written (staged) now, or is that of the best step.
    may_adopt_extra_save = best_step and (staging.current() is not None or best_is_extra_save)
    if not may_adopt_extra_save:
        return save(trainer)

    best_checkpoint = state.best_model_checkpoint

    def save_state(write: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Undo Trainer's new choice of the best checkpoint, just before it writes its state."""
        state.best_model_checkpoint = best_checkpoint  # the rotation follows
        return write(*args, **kwargs)

    state_patches = Patches(patches.feature, patches.module)
    state_patches.around("TrainerState.save_to_json", save_state, on=state)
    try:
        return save(trainer)
    finally:
        state_patches.remove()
        state.best_model_checkpoint = best_checkpoint


def _is_extra_save(trainer: Any, step: int) -> bool:
    return checkpoints.folder_of(trainer.args, step) in extra_saves_of(current_rank())
