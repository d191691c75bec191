"""Tells whether a training had already ended at one of Trainer's checkpoints, so that a resume must take no step."""

import json
from pathlib import Path
from typing import Any, Final

from zrun.core.storage import reads
from zrun.integrations.hf import checkpoints

_EARLY_STOPPING: Final = "EarlyStoppingCallback"


def is_final_checkpoint(trainer: Any, resume: Any, max_steps: int) -> bool:
    """Return whether the checkpoint is that of the last step. Trainer has not loaded its state yet.

    `resume` is Trainer's `resume_from_checkpoint`: a path, or True for the newest checkpoint.
    """
    folder = checkpoints.list_checkpoints(Path(trainer.args.output_dir))[0].path if resume is True else Path(resume)
    try:
        state = json.loads(reads.read_or_fail_attempt(folder, (folder / checkpoints.STATE).read_bytes))
    except reads.ABSENT:
        return False  # only weights
    if state["global_step"] >= max_steps:
        return True

    # The training is also finished if early stopping had used up its patience by this checkpoint.
    stops_early = any(type(callback).__name__ == _EARLY_STOPPING for callback in trainer.callback_handler.callbacks)
    if not (stops_early and trainer.args.restore_callback_states_from_checkpoint):
        return False
    saved = (state.get("stateful_callbacks") or {}).get(_EARLY_STOPPING, [])
    stoppers = saved if isinstance(saved, list) else [saved]
    return any(
        stopper["attributes"]["early_stopping_patience_counter"] >= stopper["args"]["early_stopping_patience"] > 0
        for stopper in stoppers
    )
