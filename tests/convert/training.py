"""A small training run with tied weights, a repeated module, buffers and two parameter groups."""

import torch
from tests.support.state.checkpointer import Folder
from torch import nn

from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState


class Training:
    def __init__(self, steps=0, optimizer=torch.optim.AdamW):
        torch.manual_seed(steps)
        repeated = nn.Linear(4, 4)
        self.model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), repeated, repeated, nn.Linear(4, 4))
        self.model[4].weight = self.model[0].weight
        groups = [{"params": [p for p in self.model.parameters() if p.dim() == n], "lr": n / 10} for n in (1, 2)]
        self.optimizer = optimizer(groups)
        self.scheduler = torch.optim.lr_scheduler.MultiStepLR(self.optimizer, [2, 4])
        self.train(steps)

    @property
    def train_state(self):
        return TrainState(self.model, self.optimizer, self.scheduler)

    def train(self, steps=3):
        for _ in range(steps):
            self.model(torch.arange(12.0).view(3, 4).sin()).square().mean().backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.scheduler.step()
        return {key: value.tolist() for key, value in self.model.state_dict().items()}

    def state_dicts(self):
        return {name: getattr(self, name).state_dict() for name in ("model", "optimizer", "scheduler")}


def save(tmp_path, train_state, step=3):
    return Folder(tmp_path / "saved").open().save(train_state, Progress(step=step), {}).path


def start_from(tmp_path, path, train_state):
    return Folder(tmp_path / "new").open(claim=None).restore(train_state, str(path), {}).progress.step
