"""`ballast.py MEGABYTES`: trains until the file `finish` exists. Each rank has that much state of its own."""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

from zrun.worker import Session

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(2, 1)
model.register_buffer("ballast", torch.zeros(int(sys.argv[1]) * 250_000))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
increment = dist.get_rank() + 1

with Session(model=model, optimizer=optimizer) as run:
    for step in run.steps(total=100_000):
        time.sleep(0.2)
        optimizer.step()
        model.ballast += increment
        assert (model.ballast == step * increment).all()

        finished = torch.tensor(int(Path(os.environ["E2E_FOLDER"], "finish").exists()))
        dist.all_reduce(finished)
        if finished:
            break
dist.destroy_process_group()
