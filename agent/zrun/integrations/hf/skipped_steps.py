"""Skips the forward and backward passes of a Trainer's step that has kept failing in earlier attempts.

`BadSteps` says which steps those are. Trainer still reads their batches, and counts them as steps.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from zrun.integrations.bad_steps import ONLY_STEP, BadSteps
from zrun.integrations.deepspeed import count_skipped_step


def find_obstacle(arguments: Any, state: Any = None) -> str | None:
    """Return why a Trainer with these arguments cannot leave out a step, if it cannot."""
    if state is not None and state.max_steps == 1:
        return ONLY_STEP
    if getattr(arguments, "fsdp", None) and getattr(arguments, "fp16", False):
        return "FSDP's loss scaler needs a backward pass in every step"
    return None


def training_step(steps: BadSteps, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Wrap `Trainer.training_step`. A skipped step counts as a loss of 0 in Trainer's log."""
    if not steps.skips():
        return steps.run_marking_errors(partial(original, trainer, *args, **kwargs), trainer.args.device)

    loss = steps.leave_out(trainer.args.device)  # a tensor with the value 0
    if trainer.is_deepspeed_enabled:
        # DeepSpeed updates during the backward pass, which is skipped. So its step count and its scheduler must be
        # advanced here, once per step: `sync_gradients` is true for the last micro-batch.
        if trainer.accelerator.sync_gradients:
            count_skipped_step(trainer.model_wrapped)
        return loss

    # Trainer still steps the optimizer, which changes nothing without gradients. But a schedule-free optimizer raises
    # if an evaluation has left it in eval mode, so call its `train()`, as the original method does.
    if callable(getattr(trainer.optimizer, "train", None)):
        trainer.optimizer.train()

    # A GradScaler raises at a step without any gradient, but skips one whose gradients have overflowed. So give one
    # weight an infinite gradient.
    if (scaler := trainer.accelerator.scaler) is not None:
        scaler.scale(loss)  # the scaler is initialized by its first `scale`, and this may be the attempt's first step
        weights = (weight for group in trainer.optimizer.param_groups for weight in group["params"])
        weight = next(weight for weight in weights if weight.requires_grad)
        weight.grad = torch.full_like(weight, math.inf)
    return loss
