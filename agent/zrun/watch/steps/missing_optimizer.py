"""Notices a script that trains without a torch optimizer, such as a Keras model or a hand-written update rule."""

import gc
from typing import Final

import torch

from zrun.core.diagnosis.risks import LOOP_NOT_CAPTURED
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

_PASSES_WITHOUT_OPTIMIZER: Final = 20
PASSES_WITHOUT_STEP: Final = 1000
"""If an optimizer exists, the script may be accumulating gradients for this long."""


def check(rank: RankContext, passes: int) -> None:
    """Report that no optimizer steps, once the script has made enough backward `passes` without one.

    Call after each backward pass that precedes the first step. A later step corrects the report.
    """
    protection = training_of(rank).protection_reporter
    protection.early_passes = passes
    for listener in protection.pass_listeners:
        listener(passes)
    if rank.rank != 0 or passes not in (_PASSES_WITHOUT_OPTIMIZER, PASSES_WITHOUT_STEP):
        return
    if passes == _PASSES_WITHOUT_OPTIMIZER and has_optimizer():
        return

    protection.report_no_optimizer()
    if rank.settings.capture_loop:
        rank.report_risk(
            LOOP_NOT_CAPTURED,
            "zrun does not save this loop: it makes backward passes, but no torch optimizer steps",
            "zrun finds a loop by its calls of optimizer.step().",
        )


def has_optimizer() -> bool:
    """Return whether the script has created an optimizer. It searches all objects, so it is slow."""
    # By type, because isinstance would ask each lazy proxy for its class.
    return any(issubclass(kind, torch.optim.Optimizer) for kind in set(map(type, gc.get_objects())))
