"""A restore on several threads returns exactly what was saved, whatever the tensors' layout."""

import pytest
import torch
from tests.support.state.round_trip import there_and_back
from torch import nn

from zrun.state.components.train_state import TrainState
from zrun.state.tensors.values import encode, reads_tensors


def trained(seed, steps):
    torch.manual_seed(seed)
    model = nn.ParameterList([torch.rand(1200, 1000), torch.rand(400, 300).t(), torch.rand(3), torch.rand(500, 500)])
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in range(steps):
        sum(weight.square().sum() for weight in model).backward()
        optimizer.step()
    return model, optimizer


@pytest.mark.parametrize("earlier_steps", [0, 1])
def test_weights_and_moments_are_restored(tmp_path, monkeypatch, earlier_steps):
    monkeypatch.setattr("zrun.state.tensors.reader.cores_per_rank", lambda _: 4)
    saved, restored = trained(0, 2), trained(1, earlier_steps)
    there_and_back(tmp_path, TrainState(*saved), TrainState(*restored))
    torch.testing.assert_close(restored[0].state_dict(), saved[0].state_dict(), rtol=0, atol=0)
    torch.testing.assert_close(restored[1].state_dict()["state"], saved[1].state_dict()["state"], rtol=0, atol=0)


def test_state_that_is_converted_while_decoding_is_not_read_in_the_background():
    tensor = torch.ones(2)
    assert not reads_tensors(encode({"moments": [tensor, (tensor, 1)]}, "state", {}))
    assert reads_tensors(encode({"moments": [tensor, (tensor.numpy(), 1)]}, "state", {}))
