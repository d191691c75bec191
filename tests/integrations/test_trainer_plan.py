"""The length of a training is read from Trainer's initial values in any known layout, or not at all."""

import sys
from types import SimpleNamespace

import pytest

from zrun.integrations.hf.plan import read_plan

BY_STEPS = SimpleNamespace(max_steps=25, num_train_epochs=3.0)
BY_EPOCHS = SimpleNamespace(max_steps=-1, num_train_epochs=1.5)


@pytest.mark.parametrize(
    ("values", "args", "plan"),
    [
        ((3, 10, 80, 200, False, 10, 25), BY_STEPS, (3, 10, 25)),  # transformers 4
        ((3, 10, 80, 200, 8, 10, 25), BY_STEPS, (3, 10, 25)),  # transformers 5
        ((2, 9, 72, 108.0, 8, 9, 14), BY_EPOCHS, (2, 9, 14)),
        ((sys.maxsize, 25, 200, 200, False, None, 25), BY_STEPS, (sys.maxsize, 25, 25)),
        ((3, 10, 80, 200, 25, 8, 10), BY_STEPS, (3, 10, 25)),
        ((2, 9, 72, 108.0, 8, 9, 14, "more"), BY_EPOCHS, (2, 9, 14)),
        ((10, 3, 80, 200, 8, 10, 25), BY_STEPS, None),
        ((25, 3, 10, 80), BY_STEPS, None),
        ((2, 72, 9, 108.0, 14), BY_EPOCHS, None),
        ((None, 3, 10, 25), BY_STEPS, None),
        ({"max_steps": 25}, BY_STEPS, None),
    ],
)
def test_the_plan_agrees_with_the_arguments(values, args, plan):
    assert read_plan(values, args) == plan
