"""A sharded job with loader workers, whose fourth step lasts until a file `continue` exists."""

import time
from pathlib import Path

import torch
from torch.distributed.fsdp import fully_shard

from zrun.worker import Loader, Session

if __name__ == "__main__":
    torch.distributed.init_process_group("gloo")
    model = fully_shard(torch.nn.Linear(4, 8))
    optimizer = torch.optim.AdamW(model.parameters())
    data = Loader(list(torch.ones(64, 4)), global_batch=8, num_workers=1)
    with Session(model=model, optimizer=optimizer, data=data) as run:
        for batch in run.steps(total=100_000):
            while run.step == 4 and not Path("continue").exists():
                time.sleep(0.1)
            (model(batch).sum() * run.weight).backward()
            optimizer.step()
            optimizer.zero_grad()
    torch.distributed.destroy_process_group()
