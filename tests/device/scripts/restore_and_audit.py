"""Runs two attempts in one process and prints, as JSON, what the second one restored and reported."""

import json
import os

import torch
import torch.distributed as dist
from tests.device.accelerator import DEVICE, busy
from torch import nn

from zrun.core.ipc.settings import RankSettings
from zrun.watch.rank import context
from zrun.worker import Session

os.environ.update(ZRUN_RUN_DIR=".", ZRUN_CHECKPOINT_DIR="checkpoints")
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)


def attempt(number):
    context._here[:] = [context.RankContext(0, 1, number, RankSettings(save_every_steps=20))]
    messages = []
    context.current_rank().note = lambda _, **fields: messages.append(fields.get("what") or fields.get("message"))
    model = nn.Linear(4, 1).to(DEVICE)
    model.temperature = nn.Parameter(torch.ones((), device=DEVICE))
    model.table = torch.ones(4, device=DEVICE)
    optimizer = torch.optim.Adam(model.parameters())
    frozen = nn.Linear(4, 4).to(DEVICE)
    average = nn.Linear(4, 1).to(DEVICE)
    batch = torch.zeros(8, 4).to(DEVICE)
    finished = torch.Event(DEVICE)
    with Session(model=model, optimizer=optimizer) as run:
        for step in run.steps(total=40):
            if step == 25 and number == 2:
                busy(2)
                finished.record()
            if step >= 25:
                model(frozen(batch))
                if step == 35:
                    ahead = not finished.query()
                    break
                continue
            optimizer.zero_grad()
            (model(batch) * model.temperature).sum().backward()
            optimizer.step()
            average.weight.data.add_(model.weight.data)
            optimizer.zero_grad()
            optimizer.state[model.weight].setdefault("offloaded", torch.ones(1, 4))
            batch = torch.randn(8, 4).to(DEVICE)  # for the next step
    torch.accelerator.synchronize()
    on_host = [[key for key, t in optimizer.state[p].items() if t.is_cpu] for p in (model.temperature, model.weight)]
    return {"on_host": on_host, "messages": list(filter(None, messages)), "host_ran_ahead": ahead}


attempt(1)
print(json.dumps(attempt(2)))
