"""A small DDP job that trains until a file `done` exists, and whose saves take 6 s. It prints where it began."""

import time
from pathlib import Path

import torch

from zrun.worker import Session


class Slow:
    def state_dict(self):
        time.sleep(6)
        return {}

    def load_state_dict(self, _state): ...


torch.set_num_threads(1)
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 2))
optimizer = torch.optim.AdamW(model.parameters())
with Session(model=model, optimizer=optimizer, slow=Slow()) as run:
    for _ in run.steps(total=10_000):
        time.sleep(0.5)
        model(torch.ones(4)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        print("step", run.step, flush=True)
        if Path("done").exists():
            break
torch.distributed.destroy_process_group()
