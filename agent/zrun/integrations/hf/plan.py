"""Reads the length of a training from the unnamed tuple that `Trainer.set_initial_training_values` returns. Pure."""

import math
import sys
from typing import Any, NamedTuple


class Plan(NamedTuple):
    epochs: int
    steps_per_epoch: int
    max_steps: int


def read_plan(values: Any, args: Any) -> Plan | None:
    """Return the plan, or None if the values do not have the meaning that zrun knows.

    The tuple's layout differs between versions of transformers. So only its first two values are taken by position, and
    they must agree with the TrainingArguments `args`.
    """
    numbers = [value for value in values if type(value) is int] if isinstance(values, tuple) else []
    if len(numbers) < 3 or list(values[:2]) != numbers[:2] or numbers[1] < 1:
        return None

    epochs, steps_per_epoch, *others = numbers
    if args.max_steps < 0:
        max_steps = math.ceil(args.num_train_epochs * steps_per_epoch)
        fits = epochs == math.ceil(args.num_train_epochs)
    else:
        max_steps = args.max_steps
        fits = not max_steps or epochs in (math.ceil(max_steps / steps_per_epoch), sys.maxsize)  # a stream has no end
    return Plan(epochs, steps_per_epoch, max_steps) if fits and max_steps in others else None
