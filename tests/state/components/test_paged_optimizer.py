"""The state of a paged optimizer is restored into memory that the optimizer has allocated."""

import pytest
import torch
from tests.support.state.round_trip import there_and_back
from torch import nn

from zrun.state.components.train_state import TrainState


class Paged(torch.optim.Optimizer):
    """Has the interface of bitsandbytes, whose paging needs a GPU. Only `init_state` yields paged tensors."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.1})
        self.is_paged = True

    def check_overrides(self):
        pass

    def init_state(self, group, parameter, group_index, index):
        assert self.param_groups[group_index]["params"][index] is parameter
        self.state[parameter]["state1"] = torch.zeros_like(parameter)
        self.state[parameter]["state1"].is_paged = True

    def state_dict(self):
        return super().state_dict()

    def load_state_dict(self, state):
        pytest.fail("it copies all of the state to the device")


def prepared(optimizer):
    from accelerate import Accelerator

    return Accelerator(cpu=True).prepare_optimizer(optimizer, device_placement=False)


@pytest.mark.parametrize("wrapped", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_a_paged_optimizer_stays_paged(tmp_path, wrapped):
    def build():
        model = nn.Linear(2, 2)
        optimizer = Paged(model.parameters())
        given = prepared(optimizer) if wrapped else optimizer
        return model, optimizer, TrainState(model, given)

    model, optimizer, saved = build()
    optimizer.init_state(optimizer.param_groups[0], model.weight, 0, 0)
    optimizer.state[model.weight]["state1"].add_(7)
    model, optimizer, loaded = build()
    there_and_back(tmp_path, saved, loaded)
    (restored,) = optimizer.state.values()
    assert restored["state1"].tolist() == [[7, 7], [7, 7]]
    assert restored["state1"].is_paged
