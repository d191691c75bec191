"""A restore keeps the dtype of an optimizer's state, which torch's load_state_dict() would cast."""

import torch
from tests.support.state.round_trip import there_and_back
from torch import nn

from zrun.state.components.train_state import TrainState


class Counting(torch.optim.SGD):
    count = 0

    def state_dict(self):
        return super().state_dict() | {"count": self.count}

    def load_state_dict(self, state):
        self.count = state["count"]
        super().load_state_dict(state)


def test_an_optimizer_with_its_own_state_dict_keeps_wider_moments_without_a_warning(tmp_path):
    def build():
        model = nn.Linear(2, 2).bfloat16()
        optimizer = Counting(model.parameters())
        return model, optimizer, TrainState(model, optimizer)

    moment = torch.full([2, 2], 1.0001)
    model, optimizer, saved = build()
    optimizer.state[model.weight]["moment"] = moment.clone()
    optimizer.count = 3
    model, optimizer, loaded = build()
    there_and_back(tmp_path, saved, loaded)
    assert optimizer.count == 3
    torch.testing.assert_close(optimizer.state[model.weight]["moment"], moment, rtol=0, atol=0)
