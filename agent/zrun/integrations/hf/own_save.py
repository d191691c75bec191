"""Has Trainer write `checkpoint-N` after zrun's own save for a request, so that the user can go on without zrun."""

import shutil
from pathlib import Path
from typing import Any

from zrun.integrations.hf import checkpoints
from zrun.worker.rank import sigterm
from zrun.worker.rank.context import current_rank
from zrun.worker.session.own_save import SaveAdapter


class TrainerSaves(SaveAdapter):
    def __init__(self, trainer: Any) -> None:
        self._trainer, args = trainer, trainer.args
        handler_saves = getattr(args, "enable_jit_checkpoint", False) and sigterm.awaited_signal(current_rank())
        self.enabled = args.save_strategy != "no" and not handler_saves and trainer.hp_search_backend is None

    def save(self, step: int, *, force: bool) -> Path:  # noqa: ARG002 - Trainer makes its regular saves itself
        trainer, folder = self._trainer, checkpoints.folder_of(self._trainer.args, step)
        try:
            trainer._save_checkpoint(trainer.model_wrapped, trial=None)  # noqa: SLF001 - it has no public name
        except Exception:
            if trainer.args.should_save and not (folder / checkpoints.STATE).exists():
                shutil.rmtree(folder, ignore_errors=True)  # Trainer would take it for its newest checkpoint
            raise
        trainer.control = trainer.callback_handler.on_save(trainer.args, trainer.state, trainer.control)
        return folder
