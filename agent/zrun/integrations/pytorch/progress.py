"""Tracks batch reads, and corrects the step count for steps that are skipped or are not training."""

import functools
from collections.abc import Callable
from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.core.ipc.heartbeat import Flag, Phase
from zrun.integrations.observers import Observers
from zrun.worker.rank.context import RankContext


def install_data_loader(patches: Patches, rank: RankContext) -> None:
    patches.around("_BaseDataLoaderIter.__next__", functools.partial(_read, Observers(patches, rank)))


def install_grad_scaler(patches: Patches, rank: RankContext) -> None:
    patches.around("GradScaler.step", functools.partial(_scaler_step, Observers(patches, rank)))


def install_state_initialization(patches: Patches, rank: RankContext) -> None:
    Observers(patches, rank).ignore_steps("_init_optim_state")


def _read(observers: Observers, original: Callable[[Any], Any], batches: Any) -> Any:
    """Mark the rank as waiting for its loader, and count each batch as progress."""
    rank, waiting = observers.rank, False
    with observers.guard:
        waiting = not observers.guard.disabled and _before_read(observers, batches)
    try:
        return original(batches)
    finally:
        if waiting:
            with observers.guard:
                rank.lower_flag(Flag.IN_LOADER)
                rank.progressed()


def _before_read(observers: Observers, batches: Any) -> bool:
    rank = observers.rank
    training = observers.training
    if rank.data_position_unknown and training.in_training_thread() and rank.phase()[0] is not Phase.EVAL:
        _warn_if_restarted(rank, batches)
    if rank.has_loader or not training.in_training_thread():
        return False
    if not training.uses_session and not _is_exhausted(batches):
        observers.optimizers.on_batch_read()
    rank.raise_flag(Flag.IN_LOADER)
    return True


def _warn_if_restarted(rank: RankContext, batches: Any) -> None:
    """Warn once if a resumed script restarts its DataLoader, which repeats some samples and omits others."""
    rank.data_position_unknown = False
    if rank.rank == 0 and getattr(batches, "_num_yielded", 1) == 0:
        rank.warn(
            "training resumed from a saved step, but its DataLoader starts at the first batch, so data may be "
            "read twice; pass a zrun.worker.Loader to Session, or skip to the step that steps() yields"
        )


def _is_exhausted(batches: Any) -> bool:
    """Return whether the iterator is known to be exhausted, which requires a length."""
    try:
        return bool(batches._num_yielded >= len(batches._index_sampler))  # noqa: SLF001 - no public API
    except Exception:  # an iterable dataset, or a sampler without a length
        return False


def _scaler_step(
    observers: Observers, original: Callable[..., Any], scaler: Any, optimizer: Any, *args: Any, **kwargs: Any
) -> Any:
    """Count a step even if GradScaler skips it because gradients overflowed."""
    steps = observers.optimizers
    calls = steps.calls
    result = original(scaler, optimizer, *args, **kwargs)
    if steps.calls == calls and scaler.is_enabled() and not steps.guard.disabled:
        observers.call_guarded(steps.after_step, optimizer)
    return result
