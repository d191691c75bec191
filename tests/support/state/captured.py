"""Training states of every kind that zrun captures."""

import numpy as np
import torch
from torch import nn
from torch.testing._internal.two_tensor import TwoTensor

from zrun.state.components.train_state import TrainState


class Wrapper(torch.optim.Optimizer):
    def __init__(self, params):
        super().__init__(params, {"lr": 0.1})
        self.inner = torch.optim.Adam(self.param_groups)
        self.param_groups = self.inner.param_groups

    def step(self):
        self.param_groups[0]["lr"] *= 0.9
        self.inner.step()


class Warmup(Wrapper):
    count = 0

    def step(self):
        self.count += 1
        self.param_groups[0]["lr"] = 0.01 * self.count
        self.inner.step()

    def state_dict(self):
        return {"inner": self.inner.state_dict(), "n": np.array([self.count])}

    def load_state_dict(self, state):
        self.inner.load_state_dict(state["inner"])
        self.count = int(state["n"][0])


class MasterWeights(torch.optim.Optimizer):
    def __init__(self, params):
        super().__init__(params, {})
        self.masters = [p.detach().double() for p in self.param_groups[0]["params"]]
        self.inners = [torch.optim.Adam([master], lr=0.1) for master in self.masters]

    def step(self):
        self.state["count"] = self.state.get("count", 0) + 1
        for p, master, inner in zip(self.param_groups[0]["params"], self.masters, self.inners, strict=True):
            master.grad = p.grad.double() * self.state["count"]
            inner.step()
            p.data.copy_(master)


class Counting(nn.Linear):
    count = 0

    def forward(self, x):
        self.count += 1
        return super().forward(x) * self.count


class HalfPrecisionExport(Counting):
    def state_dict(self):
        return {key: value.half() for key, value in super().state_dict().items()} | {"n": self.count}

    def load_state_dict(self, state):
        self.count = state.pop("n")
        super().load_state_dict(state)


def hooked():
    def save(module, state, prefix, _):
        state[prefix + "n"] = module.count

    def load(module, state, prefix, *_):
        module.count = state.pop(prefix + "n")

    layer = Counting(3, 3)
    layer.register_state_dict_post_hook(save)
    layer.register_load_state_dict_pre_hook(load)
    return nn.Sequential(layer)


class Centered(nn.Linear):
    def __init__(self):
        super().__init__(3, 3)
        self.register_buffer("mask", torch.ones(3), persistent=False)
        self.register_buffer("center", torch.zeros(3), persistent=False)
        self.register_buffer("first", None, persistent=False)

    def forward(self, x):
        self.center.data.lerp_(x.mean(0), 0.5)
        if self.first is None:
            self.first = x[0]
        return super().forward(x - self.center + self.first) * self.mask


def plain():
    return nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Dropout())


def subclassed():
    layer = nn.Linear(3, 3, bias=False)
    layer.weight = nn.Parameter(TwoTensor(torch.randn(3, 3), torch.randn(3, 3)))
    layer.register_buffer("table", TwoTensor(torch.ones(2), torch.zeros(2)))
    return layer


CASES = {
    "flags": (plain, torch.optim.Adam),
    "inner optimizer": (plain, Wrapper),
    "optimizer state_dict": (plain, Warmup),
    "master weights": (plain, MasterWeights),
    "module state_dict": (lambda: HalfPrecisionExport(3, 3), torch.optim.Adam),
    "module hooks": (hooked, torch.optim.Adam),
    "non-persistent buffers": (Centered, torch.optim.Adam),
    "lazy": (lambda: nn.Sequential(nn.LazyLinear(3), nn.LazyBatchNorm1d()), torch.optim.Adam),
    "tensor subclass": (subclassed, torch.optim.Adam),
}


def build(case):
    torch.manual_seed(0)
    make_model, make_optimizer = CASES[case]
    model = make_model()
    return TrainState(model, make_optimizer(model.parameters()))


def train(train_state, steps):
    model, optimizer = train_state.models["model"], train_state.optimizers["optimizer"]
    for step in steps:
        torch.manual_seed(step)
        if step == 1:
            list(model.modules())[-1].eval()
        model.zero_grad()
        (model(torch.randn(4, 3)) - 1).square().sum().backward()
        optimizer.step()
