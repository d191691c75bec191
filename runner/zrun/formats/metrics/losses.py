"""Recognizes the loss among a script's metrics by its name."""

import functools
import re
from typing import Final

LOSS: Final = "loss"
BACKWARD_LOSS: Final = "backward_loss"
"""What a loop has called `backward()` on, summed over one update."""
_NOT_A_LOSS: Final = frozenset({"best", "lowest", "min", "max", "scale", "weight", "coef", "std", "var", "ratio"})
"""With one of these words a value may well be infinite in a healthy job, as `best_loss` is at first."""
_EVALUATION: Final = frozenset({"eval", "val", "valid", "validation", "test", "dev"})
_FROM_BACKWARD: Final = re.compile(rf"(scaled_)?{BACKWARD_LOSS}(_\d+)?")
"""The names that zrun gives. A loss that a Session reports later takes their place."""


@functools.lru_cache(maxsize=1024)
def loss_priority(name: str) -> int:
    """4 for `loss`, 3 for another training loss, 2 for zrun's own record, 1 for an evaluation loss, and else 0."""
    # Split names such as `val/loss`, `train_loss` and `KLLoss` into words.
    words = {word.lower() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)}
    if LOSS not in words or words & _NOT_A_LOSS:
        return 0
    if name == LOSS:
        return 4
    if words & _EVALUATION:
        return 1
    return 2 if _FROM_BACKWARD.fullmatch(name) else 3


def is_training_loss(name: str) -> bool:
    return loss_priority(name) > 1
