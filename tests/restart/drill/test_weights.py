"""A drill's digests cover every value of every model."""

import copy

import torch
from torch import nn

from zrun.restart.drill.weights import AllWeights


class Drilled(nn.Module):
    def __init__(self):
        super().__init__()
        self.frozen = nn.Linear(300, 300).requires_grad_(requires_grad=False)
        self.norm = nn.BatchNorm1d(4)
        self.register_buffer("cache", torch.zeros(2), persistent=False)


def test_one_bit_of_any_weight_changes_the_digest_of_its_model():
    model = Drilled()
    average = copy.deepcopy(model)
    temperature = torch.ones(1, requires_grad=True)
    optimizer = torch.optim.SGD([*model.norm.parameters(), temperature])
    weights = AllWeights()
    weights.add_optimizer(optimizer)

    def changed_by(tensor):
        before = weights.take()
        tensor.detach().view(-1).view(torch.int32)[tensor.numel() // 3] ^= 1
        return [label for label, digest in weights.take().items() if digest != before[label]]

    assert changed_by(model.frozen.weight) == changed_by(model.norm.running_var) == ["Drilled"]
    assert changed_by(average.norm.bias) == ["untrained Drilled"]
    assert changed_by(temperature) == ["the optimizer's own parameters"]
    assert changed_by(model.cache) == []
