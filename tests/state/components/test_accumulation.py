"""Detection of steps that only accumulate gradients and so cannot be resumed from."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch._C._distributed_c10d import HashStore

from zrun.state.components.accumulation import Accumulation
from zrun.state.components.train_state import TrainState


@pytest.fixture
def seen() -> Iterator[Callable[..., list[bool]]]:
    """What is reported after each of some steps, in which `step` is given the model, the optimizer and its number."""
    made: list[Accumulation] = []

    def told(step: Callable[[Any, Any, int], object], model: nn.Module | None = None, steps: int = 6) -> list[bool]:
        model = model or nn.Linear(2, 2)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        made.append(Accumulation(TrainState(model, optimizer)))
        found: list[bool] = []
        for number in range(1, steps + 1):
            step(model, optimizer, number)
            found.append(made[-1].end_step())
        return found

    yield told
    for accumulation in made:
        accumulation.close()


def backward(model: nn.Module) -> None:
    model(torch.ones(3, 2)).sum().backward()


def every_third(model: nn.Module, optimizer: Any, number: int) -> None:
    backward(model)
    if number % 3 == 0:
        optimizer.step()
        optimizer.zero_grad()


def test_a_step_that_only_adds_to_gradients_is_known_until_an_optimizer_has_used_them(seen: Any) -> None:
    assert seen(every_third) == [True, True, False, True, True, False]


def test_gradients_already_used_by_an_optimizer_are_not_pending(seen: Any) -> None:
    def first_zero(model: nn.Module, optimizer: Any, _: int) -> None:
        optimizer.zero_grad()
        backward(model)
        optimizer.step()

    assert not any(seen(first_zero))


def test_a_step_that_a_scaler_skips_adds_nothing(seen: Any) -> None:
    def skipped(model: nn.Module, optimizer: Any, _: int) -> None:
        backward(model)
        optimizer.zero_grad()

    assert not any(seen(skipped))


def test_an_optimizer_that_is_not_torchs_is_known_by_what_it_does(seen: Any) -> None:
    def by_hand(model: nn.Module, _: Any, __: int) -> None:
        model.zero_grad()
        backward(model)
        with torch.no_grad():
            for parameter in model.parameters():
                assert parameter.grad is not None
                parameter.sub_(0.1 * parameter.grad)

    assert seen(by_hand) == [True, *[False] * 5]


def test_gradients_that_fully_shard_keeps_back_count_as_well(seen: Any) -> None:
    from torch.distributed.fsdp import fully_shard

    dist.init_process_group("gloo", store=HashStore(), rank=0, world_size=1)
    try:
        model: Any = fully_shard(nn.Linear(2, 2))

        def unreduced(model: Any, optimizer: Any, number: int) -> None:
            model.set_requires_gradient_sync(number % 3 == 0)
            every_third(model, optimizer, number)

        assert seen(unreduced, model) == [True, True, False, True, True, False]
    finally:
        dist.destroy_process_group()


@pytest.mark.parametrize("accumulates", [True, False])
def test_an_optimizer_that_accumulates_while_another_steps_is_named(accumulates):
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    slow, fast = (torch.optim.SGD(layer.parameters()) for layer in model)
    accumulation = Accumulation(TrainState(model, {"slow": slow, "fast": fast}))
    for step in range(1, 5):
        fast.zero_grad()
        if step % 2 or not accumulates:  # a GAN discards the idle optimizer's stale gradients
            slow.zero_grad()
        model(torch.ones(2)).sum().backward()
        fast.step()
        if step % 2 == 0:
            slow.step()
        accumulation.end_step()
    accumulation.close()
    assert ["slow" in name for name in accumulation.unprotected_optimizers] == [True] * accumulates
