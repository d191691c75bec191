"""Restoring tensors that training has cast to another dtype, and reporting changes that a load cannot repeat."""

import pytest
import torch
from tests.support.state.round_trip import there_and_back
from torch import nn

from zrun.core.errors import CheckpointError
from zrun.state.checkpointer import Checkpointer
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState


class Late(nn.Module):
    """Casts a frozen bias in its forward pass, as a 4-bit layer does, and a trained layer in the second step."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first = nn.Linear(3, 3)
        self.first.bias.requires_grad_(False)
        self.second = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3))

    def forward(self, step):
        self.first.bias.data = self.first.bias.data.to(torch.bfloat16)
        hidden = torch.arange(12.0).view(4, 3).cos() @ self.first.weight + self.first.bias
        if step == 2:
            self.second.double()
        return self.second(hidden.double()).sin().sum() if step >= 2 else hidden.sum()


def build():
    model = Late()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
    return model, optimizer, TrainState(model, optimizer)


def train(model, optimizer, steps):
    for step in steps:
        optimizer.zero_grad()
        model(step).backward()
        optimizer.step()
    return [(tensor.dtype, tensor.tolist()) for tensor in model.state_dict().values()]


def checkpointer(folder, attempt=1, **more):
    return Checkpointer(folder, job="j", name="n", attempt=attempt, rank=0, world_size=1, seed=0, warn=print, **more)


def test_cast_parameters_buffers_and_optimizer_state_resume_exactly_twice(tmp_path):
    expected = train(*build()[:2], range(1, 8))
    model, optimizer, state = build()
    for steps in (range(1, 4), range(4, 6)):
        train(model, optimizer, steps)
        saved = state
        model, optimizer, state = build()
        there_and_back(tmp_path / str(steps[0]), saved, state)
        assert saved.unrestorable_changes() == []
    assert train(model, optimizer, range(6, 8)) == expected


def test_a_damaged_checkpoint_after_the_cast_gives_way_to_one_before_it(tmp_path):
    model, optimizer, state = build()
    saving = checkpointer(tmp_path)
    saving.claim(0)
    expected = train(model, optimizer, [1])
    saving.save(state, Progress(1), {})
    train(model, optimizer, [2])
    file = saving.save(state, Progress(2), {}).path / "rank-0.safetensors"
    file.write_bytes(file.read_bytes().replace(model.first.weight.detach().numpy().tobytes(), bytes(36)))
    model, optimizer, state = build()
    assert checkpointer(tmp_path, 2).restore(state, "auto", {}).progress.step == 1
    assert train(model, optimizer, []) == expected


def test_a_script_that_begins_in_a_third_dtype_is_still_refused(tmp_path):
    model, optimizer, state = build()
    train(model, optimizer, [1, 2])
    other = Late().half()
    with pytest.raises(CheckpointError, match=r"first.bias: saved F32\[3\], now F16\[3\]"):
        there_and_back(tmp_path, state, TrainState(other, torch.optim.Adam(other.parameters())))


def test_an_extra_with_its_own_state_dict_gets_its_saved_dtype(tmp_path):
    class Own(nn.Linear):
        def state_dict(self, *args, **kwargs):
            return super().state_dict(*args, **kwargs)

    first, second = Own(2, 2), Own(2, 2)
    saved = TrainState(extras={"own": first})
    first.double().weight.data.div_(3)
    there_and_back(tmp_path, saved, TrainState(extras={"own": second}))
    assert (second.weight.dtype, second.weight.tolist()) == (torch.float64, first.weight.tolist())


def test_a_state_that_will_not_fit_is_reported_at_its_first_capture(tmp_path):
    model = nn.Sequential(nn.Linear(2, 2), nn.LazyLinear(2))
    state = TrainState(model)
    reported = []
    saving = checkpointer(tmp_path, on_misfit=reported.append)
    model(torch.ones(2))
    saving.capture(state, Progress(1))
    assert reported == []
    model[0].weight = nn.Parameter(torch.ones(3, 2))
    model[0].bias = None
    model.scale = nn.Parameter(torch.ones(1))
    saving.capture(state, Progress(2))
    saving.capture(state, Progress(3))
    reshaped = "model/0.weight has changed from float32[2, 2] to float32[3, 2]"
    assert reported == [["model/0.bias was removed", "model/scale was added", reshaped]]
