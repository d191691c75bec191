"""Recognizes the loss among a script's metrics by its name."""

import functools
import re
from typing import Final

LOSS: Final = "loss"
BACKWARD_LOSS: Final = "backward_loss"
"""What a plain loop has called `backward()` on, summed over one update."""
_NOT_A_LOSS: Final = frozenset({"best", "lowest", "min", "max", "scale", "weight", "coef", "std", "var", "ratio"})
"""With one of these words a value may well be infinite in a healthy job, as `best_loss` is at first."""
_EVALUATION: Final = frozenset({"eval", "val", "valid", "validation", "test", "dev"})


@functools.lru_cache(maxsize=1024)
def loss_priority(name: str) -> int:
    """3 for `loss`, 2 for another training loss, 1 for an evaluation loss, and 0 for any other metric."""
    # Split names such as `val/loss`, `train_loss` and `KLLoss` into words.
    words = {word.lower() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)}
    if LOSS not in words or words & _NOT_A_LOSS:
        return 0
    if name == LOSS:
        return 3
    return 1 if words & _EVALUATION else 2
