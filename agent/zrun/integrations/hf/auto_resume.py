"""Resumes an unedited transformers Trainer from the newest complete checkpoint that this job wrote."""

import functools
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from zrun.integrations.hf import checkpoints
from zrun.integrations.resume.automatic import AutoResume, describe
from zrun.integrations.resume.call_matching import Call
from zrun.integrations.resume.chooser import first_complete
from zrun.integrations.resume.model_changes import ModelChanges
from zrun.worker.guard import Guard
from zrun.worker.rank.context import current_rank

_running: list[tuple[Any, AutoResume]] = []
"""The trainers that are inside `train`. Nothing is stored on them, because scripts copy and pickle them."""


@contextmanager
def training(trainer: Any, requested: Any) -> Iterator[AutoResume]:
    """Surrounds `Trainer.train`."""
    args = trainer.args

    def call() -> Call:
        path = requested if isinstance(requested, str) else None
        return describe(Path(args.output_dir).absolute(), trainer.model, args.learning_rate, path)

    leader = getattr(args, "process_index", 0) == 0
    auto = AutoResume(call, leader=leader, last_file=checkpoints.STATE)
    _running.append((trainer, auto))
    try:
        yield auto
        auto.finish()
    finally:
        _running.remove((trainer, auto))


def checkpoint_for(trainer: Any, auto: AutoResume, requested: Any) -> Any:
    """Return the value for `resume_from_checkpoint`. Collective."""
    if requested is False or getattr(trainer, "hp_search_backend", None) is not None:
        return requested
    world_size = trainer.args.world_size
    # Trainer tolerates a missing RNG state, which is better than starting over.
    checks = [functools.partial(checkpoints.find_defect, world_size=size) for size in (world_size, 0)]
    if (path := auto.choose(checks, world_size)) is not None:
        restore_callback_states(trainer)
        return path
    return (
        Guard("checkpoint validation", current_rank().warn).wrap(_older_if_incomplete)(trainer.args, requested)
        or requested
    )


def restore_callback_states(trainer: Any) -> None:
    """Otherwise early stopping forgets how much of its patience is used."""
    if any(callable(getattr(callback, "state", None)) for callback in trainer.callback_handler.callbacks):
        trainer.args.restore_callback_states_from_checkpoint = True


def _older_if_incomplete(args: Any, requested: Any) -> str | None:
    """Return an older checkpoint of the output directory if the requested one is incomplete."""
    rank, output, named = current_rank(), Path(args.output_dir).absolute(), isinstance(requested, str)
    if rank.heartbeat is None or not requested or (named and Path(requested).absolute().parent != output):
        return None
    limit = checkpoints.to_candidate(Path(requested)).step if named else math.inf
    candidates = [candidate for candidate in checkpoints.list_checkpoints(output) if candidate.step <= limit]
    chosen = first_complete(candidates, functools.partial(checkpoints.find_defect, world_size=args.world_size))
    if chosen.path is None or not chosen.skipped:
        return None
    if rank.rank == 0:
        reasons = "; ".join(f"{Path(skipped['path']).name}: {skipped['reason']}" for skipped in chosen.skipped)
        rank.warn(f"{reasons}: Trainer resumes from {chosen.path.name}")
    return str(chosen.path)


def model_changes(trainer: Any) -> ModelChanges:
    return ModelChanges(trainer.model_wrapped, [trainer.optimizer], training_mode=None)


def on_train_begin(original: Callable[..., Any], handler: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Wraps `CallbackHandler.on_train_begin`."""
    control = original(handler, *args, **kwargs)
    for trainer, auto in _running:
        if trainer.callback_handler is handler:
            auto.track_model(functools.partial(model_changes, trainer))
    return control


def save_checkpoint(original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Wraps `Trainer._save_checkpoint`."""
    if (auto := next((auto for known, auto in _running if known is trainer), None)) is None:
        return original(trainer, *args, **kwargs)
    with auto.saving(lambda: str(checkpoints.folder_of(trainer.args, trainer.state.global_step))):
        return original(trainer, *args, **kwargs)


def run_epoch(guard: Guard, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Wraps `Trainer._run_epoch`, which trains further when it resumes from the final checkpoint."""
    with guard:
        if current_rank().attempt > 1 and kwargs.get("resume_from_checkpoint") and _is_finished(trainer):
            trainer.control.should_training_stop = True
            return None
    return original(trainer, *args, **kwargs)


def _is_finished(trainer: Any) -> bool:
    return bool(trainer.state.global_step >= trainer.state.max_steps) or any(
        callback.early_stopping_patience_counter >= callback.early_stopping_patience > 0
        for callback in trainer.callback_handler.callbacks
        if type(callback).__name__ == "EarlyStoppingCallback"
    )
