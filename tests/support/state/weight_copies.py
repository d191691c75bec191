"""Optimizers that keep tensors of the weights' shapes outside their `state`."""

from dataclasses import dataclass

import torch
from torch.optim import Optimizer


def local(tensor):
    return getattr(tensor, "_local_tensor", tensor)


def master_of(weight):
    return weight.detach().to(torch.float32, copy=True)


class Masters(Optimizer):
    """SGD with momentum on float32 copies in a list. The subclasses keep them in other ways."""

    def __init__(self, parameters, lr=0.05):
        super().__init__(parameters, {"lr": lr})
        self.create()

    @property
    def weights(self):
        return [weight for group in self.param_groups for weight in group["params"]]

    def create(self):
        self.masters = [master_of(weight) for weight in self.weights]

    def copies(self):
        return self.masters

    @torch.no_grad()
    def step(self, closure=None):
        with torch.enable_grad():
            loss = closure and closure()
        for weight, master in zip(self.weights, self.copies(), strict=True):
            if weight.grad is not None:
                momentum = self.state[weight].setdefault("momentum_buffer", torch.zeros_like(weight))
                momentum.mul_(0.5).add_(weight.grad)
                local(master).sub_(local(momentum).float().view_as(local(master)), alpha=self.param_groups[0]["lr"])
                local(weight).copy_(local(master).view_as(local(weight)))
        return loss


class LocalShards(Masters):
    def create(self):
        self.masters = [master_of(local(weight)) for weight in self.weights]


class ById(Masters):
    def create(self):
        self._by_id = {id(weight): master_of(weight) for weight in self.weights}

    def copies(self):
        return self._by_id.values()


class Flat(Masters):
    def create(self):
        self.flat = torch.cat([master_of(local(weight)).flatten() for weight in self.weights])

    def copies(self):
        return self.flat.split([local(weight).numel() for weight in self.weights])


@dataclass
class Record:
    gradient: torch.Tensor
    master: torch.Tensor


class Records(Masters):
    def create(self):
        self.records = [Record(torch.zeros_like(weight), master_of(weight)) for weight in self.weights]

    def copies(self):
        return [record.master for record in self.records]


class Replaced(Masters):
    def copies(self):
        self.masters = [master.clone() for master in self.masters]
        return self.masters


class Late(Masters):
    def create(self):
        self.masters = None

    def copies(self):
        if self.masters is None:
            super().create()
        return self.masters


class SavesThem(Masters):
    def state_dict(self):
        return super().state_dict() | {"masters": self.masters}

    def load_state_dict(self, state):
        super().load_state_dict(state)
        for master, saved in zip(self.masters, state["masters"], strict=True):
            master.copy_(saved)


class Slow(torch.optim.SGD):
    """Lookahead, whose slow weights equal the model's only in every fifth step."""

    def __init__(self, parameters, lr=0.05):
        super().__init__(parameters, lr=lr)
        self.slow = [master_of(weight) for weight in self.param_groups[0]["params"]]

    @torch.no_grad()
    def step(self):
        super().step()
        group = self.param_groups[0]
        group["count"] = group.get("count", 0) + 1
        if group["count"] % 5 == 0:
            for weight, slow in zip(group["params"], self.slow, strict=True):
                weight.copy_(slow.lerp_(weight.float(), 0.5))


class Averaging(torch.optim.SGD):
    """It keeps a moving average of the weights, and pulls them a little towards it."""

    def __init__(self, parameters, lr=0.05):
        super().__init__(parameters, lr=lr)
        self.averages = [master_of(weight) for weight in self.param_groups[0]["params"]]

    @torch.no_grad()
    def step(self):
        super().step()
        for weight, average in zip(self.param_groups[0]["params"], self.averages, strict=True):
            average.lerp_(weight.float(), 0.1)
            weight.lerp_(average.to(weight.dtype), 0.1)


class GradientBuffers(torch.optim.SGD):
    """It has no copies. Its buffers are zero between steps, like the biases at first."""

    def __init__(self, parameters, lr=0.05):
        super().__init__(parameters, lr=lr, momentum=0.5)
        self.buffers = [torch.zeros_like(weight) for weight in self.param_groups[0]["params"]]

    def step(self, closure=None):
        loss = closure and closure()
        for weight, buffer in zip(self.param_groups[0]["params"], self.buffers, strict=True):
            weight.grad.copy_(buffer.add_(weight.grad))
            buffer.zero_()
        super().step()
        return loss


class WithoutState(Optimizer):
    """Like torchao's CPUOffloadOptimizer, it has neither `state` nor `defaults`, and its groups hold the copies."""

    def __init__(self, parameters, lr=0.05):
        self.by_weight = {weight: master_of(weight) for weight in parameters}
        self.inner = torch.optim.Adam(self.by_weight.values(), lr=lr)
        self.param_groups = self.inner.param_groups

    @torch.no_grad()
    def step(self):
        for weight, master in self.by_weight.items():
            master.grad = weight.grad.float()
        self.inner.step()
        for weight, master in self.by_weight.items():
            weight.copy_(master)

    def zero_grad(self):
        for weight in self.by_weight:
            weight.grad = None

    def state_dict(self):
        return self.inner.state_dict()

    def load_state_dict(self, state):
        self.inner.load_state_dict(state)


class Relinks(WithoutState):
    def load_state_dict(self, state):
        super().load_state_dict(state)
        self.param_groups = list(self.inner.param_groups)


class SharesState(WithoutState):
    def __init__(self, parameters, lr=0.05):
        super().__init__(parameters, lr)
        self.state = self.inner.state


class Wrapper(Optimizer):
    def __init__(self, parameters, lr=0.05):
        self.inner = Masters(parameters, lr)
        self.state = self.inner.state
        self.param_groups = self.inner.param_groups
        self.step = self.inner.step
        self.zero_grad = self.inner.zero_grad
