"""Restoring buffer shapes, parameter groups and frozen layers that changed during training."""

from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.state.round_trip import there_and_back
from torch import nn
from torch.optim import lr_scheduler

from zrun.core.errors import CheckpointError
from zrun.state.components.train_state import TrainState


class Growing(nn.Module):
    """Its buffers get other shapes in training, or are only made there."""

    def __init__(self, width: int = 2) -> None:
        super().__init__()
        self.register_buffer("bank", torch.empty(0, width))
        self.register_buffer("late", None)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.bank = torch.cat([self.get_buffer("bank"), x])
        self.late = x.sum()
        if not hasattr(self, "made"):
            self.register_buffer("made", x * 2)
        return x


def test_a_script_may_make_buffers_as_they_were_saved(tmp_path: Path) -> None:
    model, other = Growing(), Growing()
    saved = TrainState(model)
    model(torch.randn(3, 2))
    other(torch.zeros(3, 2))
    there_and_back(tmp_path, saved, TrainState(other))
    assert all(torch.equal(model.get_buffer(name), other.get_buffer(name)) for name in ("bank", "late", "made"))


def test_buffers_that_were_made_in_training_come_back_in_their_order(tmp_path: Path) -> None:
    model, other = nn.Module(), nn.Module()
    saved = TrainState(model)
    names = [f"made{number}" for number in range(9, 0, -1)]
    for name in names:
        model.register_buffer(name, torch.ones(1))
    there_and_back(tmp_path, saved, TrainState(other))
    assert [name for name, _ in other.named_buffers()] == names


def test_buffers_that_have_grown_in_training_come_back_to_a_script_that_begins_alike(tmp_path: Path) -> None:
    model, other = Growing(), Growing()
    saved, loaded = TrainState(model), TrainState(other)
    model(torch.randn(3, 2))
    there_and_back(tmp_path, saved, loaded)
    assert model.state_dict().keys() == other.state_dict().keys() == {"bank", "late", "made"}
    assert all(torch.equal(model.get_buffer(name), other.get_buffer(name)) for name in model.state_dict())
    with pytest.raises(CheckpointError, match=r"bank: saved F32\[0, 2\], now F32\[0, 3\]"):
        there_and_back(tmp_path / "other", saved, TrainState(Growing(3)))


@pytest.mark.parametrize("how", ["requires_grad", "add_param_group", "append"])
def test_layers_that_were_unfrozen_in_training_are_trained_on(tmp_path: Path, how: str) -> None:
    def make() -> tuple[nn.Sequential, torch.optim.Optimizer, Any, TrainState]:
        torch.manual_seed(1)
        model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
        model[0].requires_grad_(False)
        optimizer = torch.optim.Adam((model if how == "requires_grad" else model[1]).parameters(), lr=0.1)
        scheduler = lr_scheduler.StepLR(optimizer, 2)
        return model, optimizer, scheduler, TrainState(model, optimizer, scheduler)

    def step(model: nn.Module, optimizer: torch.optim.Optimizer, scheduler: Any) -> None:
        model(torch.ones(1, 2)).pow(2).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()

    model, optimizer, scheduler, saved = make()
    step(model, optimizer, scheduler)
    model[0].requires_grad_(True)
    if how == "add_param_group":
        optimizer.add_param_group({"params": list(model[0].parameters()), "lr": 0.01})
        scheduler.base_lrs.append(0.01)
    elif how == "append":
        optimizer.param_groups[0]["params"].extend(model[0].parameters())
    step(model, optimizer, scheduler)
    other, other_optimizer, other_scheduler, loaded = make()
    there_and_back(tmp_path, saved, loaded)
    for _ in range(3):
        step(model, optimizer, scheduler)
        step(other, other_optimizer, other_scheduler)
    assert all(torch.equal(a, b) for a, b in zip(model.parameters(), other.parameters(), strict=True))
    assert not torch.equal(other.get_parameter("0.weight"), make()[0].get_parameter("0.weight"))


def test_a_script_may_begin_with_the_groups_that_it_had_made_by_then(tmp_path: Path) -> None:
    def make() -> tuple[nn.Sequential, torch.optim.Optimizer]:
        model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
        model[0].requires_grad_(False)
        return model, torch.optim.Adam(model[1].parameters(), lr=0.1)

    def unfreeze(model: nn.Sequential, optimizer: torch.optim.Optimizer) -> None:
        model[0].requires_grad_(True)
        optimizer.add_param_group({"params": list(model[0].parameters()), "lr": 0.01})

    def step(model: nn.Sequential, optimizer: torch.optim.Optimizer) -> None:
        optimizer.zero_grad()
        model(torch.ones(1, 2)).pow(2).sum().backward()
        optimizer.step()

    (model, optimizer), (other, other_optimizer) = make(), make()
    saved = TrainState(model, optimizer)
    unfreeze(model, optimizer)
    step(model, optimizer)
    unfreeze(other, other_optimizer)
    there_and_back(tmp_path, saved, TrainState(other, other_optimizer))
    step(model, optimizer)
    step(other, other_optimizer)
    assert all(torch.equal(a, b) for a, b in zip(model.parameters(), other.parameters(), strict=True))
