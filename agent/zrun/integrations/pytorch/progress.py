"""Instruments torch and safetensors to track saves, batch reads and the steps that GradScaler skips."""

import functools
from collections.abc import Callable
from types import ModuleType
from typing import Any

import torch

from zrun.core.ipc.heartbeat import Flag, Phase
from zrun.integrations.methods import MethodHooks
from zrun.integrations.pytorch import checkpoint_files
from zrun.worker.rank.context import RankContext
from zrun.worker.rank.step_count import StepCounter


def follow(module: ModuleType, rank: RankContext, steps: StepCounter) -> None:
    methods = MethodHooks(rank, steps, f"tracking of {module.__name__}")
    match module.__name__:
        case "torch.serialization":
            methods.around(module, "save", checkpoint_files.torch_save)
            methods.as_phase(module, "save", Phase.SAVE)
            torch.save = module.save
        case "torch.distributed.checkpoint.state_dict":
            methods.around(module, "_init_optim_state", functools.partial(_init_optimizer_state, steps))
        case "torch.distributed.checkpoint.state_dict_saver":
            for name in ("save", "save_state_dict", "async_save"):
                methods.as_phase(module, name, Phase.SAVE)
        case "safetensors":
            checkpoint_files.follow_safe_open(module)
            methods.around(module, "serialize_file", checkpoint_files.serialize_file)
        case "safetensors.torch":
            methods.around(module, "serialize_file", checkpoint_files.serialize_file)
            for name in ("save_file", "save_model"):
                methods.as_phase(module, name, Phase.SAVE)
        case "torch.utils.data.dataloader":
            methods.around(module._BaseDataLoaderIter, "__next__", functools.partial(_read, methods))  # noqa: SLF001
        case "torch.amp.grad_scaler":
            methods.around(module.GradScaler, "step", functools.partial(_scaler_step, methods))


def _read(methods: MethodHooks, original: Callable[[Any], Any], batches: Any) -> Any:
    """Mark the rank as waiting for its loader, and count each batch as progress."""
    rank, waiting = methods.rank, False
    with methods.guard:
        waiting = not methods.guard.disabled and _before_read(rank, methods.steps, batches)
    try:
        return original(batches)
    finally:
        if waiting:
            with methods.guard:
                rank.lower_flag(Flag.IN_LOADER)
                rank.progressed()


def _before_read(rank: RankContext, steps: StepCounter, batches: Any) -> bool:
    if rank.data_position_unknown and steps.in_training_thread() and rank.phase()[0] is not Phase.EVAL:
        _warn_if_restarted(rank, batches)
    if rank.has_loader or not steps.in_training_thread():
        return False
    if not rank.session and not _is_exhausted(batches):
        steps.reads()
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


def _init_optimizer_state(steps: StepCounter, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Ignore the zero-gradient step with which torch initializes optimizer state before loading it."""
    steps.ignore_steps = True
    try:
        return original(*args, **kwargs)
    finally:
        steps.ignore_steps = False


def _scaler_step(
    methods: MethodHooks, original: Callable[..., Any], scaler: Any, optimizer: Any, *more: Any, **kwargs: Any
) -> Any:
    """Count a step even if GradScaler skips it because gradients overflowed."""
    steps = methods.steps
    calls = steps.calls
    result = original(scaler, optimizer, *more, **kwargs)
    if steps.calls == calls and scaler.is_enabled() and not steps.guard.disabled:
        methods.call_guarded(steps.after, optimizer)
    return result
