"""Keeps a step that `data.on_bad_loss` has rejected out of Lightning's computation and checkpoints."""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from zrun.core.hooks.patches import Patches
from zrun.integrations.bad_losses import BadLosses

_TRAINING_STEP = "pl.loops.optimization.automatic._AutomaticOptimization._training_step"


def install(patches: Patches, losses: BadLosses) -> None:
    patches.around(_TRAINING_STEP, partial(_training_step, losses))
    patches.around("Trainer.save_checkpoint", partial(_save_checkpoint, losses))


def find_obstacle(trainer: Any) -> str | None:
    """Return why this trainer cannot leave out a step, if it cannot."""
    if not trainer.lightning_module.automatic_optimization:
        return "the module steps its optimizers itself"
    if type(trainer.strategy.model).__name__ == "DeepSpeedEngine":
        return "DeepSpeed needs a backward pass in every step"
    return None


def _training_step(losses: BadLosses, original: Callable[..., Any], loop: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Return a result without a loss to differentiate. Callbacks get a loss of 0."""
    if not losses.skips():
        return original(loop, *args, **kwargs)
    return loop.output_result_cls(None, extra={"loss": torch.zeros((), device=loop.trainer.strategy.root_device)})


def _save_checkpoint(losses: BadLosses, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """A callback that saves at an exception would write the bad weights, and a restart would resume from them."""
    return None if losses.has_failed else original(*args, **kwargs)
