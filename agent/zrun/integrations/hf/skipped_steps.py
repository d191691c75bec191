"""Leaves out the computation of a Trainer's step that the job has quarantined."""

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
        return steps.compute(partial(original, trainer, *args, **kwargs), trainer.args.device)

    loss = steps.leave_out(trainer.args.device)
    if trainer.is_deepspeed_enabled:  # its update is part of the backward pass
        if trainer.accelerator.sync_gradients:
            count_skipped_step(trainer.model_wrapped)
        return loss

    # Trainer still steps the optimizer, which changes nothing without gradients.
    if callable(getattr(trainer.optimizer, "train", None)):  # a schedule-free one refuses a step after an evaluation
        trainer.optimizer.train()
    if (scaler := trainer.accelerator.scaler) is not None:  # it refuses a step without gradients, but skips an overflow
        scaler.scale(loss)  # this creates its scale, if the attempt has resumed right here
        weights = (weight for group in trainer.optimizer.param_groups for weight in group["params"])
        weight = next(weight for weight in weights if weight.requires_grad)
        weight.grad = torch.full_like(weight, math.inf)
    return loss
