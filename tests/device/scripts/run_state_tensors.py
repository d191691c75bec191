"""Runs three attempts in one process and prints, as JSON, the tensors that the later ones find in `run.state`."""

import json
import os

import torch
import torch.distributed as dist
from tests.device.accelerator import DEVICE, busy
from torch import nn

from zrun.core.ipc.settings import RankSettings
from zrun.watch.rank import context
from zrun.worker import Session

os.environ.update(ZRUN_RUN_DIR=".")
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)


def describe(state):
    return {name: [tensor.device == DEVICE, tensor.item()] for name, tensor in state.items()}


def attempt(folder, resume, model_device, last_step):
    os.environ.update(ZRUN_JOB=folder, ZRUN_CHECKPOINT_DIR=folder)
    context._here[:] = [context.RankContext(0, 1, 1, RankSettings(save_every_steps=2, resume=resume))]
    with Session(model=nn.Linear(4, 1).to(model_device)) as run:
        found = [describe(run.state)]
        for step in run.steps():
            if step > last_step:
                break
            run.state["host"] = torch.tensor(step)
            busy(0.1)
            run.state["device"] = torch.ones((), device=DEVICE) * step
        return [*found, describe(run.state)]


attempt("first", "auto", DEVICE, 2)
# The second attempt saves what it has restored, and the third has its model on the host.
print(json.dumps(attempt("second", "first", DEVICE, 0) + attempt("third", "second", "cpu", 0)))
