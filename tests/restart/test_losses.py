"""Detection of non-finite losses and loss spikes on one rank."""

import math

import pytest
import torch

from zrun.core.errors import BadLossError
from zrun.core.ipc.settings import RankSettings
from zrun.restart.losses import LossMonitor
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of


def judge(factor: float | None, *losses: float | None) -> None:
    """One step for each; None: nothing was reported in it."""
    watch = LossMonitor(RankContext(0, 1, 1, RankSettings(on_bad_loss="skip", bad_loss_factor=factor)), 0, 1)
    for step, loss in enumerate(losses, start=1):
        watch.record({"loss": loss} if loss is not None else {"lr": math.nan})
        watch.check(step)


@pytest.mark.parametrize("loss", [math.nan, math.inf, -math.inf])
def test_what_is_not_finite_is_bad_in_any_step(loss: float) -> None:
    with pytest.raises(BadLossError, match=rf"the loss of step 2 is {loss} on rank 0"):
        judge(None, 1.0, loss)


def test_without_a_factor_no_finite_loss_is_bad() -> None:
    judge(None, *[1.0] * 30, 1e30)


def test_with_a_factor_the_median_of_earlier_losses_is_the_baseline() -> None:
    usual = [1.0 + n / 100 for n in range(24)]
    judge(10.0, *usual, 11.0, -11.0, None, 11.0)
    with pytest.raises(BadLossError, match=r"is 12, more than 10 times the usual 1\.115 on rank 0"):
        judge(10.0, *usual, 12.0)
    judge(10.0, *[1.0] * 19, 99.0)  # too early to know what is usual


def test_the_baseline_follows_a_slow_decline() -> None:
    with pytest.raises(BadLossError, match="step 301"):
        judge(10.0, *[8.0] * 100, *[0.5] * 200, 8.0)


def test_an_update_that_makes_weights_nan_is_bad_unless_they_were_before() -> None:
    context = RankContext(0, 1, 1, RankSettings(on_bad_loss="stop"))
    watch = LossMonitor(context, 0, 1)
    weight = torch.zeros(3)
    unused = torch.full((2,), math.nan)
    optimizers = [torch.optim.SGD([weight]), torch.optim.SGD([unused])]

    def step(number: int, value: float) -> None:
        for optimizer in optimizers:
            training_of(context).before_update(optimizer)
        weight[1] = value
        watch.add(1.0)
        watch.check(number)

    step(1, 1e30)
    with pytest.raises(BadLossError, match="step 2 is finite, but the update has made weights nan on rank 0"):
        step(2, math.nan)


def test_one_bad_micro_batch_makes_the_step_bad() -> None:
    watch = LossMonitor(RankContext(0, 1, 1, RankSettings(on_bad_loss="stop")), 0, 1)
    for loss in (math.inf, 1.0):
        watch.add(loss)
    with pytest.raises(BadLossError, match="is inf"):
        watch.check(1)
