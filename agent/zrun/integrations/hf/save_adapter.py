"""Has Trainer write an extra `checkpoint-N` for a request, so that the user can go on without zrun.

Trainer's rotation and its choice of the best checkpoint do not see such a one.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch

from zrun.core.hooks.patches import Patches
from zrun.integrations.hf import checkpoints
from zrun.training.saves.save_adapter import StagedSaves
from zrun.training.script_saves import staging
from zrun.training.script_saves.extra_saves import extra_saves_of
from zrun.worker.rank import sigterm
from zrun.worker.rank.context import current_rank

_ARGUMENTS: Final = "training_args.bin"


class TrainerSaves(StagedSaves):
    """Points `output_dir` at the hidden folder for one save, which subclasses follow too."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        args = trainer.args
        handler_saves = getattr(args, "enable_jit_checkpoint", False) and sigterm.awaited_signal(current_rank())
        self.enabled = args.save_strategy != "no" and not handler_saves and trainer.hp_search_backend is None

    def place(self, step: int) -> Path:
        return checkpoints.folder_of(self._trainer.args, step)

    def write(self, step: int, path: Path) -> None:  # noqa: ARG002 - Trainer knows its step
        trainer = self._trainer
        args = trainer.args
        # An upload to the Hub would copy the weights over those in the output directory.
        with _set_for_now(args, "output_dir", str(path.parent)), _set_for_now(args, "push_to_hub", value=False):
            trainer._save_checkpoint(trainer.model_wrapped, trial=None)  # noqa: SLF001 - it has no public name
        if args.should_save and (path / _ARGUMENTS).exists():
            torch.save(args, path / _ARGUMENTS)

    def published(self) -> None:
        trainer = self._trainer
        trainer.control = trainer.callback_handler.on_save(trainer.args, trainer.state, trainer.control)


@contextmanager
def _set_for_now(owner: Any, name: str, value: object) -> Iterator[None]:
    before = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, before)


def install(patches: Patches, _rank: object) -> None:
    patches.around("sort_checkpoints", _without_extra_saves)
    patches.around("Trainer._sorted_checkpoints", _without_extra_saves)
    patches.around("Trainer._save_checkpoint", partial(_keeping_best, patches))


def _without_extra_saves(original: Callable[..., list[str]], /, *args: Any, **kwargs: Any) -> list[str]:
    extras = extra_saves_of(current_rank())
    return [path for path in original(*args, **kwargs) if path not in extras]


def _keeping_best(patches: Patches, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    """If the best evaluation was at the step of an extra save, Trainer would take that for its best checkpoint.

    It would then delete the one that it keeps under torchrun.
    """
    state = trainer.state
    best_step = getattr(state, "best_global_step", None)
    if not best_step:
        return original(trainer, *args, **kwargs)
    folder = checkpoints.folder_of(trainer.args, best_step)
    is_rewritten = best_step == state.global_step
    is_extra = not is_rewritten and folder in extra_saves_of(current_rank())
    if staging.current() is None and not is_extra:
        return original(trainer, *args, **kwargs)
    best = state.best_model_checkpoint

    def save_state(save: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        state.best_model_checkpoint = best  # the rotation follows
        return save(*args, **kwargs)

    on_state = Patches(patches.feature, patches.module)
    on_state.around("TrainerState.save_to_json", save_state, on=state)
    try:
        return original(trainer, *args, **kwargs)
    finally:
        on_state.remove()
        state.best_model_checkpoint = best
