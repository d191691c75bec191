"""Leaves out the computation of a Trainer's step that `data.on_bad_loss` has quarantined."""

import math
from collections.abc import Callable
from typing import Any

import torch

from zrun.integrations.bad_losses import BadLosses


def find_obstacle(arguments: Any) -> str | None:
    """Return why a Trainer with these arguments needs a backward pass in every step, if it does."""
    if getattr(arguments, "deepspeed_plugin", None) is not None:
        return "DeepSpeed needs a backward pass in every step"
    if getattr(arguments, "fsdp", None) and getattr(arguments, "fp16", False):
        return "FSDP's loss scaler needs a backward pass in every step"
    return None


def training_step(losses: BadLosses, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Wrap `Trainer.training_step`. A skipped step counts as a loss of 0 in Trainer's log."""
    if not losses.skips():
        return original(trainer, *args, **kwargs)
    loss = torch.zeros((), device=trainer.args.device)
    if (scaler := trainer.accelerator.scaler) is not None:  # it refuses a step without gradients, but skips an overflow
        scaler.scale(loss)  # this creates its scale, if the attempt has resumed right here
        weights = (weight for group in trainer.optimizer.param_groups for weight in group["params"])
        weight = next(weight for weight in weights if weight.requires_grad)
        weight.grad = torch.full_like(weight, math.inf)
    return loss
